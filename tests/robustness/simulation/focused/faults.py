"""Sequences of faults that need an otherwise healthy cluster to reach their situation."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from random import Random

from raftify.errors import DeadlineExceeded, RaftifyError
from raftify.testing.fault_injection.actors import WorkloadClient
from raftify.testing.fault_injection.context import RunContext
from raftify.testing.simulation.node import SimulatedNode
from tests.robustness.simulation.compound_faults import block, compact_log, pick_follower
from tests.robustness.simulation.membership_changes import leave, remove_by
from tests.robustness.simulation.requests import propose_many
from tests.support.inspection import inside

#: Timeout of one request.
_TIMEOUT = 3.0


@contextmanager
def _stalled(nodes: Sequence[SimulatedNode], *, disk: bool = True) -> Iterator[None]:
    for node in nodes:
        node.stall(disk=disk)
    try:
        yield
    finally:
        for node in nodes:
            node.unstall()


async def stalled_state_machines(context: RunContext, _random: Random) -> None:
    """Apply nothing until a committed write has passed its deadline."""
    client = WorkloadClient(context, f"waiting client {context.next_number()}")
    with _stalled(context.running(), disk=False):
        await client.write(context.require_leader(), 0.3)


async def leader_with_a_stalled_disk(context: RunContext, random: Random) -> None:
    """Stall the disk of the leader until another node leads."""
    leader = context.require_leader()
    config = context.cluster.config_of(leader)
    limit = config.disk_stall_timeout + 10 * config.election_timeout
    with _stalled([leader]):
        while context.find_leader() in (leader, None):
            if leader.write_stalled_seconds() > limit:
                context.fail(f"{leader} keeps its leadership although its disk is stalled")
            leader.stall()  # the end of the fault phase ends all stalls, and so the stalled write
            if not leader.write_stalled_seconds():
                await propose_many(context, random, leader, 0.01)
            await asyncio.sleep(0.1)


async def overwritten_proposals(context: RunContext, random: Random) -> None:
    """Let calls wait at a leader whose successor commits other entries at their indexes."""
    leader = context.require_leader()
    links = [(leader.name, node.name) for node in context.running() if node is not leader]
    await asyncio.gather(
        block(context, links, 2.5 * context.election_timeout(leader)),
        propose_many(context, random, leader, _TIMEOUT),
    )


async def unnoticed_loss_of_the_role(context, _random):
    """Cut the leader off from the members, but not from the clients, and stop its timers."""
    leader = context.require_leader()
    links = [(leader.name, node.name) for node in context.running() if node is not leader]
    links += [(target, source) for source, target in links]
    timers = leader.raft.admin.runtime_config
    timers.tick = False
    try:
        await block(context, links, 3 * context.election_timeout(leader))
    finally:
        timers.tick = True


async def unnoticed_loss_during_changes(context, random):
    await unnoticed_loss_of_the_role(context, random)


async def snapshot_behind_a_slow_write(context: RunContext, random: Random) -> None:
    """Send a snapshot to a follower while entries wait for one slow write of its log."""
    leader, node = pick_follower(context, random)
    links = [(leader.name, node.name), (node.name, leader.name)]
    node.disk_latency = random.uniform(0.3, 2)
    await propose_many(context, random, leader, _TIMEOUT)
    node.disk_latency = 0.001
    await propose_many(context, random, leader, _TIMEOUT)
    await asyncio.gather(block(context, links, 0.2), compact_log(context, random, leader))
    await asyncio.sleep(2)


async def restart_from_a_snapshot_of_a_busy_node(context: RunContext, random: Random) -> None:
    """Take a snapshot while the state machine applies entries, and start from it."""
    leader, node = context.require_leader(), context.pick_node(random)
    node.apply_latency = 0.05
    try:
        await propose_many(context, random, leader, random.uniform(0.01, 0.1))
        await node.raft.admin.make_snapshot(timeout=_TIMEOUT)
    finally:
        node.apply_latency = 0.0001
    node.crash()


async def crash_during_a_snapshot(context: RunContext, random: Random) -> None:
    """Crash a node at one of the writes that replace its snapshot."""
    leader, node = context.require_leader(), context.pick_node(random)
    await node.raft.admin.make_snapshot(timeout=_TIMEOUT)
    await propose_many(context, random, leader, _TIMEOUT)
    node.crash_in_write(random.randint(0, 6), power_lost=random.random() < 0.5)
    with suppress(RaftifyError):
        await node.raft.admin.make_snapshot(timeout=_TIMEOUT)


async def snapshot_for_a_slow_state_machine(context: RunContext, random: Random) -> None:
    """Send a snapshot to a follower that has committed entries, but has not applied them."""
    leader, node = pick_follower(context, random)
    links = [(leader.name, node.name), (node.name, leader.name)]
    with _stalled([node], disk=False):
        for _ in range(4):
            await propose_many(context, random, leader, _TIMEOUT)
            await asyncio.sleep(0.1)
        await asyncio.gather(block(context, links, 0.3), compact_log(context, random, leader))
        node.disk_latency, node.apply_latency = 0.3, random.choice([0.01, 0.1])
        await asyncio.sleep(random.uniform(0, 0.5))
    await asyncio.sleep(2)
    node.disk_latency, node.apply_latency = 0.001, 0.0001


async def transfer_to_a_slow_state_machine(context: RunContext, random: Random) -> None:
    """Elect a node whose state lacks acknowledged writes."""
    leader, node = pick_follower(context, random)
    node.apply_latency = 0.1
    try:
        await propose_many(context, random, leader, _TIMEOUT)
        await leader.raft.admin.transfer_leader(node.id, timeout=_TIMEOUT)
        await asyncio.sleep(1)
    finally:
        node.apply_latency = 0.0001


async def conflict_behind_a_stalled_disk(context: RunContext, random: Random) -> None:
    """Let a successor overwrite entries that wait for the disk of the former leader."""
    leader = context.require_leader()
    links = [(leader.name, node.name) for node in context.running() if node is not leader]
    with _stalled([leader]):
        blocked = asyncio.create_task(block(context, links, 3 * context.election_timeout(leader)))
        for _ in range(random.randint(2, 4)):
            await asyncio.sleep(0.02)
            await propose_many(context, random, leader, 0.01)
        await blocked
        if random.random() < 0.5:
            await compact_log(context, random, context.require_leader())
        await asyncio.sleep(random.uniform(0.3, 1))


async def removal_before_disks_stall(context: RunContext, random: Random) -> None:
    """Remove a voter. Stall the disks of others after they have applied that, before it is durable.

    In some cases, the voter is isolated until then, and learns of its removal by rejections.
    """
    leader, voters = await _three_voters(context)
    if random.random() < 0.4:
        learner = await context.cluster.join(leader)
        await leader.raft.change_config(add_learners=[learner.id], timeout=_TIMEOUT)
    removed = random.choice(voters)
    others = [node for node in voters if node is not removed]
    slow = random.sample(others, random.randint(len(others) // 2, len(others)))
    leaves = random.random() < 0.3
    removal = asyncio.create_task(
        leave(context, removed) if leaves else remove_by(context, leader, removed.id)
    )
    stalls = [asyncio.create_task(_stall_without(node, removed.id)) for node in slow]
    if not leaves and removed is not leader and random.random() < 0.7:
        await block(context, [(node.name, removed.name) for node in others], 0.5)
    await asyncio.wait([removal, *stalls], timeout=4 * context.election_timeout(leader))
    await asyncio.sleep(random.uniform(0, 3) * context.election_timeout(leader))
    for node, stall in zip(slow, stalls, strict=True):
        stall.cancel()
        node.disk_latency = 0.001
        node.unstall()
    with suppress(DeadlineExceeded):  # the correct answer if the stall was longer than the timeout
        await removal


async def removal_before_an_election(context: RunContext, random: Random) -> None:
    """Let the leader commit a removal, but not announce that. It learns of its successor."""
    leader, voters = await _three_voters(context)
    others = [node for node in voters if node is not leader]
    for node in others:
        node.disk_latency = 0.1
    removal = asyncio.create_task(remove_by(context, leader, random.choice(others).id))
    await asyncio.sleep(0.05)
    links = [(leader.name, node.name) for node in others]
    await block(context, links, 3 * context.election_timeout(leader))
    for node in others:
        node.disk_latency = 0.001
    await removal


async def restart_after_a_join_and_a_removal(context: RunContext, random: Random) -> None:
    """Let a node join, remove it, and require that it stops. Restart a node with these entries."""
    leader = context.require_leader()
    guest = await context.cluster.join(leader)
    await remove_by(context, leader, guest.id)
    until = context.now + 20 * context.election_timeout(leader)
    while guest.running:
        if context.now > until:
            context.fail(f"{guest} was removed, but does not stop")
        await asyncio.sleep(0.1)
    context.pick_node(random).crash()


async def _three_voters(context: RunContext) -> tuple[SimulatedNode, list[SimulatedNode]]:
    """Return the leader and all voters. Let a node join if there are fewer than three."""
    leader = context.require_leader()
    if len(inside(leader).voters) < 3:
        await context.cluster.join(leader)
    voters = inside(leader).voters
    return leader, [node for node in context.running() if node.id in voters]


async def _stall_without(node: SimulatedNode, node_id: int) -> None:
    node.disk_latency = 0.05
    while inside(node).membership.is_member(node_id):  # noqa: ASYNC110 - it has no event
        await asyncio.sleep(0.01)
    node.stall()
