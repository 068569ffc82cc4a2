"""Randomized tests of Raft's safety properties (paper figure 3).

Each run has a seed. Messages are lost, repeated and reordered. Nodes are partitioned, or crash and
lose data that was not synced. Snapshots are restored, the membership changes, and several Readies
are in flight. The safety properties must hold all the time. After the faults end, all nodes must
have the same state.
"""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from raftify.core.confchange_codec import decode_conf_change, decode_conf_change_v2
from raftify.core.raw_node import RawNode, SnapshotStatus
from raftify.core.ready import LightReady, Ready
from raftify.core.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
    Role,
    Snapshot,
    SnapshotMetadata,
)
from raftify.errors import Compacted, Rejected, SnapshotTemporarilyUnavailable
from tests.core.network import all_entries
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import config, initial_storage

INITIAL_MEMBERS = [1, 2, 3]
NODE_IDS = range(1, 6)


class Disk(MemoryStorage):
    """A storage that loses writes in a crash if they are not synced."""

    def __init__(self) -> None:
        super().__init__()
        self.latest_snapshot: Snapshot = Snapshot()
        #: A follower needs a newer snapshot.
        self.snapshot_needed = False

    def copy(self) -> Disk:
        """Return a copy with the current content."""
        other = Disk()
        other._hard_state = replace(self._hard_state)
        other._conf_state = self._conf_state
        other._entries = list(self._entries)
        other._snapshot = self._snapshot
        other._last_compacted = self._last_compacted
        other.latest_snapshot = self.latest_snapshot
        return other

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        """Return the latest snapshot of the state machine."""
        metadata = self.latest_snapshot.metadata
        members = {*metadata.conf_state.voters, *metadata.conf_state.learners}
        members.update(metadata.conf_state.voters_outgoing)
        if metadata.index < max(1, request_index) or to not in members:
            self.snapshot_needed = True
            raise SnapshotTemporarilyUnavailable("no suitable snapshot yet")
        return self.latest_snapshot


class SimulatedNode:
    """A node with its driver. `history` is the state machine, which has all applied entries."""

    def __init__(self, cluster: Cluster, node_id: int, disk: Disk) -> None:
        self.cluster = cluster
        self.id = node_id
        self.disk = disk
        self.synced = disk.copy()
        self.histories: dict[int, list[tuple[int, bytes]]] = {0: []}
        self.start()

    def start(self) -> None:
        """Start from the synced data."""
        self.disk = self.synced.copy()
        applied = self.disk.latest_snapshot.metadata.index
        self.history = self.cluster.state_at(applied)
        self.applied = applied
        # The state machine restarts from its snapshot, which includes the membership.
        if applied:
            self.disk.set_conf_state(self.disk.latest_snapshot.metadata.conf_state)
        settings = config(
            self.id,
            applied=applied if applied > 1 else 0,
            check_quorum=self.cluster.with_checks,
            pre_vote=self.cluster.with_checks,
            max_size_per_msg=self.cluster.max_size,
            max_inflight_msgs=4,
            batch_append=self.cluster.batch_append,
            max_committed_size_per_ready=200,
        )
        seed = self.cluster.random.random()
        self.raw = RawNode(settings, self.disk, random=random.Random(seed))
        #: Readies in flight: number, messages to send after the sync, and the storage at that time.
        self.in_flight: list[tuple[int, list[Message], Disk]] = []

    def process_ready(self) -> None:
        """Process a Ready: write it without a sync, and send the messages that need none."""
        if not self.raw.has_ready():
            return
        ready = self.raw.ready()
        self.cluster.send(ready.messages)
        if not ready.snapshot.is_empty():
            self.disk.apply_snapshot(ready.snapshot)
            self.disk.latest_snapshot = ready.snapshot
            self.applied = ready.snapshot.metadata.index
            self.history = self.cluster.state_at(self.applied)
        self.disk.append(ready.entries)
        if ready.hs is not None:
            self.disk.set_hardstate(ready.hs)
        self.raw.advance_append_async(ready)
        self.apply(ready)
        self.in_flight.append((ready.number, ready.persisted_messages, self.disk.copy()))

    def sync(self) -> None:
        """Sync the oldest Ready, and send the messages that waited for it."""
        if self.in_flight:
            number, messages, self.synced = self.in_flight.pop(0)
            self.raw.on_persist_ready(number)
            self.cluster.send(messages)
        if self.disk.snapshot_needed:
            self.take_snapshot()

    def apply(self, ready: Ready | LightReady) -> None:
        """Apply committed entries."""
        for entry in ready.committed_entries:
            assert entry.index == self.applied + 1, "entries are applied once and in order"
            self.applied = entry.index
            self.change(entry)
            self.history = [*self.history, (entry.index, entry.data)]
            self.cluster.check_applied(self, entry)
        if ready.committed_entries:
            self.raw.advance_apply_to(self.applied)

    def change(self, entry: Entry) -> None:
        """Apply an entry if it is a membership change."""
        if entry.entry_type is EntryType.NORMAL:
            return
        decode = (
            decode_conf_change
            if entry.entry_type is EntryType.CONF_CHANGE
            else decode_conf_change_v2
        )
        try:
            self.disk.set_conf_state(self.raw.apply_conf_change(decode(entry.data)))
        except Rejected:
            return

    def take_snapshot(self) -> None:
        """Take a snapshot and compact the log. The write is synced."""
        if self.in_flight or self.applied <= self.disk.latest_snapshot.metadata.index:
            return
        try:
            term = self.disk.term(self.applied)
        except Compacted:
            return
        conf_state = self.raw.status().conf_state
        self.disk.snapshot_needed = False
        self.disk.latest_snapshot = Snapshot(
            metadata=SnapshotMetadata(conf_state, self.applied, term)
        )
        hard_state = self.disk.initial_state().hard_state
        hard_state.commit = max(hard_state.commit, self.applied)
        self.disk.set_hardstate(hard_state)
        self.disk.compact(self.applied - 2)
        self.synced = self.disk.copy()


class Cluster:
    """All nodes, the network between them, and the checks of the safety properties."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.with_checks = self.random.random() < 0.7
        self.batch_append = self.random.random() < 0.3
        self.max_size = self.random.choice([0, 60, 1 << 20])
        self.leaders: dict[int, int] = {}
        self.applied_entries: dict[int, tuple[int, bytes]] = {1: (1, b"")}
        self.network: list[Message] = []
        self.cut: set[tuple[int, int]] = set()
        self.loss = 0.0
        self.proposals = 0
        self.nodes: dict[int, SimulatedNode] = {}
        for node_id in NODE_IDS:
            self.nodes[node_id] = SimulatedNode(self, node_id, self.new_disk(node_id))

    def new_disk(self, node_id: int) -> Disk:
        """Return the storage of an initial member, or an empty one."""
        disk = Disk()
        if node_id in INITIAL_MEMBERS:
            model = initial_storage(INITIAL_MEMBERS)
            disk.latest_snapshot = Snapshot(metadata=SnapshotMetadata(ConfState((1, 2, 3)), 1, 1))
            disk.apply_snapshot(disk.latest_snapshot)
            disk.set_hardstate(model.initial_state().hard_state)
        return disk

    def state_at(self, index: int) -> list[tuple[int, bytes]]:
        """Return the state after applying all entries up to `index`."""
        return [(i, self.applied_entries[i][1]) for i in range(2, index + 1)]

    # -- properties -----------------------------------------------------------------------

    def check_applied(self, node: SimulatedNode, entry: Entry) -> None:
        """Check State Machine Safety, and that applied entries are persisted on this node."""
        ours = (entry.term, entry.data)
        assert self.applied_entries.setdefault(entry.index, ours) == ours, f"index {entry.index}"
        assert entry.index <= node.raw.raft.raft_log.persisted

    def check(self) -> None:
        """Check Election Safety, Log Matching and Leader Completeness."""
        for node in self.nodes.values():
            core = node.raw.raft
            log = core.raft_log
            if core.role is Role.LEADER:
                holder = self.leaders.setdefault(core.term, node.id)
                assert holder == node.id, f"two leaders in term {core.term}"
            assert log.applied <= log.committed <= log.last_index()
        self.check_logs()

    def check_logs(self) -> None:
        known: dict[tuple[int, int], tuple[int, bytes]] = {}
        for node in self.nodes.values():
            log = node.raw.raft.raft_log
            previous = log.term(log.first_index() - 1)
            for entry in all_entries(log):
                here = (previous, entry.data)
                there = known.setdefault((entry.index, entry.term), here)
                assert there[1] == here[1], f"entry {entry.index} of term {entry.term} differs"
                assert 0 in (there[0], here[0]) or there[0] == here[0], f"before {entry.index}"
                previous = entry.term
            for index in range(log.first_index(), log.committed + 1):
                if index in self.applied_entries:
                    assert log.term(index) == self.applied_entries[index][0]

    # -- events ---------------------------------------------------------------------------

    def send(self, messages: list[Message]) -> None:
        for message in messages:
            lost = (message.from_, message.to) in self.cut or self.random.random() < self.loss
            if message.msg_type is MessageType.SNAPSHOT:
                status = SnapshotStatus.FAILURE if lost else SnapshotStatus.FINISH
                self.nodes[message.from_].raw.report_snapshot(message.to, status)
            if not lost:
                self.network.append(message)
                if self.random.random() < self.loss / 2:
                    self.network.append(message)

    def deliver(self, number: int) -> None:
        for _ in range(min(number, len(self.network))):
            position = self.random.randrange(min(len(self.network), 4 if self.loss else 1))
            message = self.network.pop(position)
            try:
                self.nodes[message.to].raw.step(message)
            except Rejected:
                continue

    def inject_fault(self) -> None:
        """Execute one random fault or operation."""
        chance = self.random.random()
        node = self.nodes[self.random.choice(list(NODE_IDS))]
        if chance < 0.1:
            self.cut = {
                (one, other)
                for one in NODE_IDS
                for other in NODE_IDS
                if self.random.random() < self.random.choice([0.0, 0.1, 0.5])
            }
        elif chance < 0.15:
            node.start()
        elif chance < 0.3:
            node.take_snapshot()
        elif chance < 0.4:
            self.reconfigure(node)
        elif chance < 0.45:
            node.raw.transfer_leader(self.random.choice(list(NODE_IDS)))
        elif chance < 0.5:
            node.raw.read_index(b"r")
        elif chance < 0.55:
            node.raw.report_unreachable(self.random.choice(list(NODE_IDS)))
        else:
            self.propose(node)

    def propose(self, node: SimulatedNode) -> None:
        self.proposals += 1
        try:
            node.raw.propose(b"", b"%d" % self.proposals)
        except Rejected:
            return

    def reconfigure(self, node: SimulatedNode) -> None:
        kinds = [
            ConfChangeType.ADD_NODE,
            ConfChangeType.ADD_NODE,
            ConfChangeType.REMOVE_NODE,
            ConfChangeType.ADD_LEARNER_NODE,
        ]
        changes = tuple(
            ConfChangeSingle(self.random.choice(kinds), self.random.choice(list(NODE_IDS)))
            for _ in range(self.random.randrange(0, 3))
        )
        change: ConfChange | ConfChangeV2 = ConfChangeV2(
            self.random.choice(list(ConfChangeTransition)), changes
        )
        if len(changes) == 1 and self.random.random() < 0.5:
            change = ConfChange(0, changes[0].change_type, changes[0].node_id)
        try:
            node.raw.propose_conf_change(b"", change)
        except Rejected:
            return

    def run(self, steps: int, *, faulty: bool) -> None:
        for _ in range(steps):
            self.loss = 0.1 if faulty else 0.0
            if not faulty:
                self.cut.clear()
                self.isolate_removed_nodes()
            if faulty and self.random.random() < 0.3:
                self.inject_fault()
            for node in self.nodes.values():
                if not faulty or self.random.random() < 0.4:
                    node.raw.tick()
                if not faulty or self.random.random() < 0.7:
                    node.process_ready()
                if faulty and self.random.random() < 0.5:
                    node.sync()
                while not faulty and node.in_flight:
                    node.sync()
            self.deliver(1000 if not faulty else self.random.randrange(12))
            self.check()

    def isolate_removed_nodes(self) -> None:
        """Isolate removed nodes, which disrupt the cluster without check_quorum (thesis 4.2.3)."""
        newest = max(self.nodes.values(), key=lambda m: m.applied).raw.status().conf_state
        if self.with_checks:
            return
        members = {*newest.voters, *newest.voters_outgoing, *newest.learners}
        for one in NODE_IDS:
            for other in NODE_IDS:
                if one not in members or other not in members:
                    self.cut.add((one, other))

    def heal(self) -> None:
        """End all faults.

        The nodes must elect a leader, commit a new entry and have the same state.
        """
        self.run(300, faulty=False)
        leaders = [m for m in self.nodes.values() if m.raw.raft.role is Role.LEADER]
        newest = max(leaders, key=lambda m: m.raw.raft.term)
        before = newest.raw.raft.raft_log.committed
        self.propose(newest)
        self.run(100, faulty=False)
        status = newest.raw.status()
        assert newest.raw.raft.role is Role.LEADER
        assert newest.applied > before
        if status.conf_state.auto_leave:
            assert not status.conf_state.voters_outgoing
        for node_id in {*status.conf_state.voters, *status.conf_state.learners}:
            assert self.nodes[node_id].applied == newest.applied
            assert self.nodes[node_id].history == newest.history


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_safety_properties_hold_and_the_cluster_recovers(seed: int) -> None:
    cluster = Cluster(seed)
    cluster.run(400, faulty=True)
    cluster.heal()


def test_the_checks_detect_violations() -> None:
    """The checks must fail if the properties are violated."""
    cluster = Cluster(0)
    cluster.run(60, faulty=False)
    for node_id in (1, 2):
        cluster.nodes[node_id].raw.raft.role = Role.LEADER
        cluster.nodes[node_id].raw.raft.term = 77
    with pytest.raises(AssertionError, match="two leaders"):
        cluster.check()
    with pytest.raises(AssertionError, match="index 2"):
        cluster.check_applied(cluster.nodes[1], Entry(term=99, index=2, data=b"other"))
