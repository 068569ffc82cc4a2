"""Replication while the storage loads entries."""

from __future__ import annotations

from raftify.core.raw_node import RawNode
from raftify.core.types import Message, MessageType, Role
from tests.core.network import (
    acknowledge_append,
    make_leader,
    persist_ready,
    role,
    storage_with_log,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node


def leader_with_lagging_follower() -> tuple[RawNode, MemoryStorage]:
    """Return a leader whose follower lacks two entries, which the storage must load."""
    storage = initial_storage([1, 2])
    raw = new_raw_node(storage, max_size_per_msg=0)
    make_leader(raw)
    raw.propose(b"", b"x")
    raw.propose(b"", b"y")
    persist_ready(raw)
    take_messages(raw)
    storage.trigger_log_unavailable(True)
    return raw, storage


def appends(raw: RawNode) -> list[list[int]]:
    """Return the indexes of the entries in each queued append."""
    return [
        [entry.index for entry in message.entries]
        for message in take_messages(raw)
        if message.msg_type is MessageType.APPEND
    ]


def test_one_waiting_append_is_sent() -> None:
    raw, storage = leader_with_lagging_follower()
    progress = raw.raft.tracker.progress[2]
    progress.maybe_update(1)
    progress.become_replicate()
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    storage.trigger_log_unavailable(False)
    raw.on_entries_fetched()
    assert appends(raw) == [[2]]
    raw.on_entries_fetched()
    assert appends(raw) == [], "no follower waits any more"


def test_all_waiting_appends_are_sent() -> None:
    raw, storage = leader_with_lagging_follower()
    acknowledge_append(raw, 2, 1)
    raw.raft.tracker.progress[2].become_replicate()
    assert appends(raw) == []
    storage.trigger_log_unavailable(False)
    raw.on_entries_fetched()
    assert appends(raw) == [[2], [3], [4]]


def test_a_heartbeat_response_does_not_reduce_the_waiting_appends() -> None:
    """The heartbeat response needs one message, but the earlier acknowledgement needs all."""
    raw, storage = leader_with_lagging_follower()
    acknowledge_append(raw, 2, 1)
    raw.raft.tracker.progress[2].become_replicate()
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    storage.trigger_log_unavailable(False)
    raw.on_entries_fetched()
    assert appends(raw) == [[2], [3], [4]]


def test_stepping_down_clears_the_waiting_followers() -> None:
    raw, storage = leader_with_lagging_follower()
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    assert raw.raft.fetching
    raw.step_down()
    assert not raw.raft.fetching
    storage.trigger_log_unavailable(False)
    raw.on_entries_fetched()
    assert appends(raw) == []


def test_a_candidate_steps_down_if_new_committed_entries_are_still_being_fetched() -> None:
    """They may contain a configuration change. The exception stopped the node permanently."""
    storage = storage_with_log([1, 2, 3], [1, 1, 1], commit=1)
    raw = new_raw_node(storage)
    raw.campaign()
    storage.trigger_log_unavailable(True)
    message_type = MessageType.REQUEST_VOTE_RESPONSE
    raw.step(Message(message_type, from_=2, term=2, reject=True, commit=2, commit_term=1))
    assert raw.raft.raft_log.committed == 2
    assert role(raw) is Role.FOLLOWER
    assert raw.failure is None
