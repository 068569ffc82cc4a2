"""RawNode.bootstrap, which initializes an empty node with a snapshot."""

from __future__ import annotations

import random

import pytest

from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from raftify.core.types import ConfState, Message, MessageType, Role, Snapshot, SnapshotMetadata
from raftify.errors import ConfChangeRejected
from tests.support.core.memory_storage import MemoryStorage


def new_node(storage: MemoryStorage | None = None) -> RawNode:
    config = RaftConfig(id=1, election_tick=10, heartbeat_tick=1)
    return RawNode(config, storage or MemoryStorage(), random=random.Random(0))


def is_leader(node: RawNode) -> bool:
    return node.raft.role is Role.LEADER


def snapshot(*voters: int) -> Snapshot:
    return Snapshot(b"first", SnapshotMetadata(ConfState(voters=voters), 1, 1))


def test_the_snapshot_is_persisted_before_messages_are_sent() -> None:
    node = new_node()
    node.bootstrap(snapshot(1, 2))
    node.campaign()
    ready = node.ready()
    assert ready.snapshot == snapshot(1, 2)
    assert ready.must_sync
    assert ready.messages == []
    assert {m.msg_type for m in ready.persisted_messages} <= {
        MessageType.REQUEST_VOTE,
        MessageType.REQUEST_PRE_VOTE,
    }
    assert ready.hs is not None
    assert ready.hs.term >= 1
    assert ready.hs.commit == 1


def test_a_single_initial_member_becomes_leader_only_after_its_sync() -> None:
    storage = MemoryStorage()
    node = new_node(storage)
    node.bootstrap(snapshot(1))
    assert node.why_cannot_campaign() == "its log is not persisted yet"
    node.campaign()
    assert not is_leader(node)
    ready = node.ready()
    storage.apply_snapshot(ready.snapshot)
    node.advance_append_async(ready)
    node.on_persist_ready(ready.number)
    node.campaign()
    assert is_leader(node)


def test_bootstrap_does_not_decrease_the_term() -> None:
    node = new_node()
    vote = Message(MessageType.REQUEST_VOTE, to=1, from_=2, term=7, index=1, log_term=1)
    node.step(vote)
    node.bootstrap(snapshot(1, 2))
    assert (node.raft.term, node.raft.vote) == (7, 2)
    assert node.raft.raft_log.last_index() == 1


def test_bootstrap_of_a_node_with_a_log_is_rejected() -> None:
    node = new_node()
    node.bootstrap(snapshot(1, 2))
    with pytest.raises(ConfChangeRejected, match="already has a log"):
        node.bootstrap(snapshot(1, 2, 3))
    assert node.raft.tracker.conf.voters.ids() == {1, 2}


def test_bootstrap_of_a_node_that_is_not_a_member_is_rejected() -> None:
    node = new_node()
    with pytest.raises(ConfChangeRejected, match="not a member"):
        node.bootstrap(snapshot(2, 3))
    assert node.raft.raft_log.last_index() == 0
    assert node.failure is None
