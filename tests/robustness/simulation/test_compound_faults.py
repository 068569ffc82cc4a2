"""Each compound fault creates the situation that it is for, and the cluster recovers from it."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from raftify.core.runs import singles
from raftify.core.types import Message, MessageType, Role
from raftify.settings.config import Config
from raftify.testing.fault_injection.context import NotPossible, RunContext
from raftify.testing.fault_injection.workload import Store
from raftify.testing.invariants import AllInvariants
from raftify.testing.invariants.base import LogInvariant, ObservedLogChange
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify.testing.simulation.observer import NodeView, Observer
from tests.robustness.simulation.compound_faults import (
    CompoundFault,
    duplicate_snapshot,
    freeze_across_elections,
    interrupted_snapshot,
    isolated_leader_with_stalled_disk,
    leader_in_minority,
    restart_with_slow_disk,
    snapshot_during_change,
)
from tests.robustness.simulation.helpers import context_of
from tests.robustness.simulation.requests import propose_many
from tests.support.inspection import inside

pytestmark = pytest.mark.slow


class TruncationCounter(LogInvariant):
    """Counts how often a new leader replaced entries, by node id."""

    def __init__(self) -> None:
        super().__init__()
        self.truncations: Counter[int] = Counter()

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        self.truncations[node.id] += step.replaced


class SnapshotCounter(Observer):
    """Counts the sent snapshots, by node id of the receiver."""

    def __init__(self) -> None:
        self.sent: Counter[int] = Counter()

    def on_send(self, node: NodeView, message: Message) -> None:
        self.sent[message.to] += message.msg_type is MessageType.SNAPSHOT


class MessageCounter(Observer):
    """Counts messages that arrive in situations that need special treatment."""

    def __init__(self) -> None:
        #: Appends that replace entries which are not written yet.
        self.replaced_unwritten = 0
        #: Snapshots that replace entries of another term.
        self.snapshot_over_conflict = 0
        #: Snapshots of entries that the node has already committed.
        self.old_snapshots = 0

    def on_receive(self, node: NodeView, message: Message) -> None:
        core = node.raft
        if core is None or message.term < core.term:
            return
        log, snapshot = core.raft_log, message.snapshot
        if message.msg_type is MessageType.SNAPSHOT and snapshot is not None:
            index, term = snapshot.metadata.index, snapshot.metadata.term
            self.old_snapshots += index <= log.committed
            self.snapshot_over_conflict += index <= log.last_index() and log.term(index) != term
        elif message.msg_type is MessageType.APPEND and log.unstable.entries:
            entries = singles(message.entries)
            indexes = [entry.index for entry in entries if entry.index <= log.last_index()]
            terms = [entry.term for entry in entries[: len(indexes)]]
            self.replaced_unwritten += [log.term(index) for index in indexes] != terms


class OldLeaderFollowers(Observer):
    """Counts heartbeat responses to the first leader after the election of another one."""

    def __init__(self) -> None:
        #: Node id and term of the first leader.
        self.first_leader = (0, 0)
        self.last_term = 0
        self.responses: Counter[int] = Counter()

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is not None and core.role is Role.LEADER:
            self.first_leader = self.first_leader if self.last_term else (node.id, core.term)
            self.last_term = max(self.last_term, core.term)

    def on_send(self, node: NodeView, message: Message) -> None:
        is_response = message.msg_type is MessageType.HEARTBEAT_RESPONSE
        to_first_leader = (message.to, message.term) == self.first_leader
        if is_response and to_first_leader and self.last_term > message.term:
            self.responses[node.id] += 1


def run_fault(fault: CompoundFault, seed: int, *observers: Observer, size: int = 3) -> list[str]:
    """Execute `fault` on a cluster, and wait for its recovery.

    Returns how the nodes ended that were down after the fault.
    """
    ends: list[str] = []

    async def scenario(cluster: SimulatedCluster[Store]) -> None:
        context = context_of(cluster, seed)
        await cluster.start(size)
        await fault(context, Random(seed))
        assert all(node.disk_latency == 0.001 for node in cluster.nodes.values())
        ends.extend(node.last_end for node in cluster.nodes.values() if not node.running)
        for node in cluster.nodes.values():
            if not node.running:
                node.start()
        await cluster.converge()

    config = Config(snapshot_keep_entries=0)
    simulate(
        scenario, machine=Store, seed=seed, config=config, observers=[AllInvariants(), *observers]
    )
    return ends


def test_isolated_leader_has_its_entries_replaced() -> None:
    runs_with_truncation = 0
    for seed in range(6):
        counter = TruncationCounter()
        assert run_fault(isolated_leader_with_stalled_disk, seed, counter) == []
        runs_with_truncation += counter.truncations.total()
    assert runs_with_truncation >= 2


def test_restart_with_slow_disk() -> None:
    assert run_fault(restart_with_slow_disk, 1) == ["crash"]


def test_interrupted_snapshot_is_sent_again() -> None:
    """Only some of the seeds interrupt the transfer."""
    sent = []
    for seed in range(8):
        counter = SnapshotCounter()
        assert run_fault(interrupted_snapshot, seed, counter) == []
        sent.append(counter.sent.total())
    assert max(sent) >= 2
    assert sum(sent) >= 8


def test_minority_follows_old_leader_during_election() -> None:
    """One of five voters stays with the leader, and the other three elect a new one."""
    runs = 0
    for seed in range(6):
        followers = OldLeaderFollowers()
        assert run_fault(leader_in_minority, seed, followers, size=5) == []
        runs += max(followers.responses.values(), default=0) >= 3
        if runs == 2:
            break
    assert runs == 2


def test_minority_receives_snapshot_that_replaces_its_entries() -> None:
    counter = MessageCounter()
    for seed in range(12):
        with suppress(NotPossible):
            assert run_fault(leader_in_minority, seed, counter, size=5) == []
        if counter.snapshot_over_conflict >= 2:
            break
    assert counter.snapshot_over_conflict >= 2


@pytest.mark.timeout(240)
def test_frozen_node_receives_messages_of_both_leaders_at_once() -> None:
    async def after_writes(context, random):
        for _ in range(4):  # with its first window, the old leader would append few entries
            await propose_many(context, random, context.require_leader(), 5)
        await freeze_across_elections(context, random)

    counter = MessageCounter()
    for seed in range(200):  # about one of twenty has such a message
        assert run_fault(after_writes, seed, counter, size=5) == []
        if counter.replaced_unwritten >= 3:
            break
    assert counter.replaced_unwritten >= 3


def test_snapshot_arrives_again_after_node_continued() -> None:
    counter = MessageCounter()
    for seed in range(24):
        assert run_fault(duplicate_snapshot, seed, counter) == []
        if counter.old_snapshots >= 4:
            break
    assert counter.old_snapshots >= 4


def test_snapshot_is_requested_before_the_change_is_durable() -> None:
    lags = []

    async def fault(context: RunContext, random: Random) -> None:
        leader = context.require_leader()
        change = asyncio.create_task(leader.raft.add_learner(9, "absent:1", blocking=False))
        disturbance = asyncio.create_task(snapshot_during_change(context, random))
        await context.cluster.until(lambda: any(n.disk_latency > 0.001 for n in context.running()))
        slow = max(context.running(), key=lambda node: node.disk_latency)
        await context.cluster.until(lambda: slow.disk_latency == 0.001)
        lags.append(inside(slow).membership.index - slow.view.disk.membership.index)
        await disturbance
        assert slow.view.disk.snapshot_index >= (await change).index
        await leader.raft.change_config(remove=[9])

    for seed in range(4):
        assert run_fault(fault, seed) == []
    assert any(lags)
