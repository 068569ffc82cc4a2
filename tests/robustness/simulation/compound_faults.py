"""Compound faults: several faults in a sequence that rarely occurs by chance."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random

from raftify.core.progress import ProgressState
from raftify.core.types import Message
from raftify.testing.fault_injection.context import (
    Actor,
    NotPossible,
    RunContext,
    sleep_until_end,
)
from raftify.testing.invariants.base import is_conf_change
from raftify.testing.simulation.network import LinkConditions
from raftify.testing.simulation.node import SimulatedNode
from raftify.testing.simulation.observer import NodeView, Observer
from tests.robustness.simulation.requests import propose_many
from tests.support.inspection import inside

CompoundFault = Callable[[RunContext, Random], Awaitable[None]]

#: Timeout of one request.
_TIMEOUT = 3.0
#: A cut of this length breaks the connections. After a shorter one, the entries can arrive late.
_BREAKING_SECONDS = (2.0, 3.0)
#: Timeout of an election after all other faults have ended.
_ELECTION_TIMEOUT = 120.0


class CompoundFaultNemesis(Actor):
    """Executes one compound fault after the other. A run uses about 60 % of `faults`."""

    def __init__(self, context: RunContext, faults: Sequence[CompoundFault]) -> None:
        super().__init__(context)
        self.random = Random(f"{context.config.seed}/mishaps")
        self._faults = [fault for fault in faults if self.random.random() < 0.6]

    async def run(self) -> None:
        context, random = self.context, self.random
        while not context.over:
            await sleep_until_end(
                context, random.expovariate(1 / (2 + 3 * context.config.fault_interval))
            )
            if not context.over and self._faults:
                await self._execute_one()

    async def after_faults(self) -> None:
        """In some runs, execute one more fault. Otherwise later faults could hide its effects."""
        if self._faults and self.random.random() >= 0.4:
            await self.context.cluster.leader(_ELECTION_TIMEOUT)
            await self._execute_one()
            self.context.faults_ended = self.context.now
        self.context.heal()

    async def _execute_one(self) -> None:
        fault = self.random.choice(self._faults)
        name = f"compound: {fault.__name__.replace('_', ' ')}"
        await self.context.run_and_count(
            name, self.context.faults, fault(self.context, self.random)
        )


class SnapshotNemesis(Actor, Observer):
    """Starts `snapshot_during_change` for half of the membership changes that a leader sends."""

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        self._change_sent = asyncio.Event()
        context.cluster.observers.append(self)

    def on_send(self, node: NodeView, message: Message) -> None:
        if any(entry.index > message.commit and is_conf_change(entry) for entry in message.entries):
            self._change_sent.set()

    async def run(self) -> None:
        context, random = self.context, Random(f"{self.context.config.seed}/snapshots")
        while not context.over:
            self._change_sent.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._change_sent.wait(), 0.5)
            if self._change_sent.is_set() and not context.over and random.random() < 0.5:
                fault = snapshot_during_change(context, random)
                await context.run_and_count(
                    "compound: snapshot during change", context.faults, fault
                )


async def snapshot_during_change(context: RunContext, random: Random) -> None:
    """Slow down the disk of a node until it has applied a membership change, then take a snapshot.

    The snapshot is written quickly, while a slow write of the log can still be in progress.
    """
    leader, node = context.require_leader(), context.pick_node(random)
    state = inside(node).state
    before = state.membership.index

    def has_applied(_metrics: object) -> bool:
        return before < state.membership.index <= state.applied

    node.disk_latency = random.choice([0.05, 0.3])
    try:
        await propose_many(context, random, leader, 0.01)
        await node.call(lambda raft: raft.wait(1).until(has_applied))
    finally:
        node.disk_latency = 0.001
    await node.raft.admin.make_snapshot(timeout=_TIMEOUT)


async def isolated_leader_with_stalled_disk(context: RunContext, random: Random) -> None:
    """Stall the disk of the leader, and block everything that it sends.

    It still accepts proposals, and learns of its successor before its disk recovers.
    """
    leader = context.require_leader()
    others = [other.name for other in context.cluster.nodes.values() if other is not leader]
    start_count = leader.start_count
    leader.stall()
    proposals = asyncio.create_task(_propose_some(context, random, leader), name="proposals")
    await block(context, [(leader.name, other) for other in others], random.uniform(0.5, 5))
    await asyncio.sleep(random.uniform(0, 1))
    if leader.start_count == start_count:
        leader.unstall()
    await proposals


async def restart_with_slow_disk(context: RunContext, random: Random) -> None:
    """Restart a node after a power failure, with a slow disk."""
    node = context.pick_node(random, leader=0.6)
    context.machine_of(node).down_until = context.now
    node.crash()
    node.disk_latency = random.choice([0.1, 0.5])
    await asyncio.sleep(random.uniform(2, 6))
    node.disk_latency = 0.001


async def interrupted_snapshot(context: RunContext, random: Random) -> None:
    """Isolate a follower from the leader until it needs a snapshot, then disturb the transfer.

    Either the disk of the follower is stalled, so that a part of its log is not written yet, or the
    connection fails again during the transfer.
    """
    leader, node = pick_follower(context, random)
    start_count = node.start_count
    links = [(leader.name, node.name), (node.name, leader.name)]
    stall_disk = random.random() < 0.5
    if stall_disk:
        node.stall()
        await propose_many(context, random, leader, 0.05)
    partition = asyncio.create_task(block(context, links, random.uniform(*_BREAKING_SECONDS)))
    try:
        await compact_log(context, random, leader)
    finally:
        await partition
        if stall_disk:
            await propose_many(context, random, leader, random.uniform(0, 1))
            if node.start_count == start_count:
                node.unstall()
        else:
            await _interrupt_transfer(context, random, leader, node)


async def leader_in_minority(context: RunContext, random: Random) -> None:
    """Isolate the leader with a minority of the voters and some learners.

    These nodes continue to follow it while the others elect another leader. The old leader may
    accept proposals that are never committed, and the new leader may compact its log, so that the
    minority needs a snapshot.
    """
    leader = context.require_leader()
    conf_state = inside(leader).membership.conf_state
    voters = [i for i in conf_state.voters if i != leader.id]
    if not voters:
        raise NotPossible("the leader is the only voter")
    minority = {leader.id, *random.sample(voters, max(len(voters) // 2 - 1, 0))}
    minority.update(i for i in conf_state.learners if random.random() < 0.5)
    names = {node.name: node.id in minority for node in context.cluster.nodes.values()}
    links = [(one, two) for one in names for two in names if names[one] != names[two]]
    blocked = block(context, links, random.uniform(1.5, 5) * context.election_timeout(leader))
    if random.random() < 0.5:
        await blocked
        return
    partition = asyncio.create_task(blocked, name="partition")
    try:
        await _propose_some(context, random, leader)
        await compact_log(context, random, await _wait_for_successor(context, leader, partition))
    finally:
        await partition


async def freeze_across_elections(context: RunContext, random: Random) -> None:
    """Freeze a node while its leader is isolated and another leader is elected.

    After the freeze, the node receives the messages of both leaders at once, and its earlier writes
    are complete. If the other nodes have no quorum for an election, the leader itself is frozen.
    """
    leader = context.require_leader()
    others = [node for node in context.running() if node is not leader and not node.frozen]
    if not others:
        raise NotPossible("there is no other node")
    node = leader if len(others) < 3 else random.choice([leader, *others])
    machine, start_count = context.machine_of(node), node.start_count
    rest = [other.name for other in others if other is not node]
    # A frozen leader must receive the messages of its successor after the freeze.
    links = [(leader.name, other) for other in rest]
    links += [] if node is leader else [(other, leader.name) for other in rest]
    node.disk_latency = random.choice([0.001, 0.05, 0.3])
    machine.begin_timing_fault()
    try:
        if node is not leader and random.random() < 0.5:
            node.freeze()
        await propose_many(context, random, leader, 0.01)
        seconds = random.uniform(2, 6) * context.election_timeout(leader)
        partition = asyncio.create_task(block(context, links, seconds), name="partition")
        await asyncio.sleep(0)
        await _propose_some(context, random, leader)
        if node.start_count == start_count and not node.frozen:
            # The freeze may begin before, during or after the disk write of these entries.
            await propose_many(context, random, leader, 0.01)
            await asyncio.sleep(random.uniform(0, node.disk_latency))
            if node.start_count == start_count:
                node.freeze()
            await asyncio.sleep(random.choice([0, node.disk_latency]))
            if node is not leader:
                await _propose_some(context, random, leader)
        await partition
    finally:
        if node.start_count == start_count:
            node.resume()
        node.disk_latency = 0.001
        machine.end_timing_fault(context.now + 1)


async def duplicate_snapshot(context: RunContext, random: Random) -> None:
    """Deliver a snapshot to a follower again after it has continued from it."""
    leader, node = pick_follower(context, random)
    network = context.cluster.network
    links = [(leader.name, node.name), (node.name, leader.name)]
    partition = asyncio.create_task(block(context, links, random.uniform(*_BREAKING_SECONDS)))
    try:
        await compact_log(context, random, leader)
    finally:
        await partition
    network.set_link(leader.name, node.name, LinkConditions(duplicate=1.0))
    try:
        for _ in range(random.randint(2, 6)):
            await asyncio.sleep(random.uniform(0, 0.5))
            await propose_many(context, random, leader, 0.05)
            if random.random() < 0.5:
                index = await node.raft.admin.make_snapshot(timeout=_TIMEOUT)
                await node.raft.admin.purge_log(index, timeout=_TIMEOUT)
    finally:
        network.set_link(leader.name, node.name, LinkConditions())


def pick_follower(context: RunContext, random: Random) -> tuple[SimulatedNode, SimulatedNode]:
    """Return the leader and another running node.

    Raises:
        NotPossible: there is no leader, or no other node.
    """
    leader = context.require_leader()
    others = [node for node in context.running() if node is not leader]
    if not others:
        raise NotPossible("there is no other node")
    return leader, random.choice(others)


async def _wait_for_successor(
    context: RunContext, old_leader: SimulatedNode, partition: asyncio.Task[None]
) -> SimulatedNode:
    """Return the new leader. Wait for it until the partition ends."""
    while not partition.done():
        leader = context.find_leader()
        if leader is not None and leader is not old_leader:
            return leader
        await asyncio.sleep(0.05)
    raise NotPossible("no leader was elected during the partition")


async def compact_log(context: RunContext, random: Random, leader: SimulatedNode) -> None:
    """Propose entries at `leader`, then create a snapshot and compact its log."""
    await propose_many(context, random, leader, _TIMEOUT)
    index = await leader.raft.admin.make_snapshot(timeout=_TIMEOUT)
    await leader.raft.admin.purge_log(index, timeout=_TIMEOUT)


async def _interrupt_transfer(
    context: RunContext, random: Random, leader: SimulatedNode, node: SimulatedNode
) -> None:
    """Block the links to `node` during a snapshot transfer, if one starts within three seconds."""
    network = context.cluster.network
    delay = random.choice([0.05, 0.3])
    network.set_link(leader.name, node.name, LinkConditions(delay=delay, jitter=delay / 4))
    for _ in range(60):
        core = leader.view.raft
        progress = None if core is None else core.tracker.get(node.id)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            break
        await asyncio.sleep(0.05)
    await asyncio.sleep(random.uniform(0, 2 * delay))
    links = [(leader.name, node.name), (node.name, leader.name)]
    await block(context, links, random.uniform(0.3, 2.5))
    network.set_link(leader.name, node.name, LinkConditions())


async def block(context: RunContext, links: list[tuple[str, str]], seconds: float) -> None:
    """Lose all packets on `links` for `seconds`, also after the end of the fault phase."""
    network = context.cluster.network
    for source, target in links:
        network.cut(source, target)
    await asyncio.sleep(seconds)
    for source, target in links:
        network.reconnect(source, target)


async def _propose_some(context: RunContext, random: Random, node: SimulatedNode) -> None:
    """Propose entries at `node` several times. Do not wait for their results."""
    for _ in range(random.randint(1, 4)):
        await propose_many(context, random, node, 0.01)
        await asyncio.sleep(random.uniform(0, 0.3))


COMPOUND_FAULTS: tuple[CompoundFault, ...] = (
    isolated_leader_with_stalled_disk,
    restart_with_slow_disk,
    interrupted_snapshot,
    leader_in_minority,
    freeze_across_elections,
    duplicate_snapshot,
    # Twice, because few other faults store a new term and replace entries in one write.
    isolated_leader_with_stalled_disk,
)
