"""The contract between RawNode and its driver, which the class Ready documents."""

from __future__ import annotations

import pytest

from raftify.core.types import (
    ConfState,
    Entry,
    HardState,
    Message,
    MessageType,
    Role,
    Snapshot,
    SnapshotMetadata,
    SoftState,
)
from raftify.errors import InvariantViolation, StorageCorrupted, StoreIdMismatch
from tests.core.network import (
    Network,
    acknowledge_append,
    entries,
    make_leader,
    persist_ready,
    step_append,
    storage_with_log,
    take_messages,
    write_ready,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]


# -- one Ready at a time ---------------------------------------------------------------------


def test_the_readies_of_a_new_leader() -> None:
    raw = new_raw_node(initial_storage([1]))
    raw.campaign()
    ready = raw.ready()
    assert ready.ss == ready.soft_state == SoftState(1, Role.LEADER)
    assert ready.hs == ready.hard_state == HardState(term=2, vote=1, commit=1)
    assert [entry.index for entry in ready.entries] == [2]
    assert ready.must_sync
    write_ready(raw, ready)
    light = raw.advance(ready)
    assert light.commit_index == 2
    assert [entry.index for entry in light.committed_entries] == [2]
    assert raw.status().applied == 1
    raw.advance_apply()
    assert raw.status().applied == 2
    assert not raw.has_ready()


def test_a_single_voter_delivers_only_persisted_entries() -> None:
    """etcd#14370: an entry must not be in `entries` and `committed_entries` of the same Ready.

    It could be applied, and then lost in a crash.
    """
    raw = new_raw_node(initial_storage([1]))
    raw.campaign()
    applied: list[int] = []
    for _ in range(5):
        raw.propose(b"", b"x")
        persisted = raw.raft.raft_log.persisted
        ready = raw.ready()
        assert ready.entries
        assert all(entry.index <= persisted for entry in ready.committed_entries)
        write_ready(raw, ready)
        light = raw.advance_append(ready)
        applied += [entry.index for entry in ready.committed_entries + light.committed_entries]
    assert applied == [2, 3, 4, 5, 6, 7]


def test_a_single_voter_waits_for_its_async_sync() -> None:
    raw = new_raw_node(initial_storage([1]))
    raw.campaign()
    numbers = []
    for _ in range(3):
        raw.propose(b"", b"x")
        ready = raw.ready()
        assert ready.committed_entries == []
        write_ready(raw, ready)
        raw.advance_append_async(ready)
        numbers.append(ready.number)
    assert not raw.has_ready()
    raw.on_persist_ready(numbers[1])
    assert [entry.index for entry in raw.ready().committed_entries] == [2, 3, 4]


def test_votes_and_append_responses_wait_for_the_sync() -> None:
    """Point 3 of the contract; PySyncObj#84, TemporalStore#74."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=2, index=1, log_term=1))
    ready = raw.ready()
    assert ready.messages == []
    assert [m.msg_type for m in ready.persisted_messages] == [MessageType.REQUEST_VOTE_RESPONSE]
    assert ready.hs == HardState(term=2, vote=2, commit=1)
    assert ready.must_sync
    raw.advance(ready)
    step_append(raw, (2, 2))
    ready = raw.ready()
    assert ready.messages == []
    assert [m.msg_type for m in ready.persisted_messages] == [MessageType.APPEND_RESPONSE]
    assert ready.must_sync
    write_ready(raw, ready)
    raw.advance(ready)
    raw.campaign()
    ready = raw.ready()
    assert {m.msg_type for m in ready.persisted_messages} == {MessageType.REQUEST_VOTE}
    assert (ready.messages, ready.must_sync) == ([], True)


def test_a_vote_in_an_already_persisted_term_waits_for_the_sync() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 2]))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=9, index=9, log_term=1))
    raw.advance(raw.ready())
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=9, index=2, log_term=2))
    ready = raw.ready()
    assert (ready.hs, ready.must_sync) == (HardState(term=9, vote=3), True)
    assert [m.reject for m in ready.persisted_messages] == [False]


def test_a_leader_sends_messages_before_its_sync() -> None:
    """Point 1 of the contract; thesis section 10.2.1."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    persist_ready(raw)
    raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=2, term=2))
    take_messages(raw)
    raw.propose(b"", b"x")
    raw.ping()
    ready = raw.ready()
    assert {m.msg_type for m in ready.messages} == {MessageType.HEARTBEAT}
    assert ready.persisted_messages == []
    assert [entry.index for entry in ready.entries] == [2, 3]


def test_a_leader_elected_by_its_own_vote_waits_for_the_first_sync() -> None:
    """After a crash, it could be elected in the same term again. raft-rs sends immediately."""
    raw = new_raw_node(initial_storage([1], [2]))
    raw.campaign()
    first = raw.ready()
    assert first.messages == []
    assert [m.msg_type for m in first.persisted_messages] == [MessageType.APPEND]
    write_ready(raw, first)
    raw.advance_append_async(first)
    raw.ping()
    second = raw.ready()
    assert (second.messages, len(second.persisted_messages)) == ([], 1)
    raw.advance_append_async(second)
    raw.on_persist_ready(second.number)
    raw.ping()
    assert len(raw.ready().messages) == 1


def test_only_a_new_commit_index_needs_no_sync() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1], commit=1), applied=1)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=1, commit=2))
    ready = raw.ready()
    assert ready.hs == HardState(term=1, vote=0, commit=2)
    assert not ready.must_sync


def test_a_light_ready_has_the_work_that_became_available() -> None:
    network = Network.of([1, 2])
    network.elect(1)
    raw = network[1].raw
    raw.propose(b"", b"x")
    ready = raw.ready()
    write_ready(raw, ready)
    raw.step(Message(MessageType.APPEND_RESPONSE, from_=2, term=2, index=3))
    light = raw.advance_append(ready)
    assert light.commit_index == 3
    assert [entry.data for entry in light.committed_entries] == [b"x"]
    assert [m.commit for m in light.messages if m.msg_type is MessageType.APPEND] == [3]
    raw.advance_apply_to(3)
    assert raw.status().applied == 3
    assert not raw.has_ready()


def test_new_follower_messages_are_in_the_next_ready() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2))
    ready = raw.ready()
    step_append(raw, (3, 2))
    write_ready(raw, ready)
    light = raw.advance_append(ready)
    assert light.messages == []
    following = raw.ready()
    assert [entry.index for entry in following.entries] == [3]
    assert [m.index for m in following.persisted_messages] == [3]


def test_messages_can_be_stepped_during_a_ready() -> None:
    """Point 6 of the contract: the results are in the next Ready, and only there."""
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    raw.propose(b"", b"a")
    first = raw.ready()
    raw.propose(b"", b"b")
    acknowledge_append(raw, 2, 4)
    write_ready(raw, first)
    raw.advance_append_async(first)
    raw.on_persist_ready(first.number)
    second = raw.ready()
    assert [entry.data for entry in first.entries] == [b"a"]
    assert [entry.data for entry in second.entries] == [b"b"]
    assert [entry.index for entry in first.committed_entries] == [2]
    assert [entry.index for entry in second.committed_entries] == [3]


def test_entries_replaced_during_their_write_are_written_again() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2), (3, 2))
    first = raw.ready()
    step_append(raw, (3, 3), term=3)
    write_ready(raw, first)
    raw.advance_append_async(first)
    raw.on_persist_ready(first.number)
    assert raw.raft.raft_log.persisted == 1
    second = raw.ready()
    assert [(entry.index, entry.term) for entry in second.entries] == [(2, 2), (3, 3)]
    write_ready(raw, second)
    raw.advance_append_async(second)
    raw.on_persist_ready(second.number)
    assert raw.raft.raft_log.persisted == 3


def test_an_entry_replaced_by_a_write_in_flight_is_not_persisted() -> None:
    """Three writes are in flight: an entry, another one at the same index, and the first again."""
    raw = new_raw_node(initial_storage(VOTERS))
    numbers = []
    for term, leader in ((2, 2), (3, 3), (4, 2)):
        entry_term = 2 if leader == 2 else 3
        message = Message(MessageType.APPEND, from_=leader, term=term, index=1, log_term=1)
        message.entries = entries((2, entry_term))
        raw.step(message)
        ready = raw.ready()
        write_ready(raw, ready)
        raw.advance_append_async(ready)
        numbers.append(ready.number)
    persisted = []
    for number in numbers:
        raw.on_persist_ready(number)
        persisted.append(raw.raft.raft_log.persisted)
    assert persisted == [1, 1, 2]


def test_entries_after_a_snapshot_are_in_the_same_ready() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    snapshot = Snapshot(metadata=SnapshotMetadata(ConfState((1, 2, 3)), 9, 2))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=snapshot))
    step_append(raw, (10, 2), commit=10)
    ready = raw.ready()
    assert ready.snapshot is snapshot
    assert [entry.index for entry in ready.entries] == [10]
    assert ready.committed_entries == []
    write_ready(raw, ready)
    light = raw.advance_append(ready)
    assert [entry.index for entry in light.committed_entries] == [10]
    assert raw.raft.raft_log.persisted == 10


def test_a_snapshot_is_synced_and_counts_as_applied() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1], commit=2))
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=2))
    raw.advance(raw.ready())
    snapshot = Snapshot(metadata=SnapshotMetadata(ConfState((1, 2, 3)), 9, 2))
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=snapshot))
    ready = raw.ready()
    assert (ready.snapshot, ready.entries) == (snapshot, [])
    assert ready.must_sync
    write_ready(raw, ready)
    raw.advance(ready)
    assert raw.status().applied == 9


def test_one_call_confirms_several_readies() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    numbers = []
    for index in (2, 3, 4):
        step_append(raw, (index, 2), commit=index)
        ready = raw.ready()
        assert ready.committed_entries == []
        write_ready(raw, ready)
        raw.advance_append_async(ready)
        numbers.append(ready.number)
    assert numbers == [1, 2, 3]
    raw.on_persist_ready(2)
    assert [entry.index for entry in raw.ready().committed_entries] == [2, 3]


def test_a_ready_without_entries_does_not_reset_the_persisted_index() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2), commit=2)
    for _ in range(2):
        ready = raw.ready()
        write_ready(raw, ready)
        raw.advance_append_async(ready)
        raw.step(Message(MessageType.HEARTBEAT, from_=2, term=2))
    assert (ready.number, ready.entries) == (2, [])
    raw.on_persist_ready(2)
    assert raw.raft.raft_log.persisted == 2


def test_a_leader_can_be_allowed_to_apply_before_its_sync() -> None:
    raw = new_raw_node(initial_storage(VOTERS), max_apply_unpersisted_log_limit=1)
    make_leader(raw)
    raw.propose_batch([Entry(data=b"a"), Entry(data=b"b")])
    for follower in (2, 3):
        acknowledge_append(raw, follower, 4)
    ready = raw.ready()
    assert [entry.index for entry in ready.committed_entries] == [2, 3]
    write_ready(raw, ready)
    raw.advance_append_async(ready)
    raw.advance_apply()
    # A follower does not know which of its entries will be replaced.
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=9, commit=4))
    assert raw.raft.raft_log.max_apply_unpersisted_log_limit == 0
    assert raw.ready().committed_entries == []


# -- invalid calls and failures --------------------------------------------------------------


def test_a_second_ready_before_the_first_is_completed_stops_the_node() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    ready = raw.ready()
    with pytest.raises(InvariantViolation, match="Ready 1 is not completed"):
        raw.ready()
    with pytest.raises(InvariantViolation, match="stopped after a fatal error: Ready 1"):
        raw.advance(ready)


def test_only_the_open_ready_can_be_completed() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    ready = raw.ready()
    raw.advance(ready)
    with pytest.raises(InvariantViolation, match="cannot be completed"):
        raw.advance(ready)


@pytest.mark.parametrize("number", [1, 2])
def test_a_ready_must_be_completed_before_it_is_persisted(number: int) -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    raw.ready()
    with pytest.raises(InvariantViolation, match="not completed yet"):
        raw.on_persist_ready(number)


def test_a_snapshot_older_than_delivered_entries_raises() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1], commit=3))
    raw.advance(raw.ready())
    snapshot = Snapshot(metadata=SnapshotMetadata(ConfState((1, 2, 3)), 2, 2))
    raw.raft.raft_log.unstable.restore(snapshot)
    with pytest.raises(
        InvariantViolation, match="older than the committed entries already delivered"
    ):
        raw.ready()


def test_a_failed_node_rejects_all_calls() -> None:
    """The state may be inconsistent, so it must not be persisted. h11 has a similar ERROR state."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=4, index=1, log_term=1))
    with pytest.raises(StoreIdMismatch) as first:
        raw.step(Message(MessageType.HEARTBEAT, from_=2, term=9, commit=7))
    assert raw.failure is first.value
    for call in (
        raw.ready,
        raw.has_ready,
        raw.tick,
        raw.campaign,
        raw.ping,
        raw.advance_apply,
        lambda: raw.propose(b"", b""),
        lambda: raw.step(Message(MessageType.HEARTBEAT, from_=2, term=9)),
    ):
        with pytest.raises(InvariantViolation, match="stopped after a fatal error") as again:
            call()
        assert again.value.__cause__ is first.value


def test_a_storage_error_stops_the_node() -> None:
    class Broken(MemoryStorage):
        def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
            raise StorageCorrupted("entry 2 has a wrong checksum")

    storage = Broken()
    storage.set_conf_state(ConfState((1, 2)))
    storage.append(entries((1, 1), (2, 1)))
    storage.set_hardstate(HardState(term=1, commit=2))
    raw = new_raw_node(storage)
    with pytest.raises(StorageCorrupted):
        raw.ready()
    with pytest.raises(InvariantViolation, match="wrong checksum"):
        raw.tick()
