"""Snapshots that a follower requests."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftify.core.progress import ProgressState
from raftify.core.raw_node import RawNode, SnapshotStatus
from raftify.core.types import (
    ConfState,
    Message,
    MessageType,
    Snapshot,
    SnapshotMetadata,
)
from raftify.errors import (
    Rejected,
)
from tests.core.network import (
    Network,
    acknowledge_append,
    entries,
    make_leader,
    persist_ready,
    storage_with_log,
    take_messages,
)
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]


def test_a_follower_can_request_a_snapshot() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"a")
    network[3].raw.request_snapshot()
    with pytest.raises(Rejected, match="already pending"):
        network[3].raw.request_snapshot()
    before = len(network[3].snapshots)
    # After another append or heartbeat, the follower repeats the request.
    network[3].raw.step(Message(MessageType.HEARTBEAT, from_=1, term=2, commit=3))
    network[3].raw.step(Message(MessageType.APPEND, from_=1, term=2, index=3, log_term=2))
    network.settle()
    assert len(network[3].snapshots) == before + 1
    assert network[3].snapshots[-1].metadata.index == 3
    network.propose(1, b"b")
    network.tick(1)
    assert network[3].applied == [b"a", b"b"]


def test_a_follower_that_waits_for_a_snapshot_rejects_entries() -> None:
    raw = follower_with_request([2, 2])
    raw.step(replace(append(2, 2, (3, 2)), from_=2))
    [repeated] = take_messages(raw)
    assert (repeated.to, repeated.reject, repeated.request_snapshot) == (2, True, 2)
    assert raw.raft.raft_log.last_index() == 2


def test_invalid_requests_are_rejected() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1]))
    with pytest.raises(Rejected, match="no leader"):
        raw.request_snapshot()
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=4))
    with pytest.raises(Rejected, match="no entry of the current leader's term"):
        raw.request_snapshot()
    leader = new_raw_node(initial_storage(VOTERS))
    make_leader(leader)
    with pytest.raises(Rejected, match="a leader cannot request"):
        leader.request_snapshot()
    assert leader.failure is None


def test_a_request_waits_for_an_entry_of_the_new_leader() -> None:
    # Before that, it is unknown whether a snapshot of this leader can cover the whole log.
    raw = follower_with_request([2, 2])
    raw.step(Message(MessageType.APPEND, from_=3, term=3, index=2, log_term=2))
    [accepted] = take_messages(raw)
    assert (accepted.to, accepted.reject, accepted.index) == (3, False, 2)
    raw.step(Message(MessageType.HEARTBEAT, from_=3, term=3))
    assert [m.msg_type for m in take_messages(raw)] == [MessageType.HEARTBEAT_RESPONSE]
    raw.step(append(3, 2, (3, 3)))
    [accepted] = take_messages(raw)
    assert (accepted.reject, accepted.index) == (False, 3)
    raw.step(Message(MessageType.HEARTBEAT, from_=3, term=3))
    [repeated] = take_messages(raw)
    assert (repeated.to, repeated.reject, repeated.request_snapshot) == (3, True, 3)


def test_a_new_leader_can_replace_entries_during_a_request() -> None:
    # raft-rs requests a snapshot up to the end of its log, which the new leader may never reach.
    raw = follower_with_request([2, 2, 2, 2])
    raw.step(append(3, 1, (2, 3)))
    [accepted] = take_messages(raw)
    assert (accepted.reject, accepted.index) == (False, 2)
    raw.step(Message(MessageType.HEARTBEAT, from_=3, term=3))
    [repeated] = take_messages(raw)
    assert (repeated.reject_hint, repeated.request_snapshot) == (2, 2)


def test_a_late_snapshot_does_not_remove_acknowledged_entries() -> None:
    # The snapshot is older than the requested one. Entry 4 may be committed with this node's vote.
    raw = follower_with_request([2, 2, 2, 2])
    late = Snapshot(metadata=SnapshotMetadata(ConfState(voters=(1, 2, 3)), 3, 2))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=late))
    log = raw.raft.raft_log
    assert (log.last_index(), log.committed, log.pending_snapshot()) == (4, 3, None)
    assert raw.raft.pending_request_snapshot == 4
    requested = replace(late, metadata=replace(late.metadata, index=4))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=requested))
    assert log.pending_snapshot() == requested
    assert raw.raft.pending_request_snapshot == 0


def test_a_snapshot_does_not_remove_entries_acknowledged_since_the_request() -> None:
    """The next leader sends missing entries, and then a snapshot because of a lost connection."""
    raw = follower_with_request([2, 2])
    raw.step(append(3, 2, (3, 2), (4, 2)))
    [accepted] = take_messages(raw)
    assert (accepted.to, accepted.reject, accepted.index) == (3, False, 4)
    snapshot = Snapshot(metadata=SnapshotMetadata(ConfState(voters=(1, 2, 3)), 3, 2))
    raw.step(Message(MessageType.SNAPSHOT, from_=3, term=3, snapshot=snapshot))
    log = raw.raft.raft_log
    assert (log.last_index(), log.committed, log.pending_snapshot()) == (4, 3, None)
    complete = replace(snapshot, metadata=replace(snapshot.metadata, index=4))
    raw.step(Message(MessageType.SNAPSHOT, from_=3, term=3, snapshot=complete))
    assert log.pending_snapshot() == complete
    assert raw.raft.pending_request_snapshot == 0


def test_a_requested_snapshot_is_sent_once() -> None:
    """It covers later entries than requested, and is acknowledged before the driver reports it."""
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.propose(b"", b"a")
    persist_ready(raw)
    acknowledge_append(raw, 3, 3)
    persist_ready(raw)
    take_messages(raw)
    step_snapshot_request(raw, log_term=2)
    [sent] = take_messages(raw)
    assert sent.snapshot is not None
    assert sent.snapshot.metadata.index == 3
    # The follower repeats its request until the snapshot arrives.
    step_snapshot_request(raw, log_term=2)
    acknowledge_append(raw, 2, 3)
    raw.report_snapshot(2, SnapshotStatus.FINISH)
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    raw.propose(b"", b"b")
    assert {m.msg_type for m in take_messages(raw)} == {MessageType.APPEND}


def test_a_request_acknowledges_the_log_of_the_follower() -> None:
    # Both voters are needed for the quorum, and the append response was lost.
    network = Network.of([1, 2])
    network.elect(1)
    network.ignore(MessageType.APPEND_RESPONSE)
    network.propose(1, b"a")
    network.recover()
    assert network.raft(1).raft_log.committed == 2
    network[2].raw.request_snapshot()
    network.settle()
    assert network[1].applied == [b"a"]
    network.tick(1)
    assert network[2].snapshots[-1].metadata.index == 3
    network.propose(1, b"b")
    network.tick(1)
    assert network.committed() == {1: 4, 2: 4}
    assert network[2].applied == [b"a", b"b"]


def step_snapshot_request(raw: RawNode, *, log_term: int) -> None:
    """Step a snapshot request of node 2, whose log ends at index 2 with `log_term`."""
    raw.step(
        Message(
            MessageType.APPEND_RESPONSE,
            from_=2,
            term=2,
            index=1,
            reject=True,
            reject_hint=2,
            log_term=log_term,
            request_snapshot=2,
        )
    )


def test_a_request_during_a_snapshot_acknowledges_nothing() -> None:
    # The acknowledgement of the snapshot must increase the match index, or replication would stop.
    raw = new_raw_node(initial_storage([1, 2]))
    make_leader(raw)
    progress = raw.raft.tracker.progress[2]
    progress.become_snapshot(2)
    step_snapshot_request(raw, log_term=2)
    assert (progress.matched, progress.state) == (0, ProgressState.SNAPSHOT)


def test_a_request_does_not_acknowledge_a_log_of_an_older_term() -> None:
    """Paper section 5.4.2: only an entry of the leader's term proves that the logs match."""
    raw = new_raw_node(initial_storage([1, 2]))
    make_leader(raw)
    step_snapshot_request(raw, log_term=1)
    assert (raw.raft.tracker.progress[2].matched, raw.raft.raft_log.committed) == (0, 1)


# -- helpers -----------------------------------------------------------------------------------


def follower_with_request(terms: list[int]) -> RawNode:
    """Return a follower of node 2 with entries of these terms, which has requested a snapshot."""
    raw = new_raw_node(storage_with_log(VOTERS, terms, commit=1))
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=terms[-1]))
    raw.request_snapshot()
    take_messages(raw)
    return raw


def append(term: int, after: int, *positions: tuple[int, int]) -> Message:
    """Return an append of node 3 whose preceding entry has term 2."""
    return Message(
        MessageType.APPEND,
        from_=3,
        term=term,
        index=after,
        log_term=2,
        entries=entries(*positions),
    )
