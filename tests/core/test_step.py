"""The handler tables: each role either handles or intentionally ignores each message type."""

from __future__ import annotations

import pytest

from raftify.core.step import BY_ROLE
from raftify.core.types import LOCAL_MESSAGE_TYPES, Message, MessageType, Role
from raftify.errors import MalformedMessage, StepLocalMessage, StepPeerNotFound
from tests.core.network import make_leader, role, take_messages
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node

PAIRS = [(role, msg_type) for role in Role for msg_type in MessageType]
LEADER_ONLY = "BEAT CHECK_QUORUM APPEND_RESPONSE HEARTBEAT_RESPONSE SNAP_STATUS UNREACHABLE"
NEED_LEADER = "TRANSFER_LEADER TIMEOUT_NOW READ_INDEX_RESP"
VOTES = "REQUEST_VOTE_RESPONSE REQUEST_PRE_VOTE_RESPONSE"
#: Message types that a role ignores intentionally, because they were sent for an earlier role.
IGNORED = {
    Role.FOLLOWER: f"{LEADER_ONLY} {VOTES}",
    Role.PRE_CANDIDATE: f"{LEADER_ONLY} {NEED_LEADER} REQUEST_VOTE_RESPONSE",
    Role.CANDIDATE: f"{LEADER_ONLY} {NEED_LEADER} REQUEST_PRE_VOTE_RESPONSE",
    Role.LEADER: f"{VOTES} HUP APPEND HEARTBEAT SNAPSHOT TIMEOUT_NOW READ_INDEX_RESP",
}


@pytest.mark.parametrize(("role_of", "msg_type"), PAIRS)
def test_every_pair_is_in_exactly_one_table(role_of: Role, msg_type: MessageType) -> None:
    handled = msg_type in BY_ROLE[role_of]
    ignored = msg_type.name in IGNORED[role_of].split()
    assert handled != ignored


def test_the_tables_cannot_be_changed() -> None:
    with pytest.raises(TypeError):
        BY_ROLE[Role.LEADER] = None  # type: ignore[index] # must raise


@pytest.mark.parametrize(("role_of", "msg_type"), [(r, t) for r, t in PAIRS if t not in BY_ROLE[r]])
def test_ignored_messages_change_nothing(role_of: Role, msg_type: MessageType) -> None:
    raw = new_raw_node(initial_storage([1, 2, 3]), pre_vote=True)
    if role_of is Role.LEADER:
        make_leader(raw)
    elif role_of is not Role.FOLLOWER:
        raw.campaign()
        if role_of is Role.CANDIDATE:
            raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=2, term=2))
    take_messages(raw)
    before = (raw.raft.hard_state(), raw.raft.soft_state(), raw.raft.raft_log.last_index())
    raw.raft.step(Message(msg_type, from_=2, term=raw.raft.term))
    assert role(raw) is role_of
    assert before == (raw.raft.hard_state(), raw.raft.soft_state(), raw.raft.raft_log.last_index())
    assert take_messages(raw) == []


LOCAL = {
    MessageType.HUP,
    MessageType.BEAT,
    MessageType.UNREACHABLE,
    MessageType.SNAP_STATUS,
    MessageType.CHECK_QUORUM,
}


@pytest.mark.parametrize("msg_type", list(MessageType))
def test_local_messages_from_another_node_are_rejected(msg_type: MessageType) -> None:
    assert (msg_type in LOCAL_MESSAGE_TYPES) is (msg_type in LOCAL)
    if msg_type in LOCAL:
        with pytest.raises(StepLocalMessage):
            new_raw_node(initial_storage([1, 2, 3])).step(Message(msg_type, from_=2))


@pytest.mark.parametrize(
    "msg_type",
    [
        MessageType.APPEND_RESPONSE,
        MessageType.HEARTBEAT_RESPONSE,
        MessageType.REQUEST_VOTE_RESPONSE,
        MessageType.REQUEST_PRE_VOTE_RESPONSE,
    ],
)
def test_responses_of_non_members_are_rejected(msg_type: MessageType) -> None:
    """etcd#2746: a node can be removed while its response is in flight.

    Its term must be ignored.
    """
    raw = new_raw_node(initial_storage([1, 2, 3]))
    make_leader(raw)
    with pytest.raises(StepPeerNotFound):
        raw.step(Message(msg_type, from_=9, term=99))
    assert (role(raw), raw.raft.term) == (Role.LEADER, 2)


@pytest.mark.parametrize(
    "msg_type",
    [
        MessageType.APPEND_RESPONSE,
        MessageType.HEARTBEAT_RESPONSE,
        MessageType.SNAP_STATUS,
        MessageType.UNREACHABLE,
        MessageType.TRANSFER_LEADER,
    ],
)
def test_a_leader_ignores_messages_of_non_members(msg_type: MessageType) -> None:
    raw = new_raw_node(initial_storage([1, 2, 3]))
    make_leader(raw)
    raw.raft.step(Message(msg_type, from_=9, term=2))
    assert role(raw) is Role.LEADER
    assert take_messages(raw) == []


@pytest.mark.parametrize(
    "msg_type",
    [
        MessageType.APPEND,
        MessageType.HEARTBEAT,
        MessageType.SNAPSHOT,
        MessageType.TIMEOUT_NOW,
        MessageType.REQUEST_VOTE,
        MessageType.REQUEST_PRE_VOTE,
    ],
)
def test_messages_of_leaders_and_candidates_need_a_term(msg_type: MessageType) -> None:
    """Without a term, the node would process it as a local message, and could decrease its term."""
    raw = new_raw_node(initial_storage([1, 2, 3]))
    raw.campaign()
    with pytest.raises(MalformedMessage, match="has no term"):
        raw.step(Message(msg_type, from_=2))
    assert (role(raw), raw.raft.term, raw.failure) == (Role.CANDIDATE, 2, None)


def test_a_new_node_rejects_with_term_0() -> None:
    raw = new_raw_node(MemoryStorage.new_with_conf_state([1, 2]), priority=5)
    raw.step(Message(MessageType.REQUEST_PRE_VOTE, from_=2, term=1))
    [response] = take_messages(raw)
    assert (response.reject, response.term) == (True, 0)
