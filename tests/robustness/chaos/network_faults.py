"""Network faults: partitions, blocked directions, slow or unstable links, and resets."""

from __future__ import annotations

import asyncio

from tests.robustness.chaos.cluster import Machine
from tests.robustness.chaos.context import ELECTION_SECONDS, FAULT_SECONDS, RunContext

SLOW_SECONDS = 0.1
#: The longest time between two resets.
RESET_SECONDS = 0.05


async def partition(context: RunContext) -> None:
    """Isolate a minority in both directions. The majority must have a leader."""
    inside = await context.minority()
    await _isolate(context, inside)
    await context.wait(*FAULT_SECONDS)
    await context.wait_for_other_leader(*inside)
    await _restore(context)


async def one_way_out(context: RunContext) -> None:
    """Drop all messages from the leader. The others must elect a new one."""
    await _one_way(context, outward=True)


async def one_way_in(context: RunContext) -> None:
    """Drop all messages to the leader. It must step down, and the others elect a new one."""
    await _one_way(context, outward=False)


async def _one_way(context: RunContext, *, outward: bool) -> None:
    leader = await context.cluster.leader()
    for other in context.others(leader):
        ends = (leader.name, other.name) if outward else (other.name, leader.name)
        await context.cluster.network.cut(*ends)
    await context.wait(*FAULT_SECONDS)
    await context.wait_for_other_leader(leader)
    await _restore(context)


async def partial(context: RunContext) -> None:
    """Separate two groups that can both reach one machine, which may be the leader.

    With three machines, two of them cannot reach each other.
    """
    bridge, *rest = context.random.sample(context.machines(), len(context.machines()))
    if context.random.random() < 0.5:
        # The leader is in one of the groups and loses the connection to the other one.
        leader = await context.cluster.leader()
        rest = [leader, *(m for m in context.others(leader, bridge))]
        if bridge is leader:
            bridge = rest.pop()
    half = len(rest) // 2
    for one in rest[:half]:
        for other in rest[half:]:
            await context.cluster.network.cut_both(one.name, other.name)
    await context.wait(*FAULT_SECONDS)
    await _restore(context)


async def flapping(context: RunContext) -> None:
    """Repeatedly isolate and reconnect the leader, faster than an election takes."""
    leader = await context.cluster.leader()
    loop = asyncio.get_running_loop()
    end = loop.time() + context.random.uniform(*FAULT_SECONDS)
    while loop.time() < end:
        await _isolate(context, [leader])
        await context.wait(0.1 * ELECTION_SECONDS, 0.8 * ELECTION_SECONDS)
        await _restore(context)
        await context.wait(0.05 * ELECTION_SECONDS, 0.3 * ELECTION_SECONDS)


async def slow_links(context: RunContext) -> None:
    """Delay all messages of one machine, or limit its bandwidth if the kernel cannot delay."""
    slow = await context.leader_or_any()
    await context.cluster.network.slow(slow.name, SLOW_SECONDS)
    await context.wait(*FAULT_SECONDS)
    await _restore(context)


async def resets(context: RunContext) -> None:
    """Reset the connections of one machine so often that some break just after their handshake.

    The node is frozen during each reset, so its event loop sees the changes of a connection late.
    """
    machine = await context.leader_or_any()
    loop = asyncio.get_running_loop()
    end = loop.time() + context.random.uniform(*FAULT_SECONDS)
    while loop.time() < end:
        context.stop(machine)
        try:
            await context.cluster.network.reset(machine.name)
        finally:
            context.resume(machine)
        await context.wait(0, RESET_SECONDS)


async def _isolate(context: RunContext, inside: list[Machine]) -> None:
    for one in inside:
        for other in context.others(*inside):
            await context.cluster.network.cut_both(one.name, other.name)


async def _restore(context: RunContext) -> None:
    await context.cluster.network.restore_all(m.name for m in context.machines())
