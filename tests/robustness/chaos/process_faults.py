"""Process faults: nodes are killed, frozen, restarted or replaced."""

from __future__ import annotations

import asyncio

from tests.robustness.chaos.cluster import Machine, NotRecovered
from tests.robustness.chaos.context import ELECTION_SECONDS, FAULT_SECONDS, RunContext
from tests.robustness.chaos.network_faults import partition

_JOIN_ATTEMPTS = 4


async def kill(context: RunContext) -> None:
    """Kill the leader or other nodes, up to a minority at the same time, and restart them."""
    victims = await context.minority()
    await asyncio.gather(*(context.cluster.kill(m) for m in victims))
    await context.wait(0, 1.5 * ELECTION_SECONDS)
    await asyncio.gather(*(context.cluster.start(m) for m in victims))


async def kill_all(context: RunContext) -> None:
    """Kill all nodes at the same time, as in a power failure, and restart them."""
    await asyncio.gather(*(context.cluster.kill(m) for m in context.machines()))
    await asyncio.gather(*(context.cluster.start(m) for m in context.machines()))


async def kill_repeatedly(context: RunContext) -> None:
    """Kill the same node three times, each time as soon as it has started."""
    victim = await context.leader_or_any()
    for _ in range(3):
        await context.cluster.kill(victim)
        await context.cluster.start(victim)


async def freeze_leader(context: RunContext) -> None:
    """Freeze the leader with SIGSTOP until another node is leader, then resume it."""
    leader = await context.cluster.leader()
    context.stop(leader)
    try:
        await context.wait(*FAULT_SECONDS)
        await context.wait_for_other_leader(leader)
    finally:
        context.resume(leader)


async def freeze_others(context: RunContext) -> None:
    """Freeze a minority of the followers with SIGSTOP, then resume them."""
    leader = await context.cluster.leader()
    count = (len(context.machines()) - 1) // 2
    victims = context.random.sample(context.others(leader), count)
    for machine in victims:
        context.stop(machine)
    try:
        await context.wait(*FAULT_SECONDS)
    finally:
        for machine in victims:
            context.resume(machine)


async def rolling_restart(context: RunContext) -> None:
    """Stop and restart all nodes normally, one after the other."""
    for machine in context.machines():
        await context.cluster.end(machine)
        await context.cluster.start(machine)
        await context.cluster.wait_recovered()


async def kill_during_partition(context: RunContext) -> None:
    """Kill nodes while a minority is isolated. There may be no majority for some time."""
    await asyncio.gather(partition(context), kill(context))


async def kill_during_join(context: RunContext) -> None:
    """Kill a joining node and restart it while another node is killed. Then remove an old machine.

    A node that repeats its join request must receive the same id again.
    """
    cluster = context.cluster
    old = context.random.choice(context.machines())
    new = await cluster.add_machine()
    await cluster.start_and_kill(new, context.random.uniform(0.5, 3.0))
    victim = context.random.choice(context.others(new))
    await asyncio.gather(_start_until_joined(context, new), _restart(context, victim))
    await cluster.wait_recovered()
    await cluster.leave(old)
    await cluster.remove_machine(old)


async def _restart(context: RunContext, victim: Machine) -> None:
    await context.cluster.kill(victim)
    await context.cluster.start(victim)


async def _start_until_joined(context: RunContext, machine: Machine) -> None:
    """Start a joining node, and retry if the node that it contacted was killed."""
    for _ in range(_JOIN_ATTEMPTS):
        if await context.cluster.try_to_join(machine):
            return
    raise NotRecovered(f"{machine.name} did not join the cluster in {_JOIN_ATTEMPTS} attempts")


async def replace_all(context: RunContext) -> None:
    """Replace all machines: for each one, a new machine joins and the old one leaves."""
    cluster = context.cluster
    for old in context.machines():
        new = await cluster.add_machine()
        await cluster.start(new)
        await cluster.wait_recovered()
        await cluster.leave(old)
        await cluster.remove_machine(old)
        await cluster.wait_recovered()
