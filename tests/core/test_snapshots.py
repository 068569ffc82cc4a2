"""Snapshots: sending, restoring, and failures."""

from __future__ import annotations

import pytest

from raftify.core.progress import ProgressState
from raftify.core.raw_node import RawNode, SnapshotStatus
from raftify.core.snapshot import restore
from raftify.core.types import (
    ConfChange,
    ConfChangeType,
    ConfState,
    Message,
    MessageType,
    Role,
    Snapshot,
)
from raftify.errors import (
    InvariantViolation,
    SnapshotTemporarilyUnavailable,
)
from tests.core.network import (
    Network,
    acknowledge_append,
    all_entries,
    entries,
    make_leader,
    persist_ready,
    role,
    snapshot,
    storage_with_log,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]


def leader_with_compacted_log() -> RawNode:
    """Return a leader at term 2 whose log starts at index 2."""
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    return raw


def reject_append(raw: RawNode, from_: int = 2) -> None:
    """Step a rejection from a follower with an empty log."""
    raw.step(Message(MessageType.APPEND_RESPONSE, from_=from_, term=2, index=1, reject=True))


# -- sending ---------------------------------------------------------------------------------


def test_a_follower_that_needs_compacted_entries_receives_a_snapshot() -> None:
    raw = leader_with_compacted_log()
    reject_append(raw)
    [message] = take_messages(raw)
    assert message.msg_type is MessageType.SNAPSHOT
    assert message.snapshot is not None
    assert message.snapshot.metadata.index == 1
    progress = raw.status().progress[2]
    assert (progress.state, progress.pending_snapshot) == (ProgressState.SNAPSHOT, 1)
    raw.propose(b"", b"x")
    assert [m for m in take_messages(raw) if m.to == 2] == [], "nothing else until it is received"


def test_a_late_rejection_does_not_cause_a_snapshot() -> None:
    """It is repeated after the follower has accepted the entry and the leader has compacted it."""
    raw = leader_with_compacted_log()
    rejection = Message(MessageType.APPEND_RESPONSE, from_=2, term=2, index=2, reject=True)
    raw.propose(b"", b"x")
    for follower in (2, 3):
        acknowledge_append(raw, follower, 2)
    storage = raw.store()
    assert isinstance(storage, MemoryStorage)
    storage.compact(3)
    raw.report_unreachable(2)
    take_messages(raw)
    raw.step(rejection)
    [message] = take_messages(raw)
    assert (message.msg_type, [e.index for e in message.entries]) == (MessageType.APPEND, [3])


def test_an_inactive_follower_receives_no_snapshot() -> None:
    raw = leader_with_compacted_log()
    progress = raw.raft.tracker.progress[2]
    progress.next_idx = 1
    raw.raft.tracker.progress[2].resume()
    raw.propose(b"", b"x")
    assert [m for m in take_messages(raw) if m.to == 2] == []
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    assert [m.msg_type for m in take_messages(raw)] == [MessageType.SNAPSHOT]


def test_an_unavailable_snapshot_is_requested_again() -> None:
    raw = leader_with_compacted_log()
    storage = raw.store()
    assert isinstance(storage, MemoryStorage)
    storage.trigger_snap_unavailable()
    reject_append(raw)
    assert take_messages(raw) == []
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    assert [m.msg_type for m in take_messages(raw)] == [MessageType.SNAPSHOT]


def test_an_empty_snapshot_from_the_storage_raises() -> None:
    class Empty(MemoryStorage):
        def snapshot(self, request_index: int, to: int) -> Snapshot:
            return Snapshot()

    storage = Empty()
    storage.apply_snapshot(snapshot(1, 1))
    raw = new_raw_node(storage)
    make_leader(raw)
    with pytest.raises(InvariantViolation, match="empty snapshot"):
        reject_append(raw)


def test_the_membership_of_a_snapshot_includes_the_receiver() -> None:
    """etcd#13760, raft-rs#472: the storage of these tests waits for the new membership."""
    storage = initial_storage([1, 2])
    with pytest.raises(SnapshotTemporarilyUnavailable, match="node 3"):
        storage.snapshot(0, 3)
    storage.set_conf_state(ConfState((1, 2), learners=(3,)))
    assert storage.snapshot(0, 3).metadata.conf_state.learners == (3,)
    storage.set_conf_state(ConfState((1, 2), voters_outgoing=(3,)))
    assert storage.snapshot(0, 3).metadata.conf_state.voters_outgoing == (3,)


def paused_for_snapshot() -> RawNode:
    raw = leader_with_compacted_log()
    reject_append(raw)
    take_messages(raw)
    return raw


@pytest.mark.parametrize(
    ("status", "next_idx"), [(SnapshotStatus.FINISH, 2), (SnapshotStatus.FAILURE, 1)]
)
def test_a_reported_snapshot_is_followed_by_a_probe(status: SnapshotStatus, next_idx: int) -> None:
    """nebula#1769, redpanda#3245: the leader retries after a failure, but not in a tight loop."""
    raw = paused_for_snapshot()
    raw.report_snapshot(2, status)
    progress = raw.status().progress[2]
    assert (progress.state, progress.next_idx, progress.paused) == (
        ProgressState.PROBE,
        next_idx,
        True,
    )
    raw.propose(b"", b"x")
    assert [m for m in take_messages(raw) if m.to == 2] == [], "nothing until it responds"
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    kind = MessageType.APPEND if status is SnapshotStatus.FINISH else MessageType.SNAPSHOT
    assert [m.msg_type for m in take_messages(raw)] == [kind]


def test_appends_continue_after_an_acknowledged_snapshot() -> None:
    raw = paused_for_snapshot()
    acknowledge_append(raw, 2, 1)
    progress = raw.status().progress[2]
    assert (progress.state, progress.matched, progress.next_idx) == (ProgressState.PROBE, 1, 2)
    assert [e.index for m in take_messages(raw) if m.to == 2 for e in m.entries] == [2]


def test_a_response_below_the_snapshot_index_keeps_it_pending() -> None:
    raw = paused_for_snapshot()
    raw.raft.tracker.progress[2].pending_snapshot = 5
    acknowledge_append(raw, 2, 1)
    assert raw.status().progress[2].state is ProgressState.SNAPSHOT


def test_reports_without_a_snapshot_are_ignored() -> None:
    raw = leader_with_compacted_log()
    raw.report_snapshot(2, SnapshotStatus.FAILURE)
    raw.report_snapshot(9, SnapshotStatus.FAILURE)
    assert raw.status().progress[2].state is ProgressState.PROBE
    acknowledge_append(raw, 2, 2)
    raw.report_snapshot(2, SnapshotStatus.FAILURE)
    assert raw.status().progress[2].state is ProgressState.REPLICATE


# -- restoring -------------------------------------------------------------------------------


def test_a_snapshot_replaces_log_and_membership() -> None:
    raw = new_raw_node(initial_storage([1, 2]))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=3, snapshot=snapshot(11, 2, (1, 2, 3))))
    log = raw.raft.raft_log
    assert (log.last_index(), log.last_term(), log.committed) == (11, 2, 11)
    assert raw.status().conf_state.voters == (1, 2, 3)
    [response] = take_messages(raw)
    assert (response.msg_type, response.index) == (MessageType.APPEND_RESPONSE, 11)
    assert raw.snap() is not None
    ready = persist_ready(raw)
    assert ready.snapshot.metadata.index == 11
    assert ready.must_sync
    assert raw.snap() is None
    assert (log.persisted, log.first_index()) == (11, 12)


def test_a_new_node_receives_its_membership_with_a_snapshot() -> None:
    raw = new_raw_node(MemoryStorage(), 4)
    raw.step(Message(MessageType.APPEND, from_=1, term=2, index=5, log_term=2))
    [response] = take_messages(raw)
    assert (response.reject, response.reject_hint, response.log_term) == (True, 0, 0)
    raw.step(
        Message(
            MessageType.SNAPSHOT,
            from_=1,
            term=2,
            snapshot=snapshot(5, 2, (1, 2, 3), learners=(4,)),
        )
    )
    assert raw.status().conf_state == ConfState((1, 2, 3), learners=(4,))
    assert not raw.raft.promotable


def test_a_new_node_can_start_with_entries() -> None:
    raw = new_raw_node(MemoryStorage(), 4)
    raw.step(
        Message(MessageType.APPEND, from_=1, term=2, entries=entries((1, 1), (2, 2)), commit=1)
    )
    [response] = take_messages(raw)
    assert (response.reject, response.index) == (False, 2)
    assert [e.index for e in persist_ready(raw).entries] == [1, 2]


def test_a_snapshot_removes_conflicting_entries() -> None:
    """hashicorp/raft#697: with the old entries, the follower needed a snapshot again and again."""
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1, 1, 1], commit=2))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=3, snapshot=snapshot(4, 2)))
    persist_ready(raw)
    take_messages(raw)
    raw.step(
        Message(MessageType.APPEND, from_=2, term=3, index=4, log_term=2, entries=entries((5, 3)))
    )
    [response] = take_messages(raw)
    assert (response.reject, response.index) == (False, 5)
    assert [entry.term for entry in all_entries(raw.raft.raft_log)] == [3]


def test_a_snapshot_of_existing_entries_only_advances_the_commit_index() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1], commit=1))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=1, snapshot=snapshot(2, 1)))
    [response] = take_messages(raw)
    assert response.index == 2
    assert raw.snap() is None
    assert (raw.raft.raft_log.committed, raw.raft.raft_log.last_index()) == (2, 3)


def test_a_snapshot_without_the_node_as_a_member_is_ignored() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=1, snapshot=snapshot(9, 1, (2, 3))))
    assert (raw.snap(), raw.raft.raft_log.committed) == (None, 1)


def test_a_new_node_restores_snapshots_from_before_its_addition() -> None:
    """The second one is from a later leader, which has compacted more of its log."""
    raw = new_raw_node(MemoryStorage())
    for index in (5, 9):
        older = snapshot(index, 1, (2, 3))
        raw.step(Message(MessageType.SNAPSHOT, from_=2, term=1, snapshot=older))
        assert (raw.snap(), raw.raft.raft_log.committed) == (older, index)
        assert not raw.raft.promotable


@pytest.mark.parametrize(
    "conf",
    [
        {"voters": (1, 2)},
        {"voters": (2,), "learners": (1,)},
        {"voters": (2,), "voters_outgoing": (1, 2)},
    ],
)
def test_all_types_of_members_restore_a_snapshot(conf: dict[str, tuple[int, ...]]) -> None:
    """etcd#12637: learners and outgoing voters are also members."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=1, snapshot=snapshot(9, 1, **conf)))
    assert raw.raft.raft_log.committed == 9
    assert raw.raft.promotable is (1 in conf["voters"] + conf.get("voters_outgoing", ()))


def test_a_snapshot_replaces_an_uncommitted_membership_change() -> None:
    """openraft#1808, etcd#11510: after a restore, only the snapshot's membership counts."""
    network = Network.of([1, 2, 3])
    network.elect(1)
    network.isolate(1)
    raw = network[1].raw
    raw.propose_conf_change(b"", ConfChange(0, ConfChangeType.ADD_NODE, 9))
    assert network[1].process() != []
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=5, snapshot=snapshot(9, 4, (1, 2))))
    assert raw.status().conf_state == ConfState((1, 2))
    assert network[1].process() != []
    assert all_entries(raw.raft.raft_log) == []


def test_only_followers_restore_snapshots() -> None:
    raw = leader_with_compacted_log()
    assert not restore(raw.raft, snapshot(9, 2))
    assert (role(raw), raw.raft.term) == (Role.FOLLOWER, 3)


def test_a_candidate_restores_a_snapshot_of_the_new_leader() -> None:
    """nebula#1769: a candidate must not reject the snapshot that it needs."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    take_messages(raw)
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=snapshot(9, 1)))
    assert (role(raw), raw.raft.raft_log.committed) == (Role.FOLLOWER, 9)


def test_a_learner_remains_one_after_a_snapshot() -> None:
    """dragonboat#94: after a snapshot that promotes another node, a learner must not campaign."""
    raw = new_raw_node(initial_storage([1, 2], [3]), 3)
    conf = snapshot(9, 1, (1, 2, 4), learners=(3,))
    raw.step(Message(MessageType.SNAPSHOT, from_=1, term=1, snapshot=conf))
    persist_ready(raw)
    for _ in range(50):
        raw.tick()
    assert role(raw) is Role.FOLLOWER


def test_a_second_snapshot_before_the_first_is_persisted() -> None:
    """tikv#9349: the second snapshot arrives during the write of the first."""
    storage = initial_storage(VOTERS)
    raw = new_raw_node(storage)
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=snapshot(5, 2)))
    first = raw.ready()
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=snapshot(9, 2)))
    storage.apply_snapshot(first.snapshot)
    raw.advance_append_async(first)
    second = raw.ready()
    assert second.snapshot.metadata.index == 9
    storage.apply_snapshot(second.snapshot)
    raw.advance_append_async(second)
    raw.on_persist_ready(first.number)
    assert raw.raft.raft_log.persisted == 5
    raw.on_persist_ready(second.number)
    assert raw.raft.raft_log.persisted == 9
    assert raw.snap() is None
