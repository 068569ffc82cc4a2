"""A member's disk is restored from an old copy, and committed entries contradict each other.

Raft assumes that disks keep acknowledged data. Without it, a quorum can overwrite committed
entries. A member that still has them must stop and keep them, and must not count for a quorum.
"""

from __future__ import annotations

from copy import deepcopy

import pytest

from raftify.core.raw_node import RawNode
from raftify.core.types import Message, MessageType
from raftify.errors import CommittedLogConflict, StoreIdMismatch
from tests.core.network import (
    Network,
    Node,
    all_entries,
    entries,
    snapshot,
    storage_with_log,
    take_messages,
)
from tests.support.core.raw_nodes import config, new_raw_node

VOTERS = [1, 2, 3]


def network_after_restored_disk(writes: int) -> Network:
    """Return a network in which nodes 1 and 2 have replaced the committed entries 4 to 6 of node 3.

    Node 1 leads at term 3, and has committed `writes` proposals after its empty entry 4.
    """
    network = Network.of(VOTERS)
    network.elect(3)
    network.propose(3, b"a")
    old_copy = deepcopy(network[2].storage)
    network.isolate(1)
    network.propose(3, b"b", b"c", b"d")
    assert network.committed()[3] == 6
    network.nodes[2] = Node(config(2), old_copy)
    network.recover()
    network.isolate(3)
    network.elect(1)
    network.propose(1, *[b"x"] * writes)
    assert network.committed()[1] == 4 + writes
    return network


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("compacted", [2, 5, 7])
@pytest.mark.parametrize("leader_compacted", [2, 5])
@pytest.mark.parametrize("writes", [1, 2, 3, 20])
def test_a_member_with_contradicted_entries_stops_and_is_not_counted(
    writes: int, leader_compacted: int, compacted: int, *, restarts: bool
) -> None:
    """Its log can be shorter or longer than the leader's, and both can be compacted."""
    network = network_after_restored_disk(writes)
    network[1].storage.compact(leader_compacted)
    network[3].storage.compact(compacted)
    if restarts:
        network[3].restart()
    before = all_entries(network.raft(3).raft_log)
    network.recover()
    network.cut(1, 2)  # a write is committed only if node 3 acknowledges it
    network[1].raw.propose(b"", b"y")
    with pytest.raises(CommittedLogConflict, match="KEEP THE DATA OF THIS NODE"):
        network.tick(1, 5)
    assert network.raft(1).tracker.progress[3].matched < 4
    assert network.committed()[1] == 4 + writes
    assert all_entries(network.raft(3).raft_log) == before


def test_a_new_leader_does_not_replace_committed_entries_by_a_snapshot() -> None:
    """The first rejection shows that only a snapshot could make the logs equal."""
    network = network_after_restored_disk(writes=20)
    network[1].storage.compact(5)
    network[1].raw.step_down()
    network.recover()
    with pytest.raises(CommittedLogConflict):
        network.elect(1)
    assert network[3].snapshots == []


def new_follower(first_index: int = 1) -> RawNode:
    """Return a node with the entries 1 to 5, all committed, of which some are compacted."""
    storage = storage_with_log(VOTERS, [1, 2, 2, 4, 4], commit=5)
    storage.compact(first_index)
    return new_raw_node(storage)


@pytest.mark.parametrize(
    ("index", "term", "first_index"),
    [
        (5, 3, 1),
        (5, 5, 1),
        (4, 2, 1),
        (2, 1, 1),
        (6, 3, 1),  # terms never decrease within a log
        (9, 2, 6),
        (2, 5, 6),  # the own term is unknown, but cannot be higher than the next known one
    ],
)
def test_contradicting_positions_stop_the_node(index: int, term: int, first_index: int) -> None:
    """The position is the one before an append, the last one of an append, or a snapshot."""
    for message in (
        Message(MessageType.APPEND, from_=2, term=6, index=index, log_term=term),
        Message(MessageType.SNAPSHOT, from_=2, term=6, snapshot=snapshot(index, term)),
    ):
        raw = new_follower(first_index)
        with pytest.raises(CommittedLogConflict):
            raw.step(message)
        assert (raw.raft.msgs, raw.snap(), raw.raft.raft_log.committed) == ([], None, 5)


@pytest.mark.parametrize("first_index", [1, 4, 6])
def test_late_and_repeated_messages_are_acknowledged(first_index: int) -> None:
    """The response does not include committed entries after the message."""
    log = entries((1, 1), (2, 2), (3, 2), (4, 4), (5, 4), (6, 4))
    for start in range(5):
        for end in range(start, 7):
            raw = new_follower(first_index)
            append = Message(MessageType.APPEND, from_=2, term=4, index=start)
            append.log_term = log[start - 1].term if start else 0
            append.entries = log[start:end]
            raw.step(append)
            [response] = take_messages(raw)
            assert not response.reject
            assert response.index == max(start, min(end, 5))
    for index in range(1, 5):
        raw = new_follower(first_index)
        data = snapshot(index, log[index - 1].term)
        raw.step(Message(MessageType.SNAPSHOT, from_=2, term=4, snapshot=data))
        [response] = take_messages(raw)
        assert (response.index, raw.snap()) == (index, None)


def test_a_heartbeat_does_not_commit_other_entries_than_the_acknowledged_ones() -> None:
    """The old copy ends with entries that the leader had replaced before the disk was restored."""
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(1)
    network.propose(1, b"replaced", b"replaced")
    old_copy = deepcopy(network[1].storage)
    network.elect(2)
    network.recover()
    network.propose(2, b"a")
    network.tick(2)
    assert network.committed() == {1: 4, 2: 4, 3: 4}
    network.nodes[1] = Node(config(1), old_copy)
    with pytest.raises(StoreIdMismatch, match="lost acknowledged entries"):
        network.tick(2)
    assert network[1].applied == []
