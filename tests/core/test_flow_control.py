"""Flow control: inflight limits, probes, message sizes and the uncommitted size."""

from __future__ import annotations

from typing import Any

import pytest

from raftify.core.progress import ProgressState
from raftify.core.raft_core import UncommittedState
from raftify.core.raw_node import RawNode
from raftify.core.types import NO_LIMIT, Entry, EntryType, Message, MessageType
from raftify.errors import Overloaded
from tests.core.network import (
    Network,
    acknowledge_append,
    entries,
    make_leader,
    persist_ready,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]


def replicating_leader(**settings: Any) -> RawNode:
    """Return a leader with one follower, which is up to date and in the REPLICATE state."""
    raw = new_raw_node(initial_storage([1, 2]), **settings)
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    take_messages(raw)
    return raw


def appends(raw: RawNode) -> list[list[int]]:
    """Return the indexes of the entries in each queued append to node 2."""
    return [
        [entry.index for entry in message.entries]
        for message in take_messages(raw)
        if message.msg_type is MessageType.APPEND and message.to == 2
    ]


# -- inflight limits -------------------------------------------------------------------------


def test_appends_stop_at_the_inflight_limit() -> None:
    raw = replicating_leader(max_inflight_msgs=2)
    for _ in range(4):
        raw.propose(b"", b"x")
    assert appends(raw) == [[3], [4]]
    assert raw.status().progress[2].paused
    acknowledge_append(raw, 2, 3)
    assert appends(raw) == [[5, 6]]


@pytest.mark.parametrize("late", [1, 2])
def test_an_outdated_response_frees_no_slot(late: int) -> None:
    raw = replicating_leader(max_inflight_msgs=1)
    raw.propose(b"", b"x")
    raw.propose(b"", b"y")
    assert appends(raw) == [[3]]
    acknowledge_append(raw, 2, late)
    assert appends(raw) == []


def test_a_heartbeat_response_frees_one_slot() -> None:
    """Append responses can be lost. Otherwise the follower would receive no more appends."""
    raw = replicating_leader(max_inflight_msgs=1)
    raw.propose(b"", b"x")
    raw.propose(b"", b"y")
    take_messages(raw)
    for expected in ([4], []):
        raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
        assert appends(raw) == ([expected] if expected else [[]])


def test_a_probe_sends_one_append_per_heartbeat() -> None:
    raw = new_raw_node(initial_storage([1, 2]))
    make_leader(raw)
    assert raw.status().progress[2].state is ProgressState.PROBE
    for _ in range(3):
        raw.propose(b"", b"x")
    assert appends(raw) == [], "the first probe was sent after the election"
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    assert appends(raw) == [[2, 3, 4, 5]]
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    assert len(appends(raw)) == 1


def test_an_unreachable_follower_is_probed() -> None:
    raw = replicating_leader()
    raw.propose(b"", b"x")
    take_messages(raw)
    raw.report_unreachable(2)
    progress = raw.status().progress[2]
    assert (progress.state, progress.next_idx) == (ProgressState.PROBE, 3)
    raw.report_unreachable(2)
    raw.propose(b"", b"y")
    assert appends(raw) == [[3, 4]]


def test_a_rejection_starts_a_probe() -> None:
    raw = replicating_leader()
    for _ in range(3):
        raw.propose(b"", b"x")
    assert appends(raw) == [[3], [4], [5]]
    raw.step(
        Message(
            MessageType.APPEND_RESPONSE,
            from_=2,
            term=2,
            index=3,
            reject=True,
            reject_hint=2,
            log_term=2,
        )
    )
    assert appends(raw) == [[3, 4, 5]]
    progress = raw.raft.tracker.progress[2]
    assert (progress.state, progress.ins.count()) == (ProgressState.PROBE, 0)


# -- sizes -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("limit", "expected"),
    [(NO_LIMIT, [[2, 3, 4, 5]]), (0, [[2], [3], [4], [5]]), (24, [[2, 3], [4, 5]])],
)
def test_appends_are_split_at_the_size_limit(limit: int, expected: list[list[int]]) -> None:
    raw = new_raw_node(initial_storage([1, 2]), max_size_per_msg=limit)
    make_leader(raw)
    for data in (b"12345", b"12345", b"12345"):
        raw.propose(b"", data)
    persist_ready(raw)
    take_messages(raw)
    acknowledge_append(raw, 2, 1)
    assert appends(raw) == expected


def test_committed_entries_are_delivered_in_parts() -> None:
    raw = new_raw_node(initial_storage([1]), max_committed_size_per_ready=20)
    make_leader(raw)
    parts = []
    raw.propose_batch([Entry(data=b"123456789") for _ in range(4)])
    while raw.has_ready():
        ready = persist_ready(raw)
        if ready.committed_entries:
            parts.append([entry.index for entry in ready.committed_entries])
        raw.advance_apply()
    assert parts == [[2], [3], [4], [5], [6]]


def test_entries_are_added_to_queued_appends() -> None:
    raw = replicating_leader(batch_append=True)
    raw.propose(b"", b"x")
    raw.propose(b"", b"y")
    assert appends(raw) == [[3, 4]]
    raw.propose(b"", b"z")
    raw.raft.tracker.progress[2].next_idx = 7
    raw.raft.raft_log.append(entries((6, 2), (7, 2)))
    raw.propose(b"", b"w")
    assert appends(raw) == [[5], [7, 8]], "entries after a gap need another message"
    raw.set_batch_append(batch_append=False)
    raw.propose(b"", b"x")
    raw.propose(b"", b"y")
    assert appends(raw) == [[9], [10]]


@pytest.mark.parametrize("stored", [False, True])
def test_a_merged_append_respects_the_size_limit(*, stored: bool) -> None:
    """raft-rs has no limit, so all proposals of one Ready become one message."""
    raw = replicating_leader(batch_append=True, max_size_per_msg=300)
    for data in (b"1", b"2", b"3", b"4"):
        raw.propose(b"", data * 120)
        if stored:
            persist_ready(raw)
    assert appends(raw) == [[3, 4], [5], [6]]


def test_entries_are_added_only_to_appends_to_the_same_follower() -> None:
    raw = new_raw_node(initial_storage(VOTERS), batch_append=True)
    make_leader(raw)
    raw.propose(b"", b"x")
    acknowledge_append(raw, 2, 3)
    take_messages(raw)
    acknowledge_append(raw, 3, 2)
    raw.propose(b"", b"y")
    sent = {m.to: [entry.index for entry in m.entries] for m in take_messages(raw)}
    assert sent == {3: [3, 4], 2: [4]}


def test_the_commit_index_of_a_queued_append_is_updated() -> None:
    raw = replicating_leader(batch_append=True)
    raw.propose(b"", b"x")
    persist_ready(raw)
    raw.ping()
    acknowledge_append(raw, 2, 3)
    messages = [m for m in take_messages(raw) if m.msg_type is MessageType.APPEND]
    assert [([e.index for e in m.entries], m.commit) for m in messages] == [([3], 3)]


def test_entries_are_not_added_to_an_empty_append_at_another_index() -> None:
    """With raft-rs, the follower acknowledges indexes that it does not have.

    A random test found it.
    """
    raw = replicating_leader(batch_append=True)
    raw.propose(b"", b"x")
    raw.propose(b"", b"y")
    persist_ready(raw)
    take_messages(raw)
    acknowledge_append(raw, 2, 2)
    raw.raft.tracker.progress[2].ins.reset()
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    # An empty append after entry 4 is queued. Then the follower reports that it lacks entries 3 and
    # 4.
    raw.step(
        Message(MessageType.APPEND_RESPONSE, from_=2, term=2, index=4, reject=True, reject_hint=2)
    )
    sent = [m for m in take_messages(raw) if m.msg_type is MessageType.APPEND]
    assert [(m.index, [e.index for e in m.entries]) for m in sent] == [(4, []), (2, [3, 4])]


# -- uncommitted size ------------------------------------------------------------------------


def test_the_uncommitted_size_is_limited() -> None:
    """etcd#10167, cockroach#31689: without a quorum, the log must not grow indefinitely."""
    network = Network.of(VOTERS, max_uncommitted_size=100, max_size_per_msg=100)
    network.elect(1)
    network.isolate(1)
    for _ in range(10):
        network[1].raw.propose(b"", b"x" * 10)
    for _ in range(40):
        with pytest.raises(Overloaded, match="100 bytes"):
            network[1].raw.propose(b"", b"x" * 10)
    assert network.raft(1).raft_log.last_index() == 12
    assert network[1].raw.status().uncommitted_size == 100
    network.recover()
    network.tick(1)
    network.tick(1)
    assert network[1].raw.status().uncommitted_size == 0
    network.propose(1, b"y")
    assert network[3].applied[-1] == b"y"


def test_a_batch_is_accepted_as_a_whole_or_not_at_all() -> None:
    raw = new_raw_node(initial_storage(VOTERS), max_uncommitted_size=30, max_size_per_msg=30)
    make_leader(raw)
    raw.propose(b"", b"x" * 20)
    with pytest.raises(Overloaded):
        raw.propose_batch([Entry(data=b"x" * 5), Entry(data=b"x" * 6)])
    assert raw.raft.raft_log.last_index() == 3
    assert raw.propose_batch([Entry(data=b"x" * 5), Entry(data=b"x" * 5)]) == (2, 4)


def test_a_single_proposal_and_empty_ones_are_always_accepted() -> None:
    raw = new_raw_node(initial_storage(VOTERS), max_uncommitted_size=10, max_size_per_msg=10)
    make_leader(raw)
    raw.propose(b"", b"x" * 50)
    with pytest.raises(Overloaded):
        raw.propose(b"", b"x")
    raw.propose(b"", b"")


def test_a_new_leader_counts_only_its_own_entries() -> None:
    """raft-rs#398: entries of earlier leaders were not counted, so they must not be subtracted."""
    state = UncommittedState(100)
    state.begin_term(5)
    assert state.maybe_increase_uncommitted_size([Entry(index=6, data=b"x" * 60)])
    old_and_new = [Entry(index=i, data=b"x" * 60) for i in (4, 5, 6)]
    state.maybe_reduce_uncommitted_size(old_and_new)
    assert state.uncommitted_size == 0
    state.maybe_reduce_uncommitted_size([Entry(index=7, data=b"x")])
    state.maybe_reduce_uncommitted_size([])
    assert state.uncommitted_size == 0


def test_uncommitted_entries_of_an_earlier_term_are_not_counted() -> None:
    """etcd#10167: the entry may never be committed, and would be counted forever."""
    raw = new_raw_node(initial_storage(VOTERS), max_uncommitted_size=100, max_size_per_msg=100)
    make_leader(raw)
    raw.propose(b"", b"x" * 90)
    assert raw.raft.uncommitted_size() == 90
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=9))
    persist_ready(raw)
    make_leader(raw)
    assert raw.raft.uncommitted_size() == 0
    raw.propose(b"", b"x" * 100)


def test_without_a_limit_nothing_is_counted() -> None:
    state = UncommittedState(NO_LIMIT)
    assert state.maybe_increase_uncommitted_size([Entry(data=b"x")])
    state.maybe_reduce_uncommitted_size([Entry(data=b"x" * 9)])
    assert state.uncommitted_size == 0


def test_a_rejected_membership_change_is_not_pending() -> None:
    raw = new_raw_node(initial_storage(VOTERS), max_uncommitted_size=10, max_size_per_msg=10)
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    persist_ready(raw)
    raw.advance_apply()
    raw.propose(b"", b"x" * 10)
    before = raw.raft.pending_conf_index
    with pytest.raises(Overloaded):
        raw.propose_batch([Entry(EntryType.CONF_CHANGE, data=b"\x18\x04")])
    assert raw.raft.pending_conf_index == before


# -- entries that the storage loads ----------------------------------------------------------


def leader_without_entries() -> tuple[RawNode, MemoryStorage]:
    """Return a leader whose follower lacks entries that the storage is loading."""
    storage = initial_storage([1, 2])
    raw = new_raw_node(storage)
    make_leader(raw)
    raw.propose(b"", b"x")
    persist_ready(raw)
    take_messages(raw)
    storage.trigger_log_unavailable(True)
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    assert take_messages(raw) == []
    return raw, storage


def test_fetched_entries_are_not_sent_after_a_role_or_membership_change() -> None:
    raw, storage = leader_without_entries()
    storage.trigger_log_unavailable(False)
    raw.raft.fetching[9] = False
    del raw.raft.fetching[2]
    raw.on_entries_fetched()
    assert take_messages(raw) == []
    raw, storage = leader_without_entries()
    storage.trigger_log_unavailable(False)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=5))
    take_messages(raw)
    raw.on_entries_fetched()
    assert take_messages(raw) == []
    raw.raft.fetching[2] = False
    raw.on_entries_fetched()
    assert take_messages(raw) == []


def test_committed_entries_wait_until_they_are_fetched() -> None:
    storage = initial_storage([1])
    raw = new_raw_node(storage)
    make_leader(raw)
    storage.trigger_log_unavailable(True)
    ready = persist_ready(raw)
    assert ready.committed_entries == []
    assert not raw.has_ready(), "otherwise the driver would be in a busy loop"
    raw.propose(b"", b"x")
    assert persist_ready(raw).committed_entries == []
    storage.trigger_log_unavailable(False)
    raw.on_entries_fetched()
    assert [entry.index for entry in persist_ready(raw).committed_entries] == [2, 3]
