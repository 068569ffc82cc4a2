"""Invalid input from peers, storage and callers.

`rejects` expects a typed error, an unchanged state, and a node that still works.
"""

from __future__ import annotations

from typing import cast

import pytest

from raftify.core.types import (
    ConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    Message,
    MessageType,
    Role,
    Snapshot,
    SnapshotMetadata,
)
from raftify.errors import (
    CommittedLogConflict,
    ConfChangeRejected,
    InvariantViolation,
    MalformedMessage,
    StepLocalMessage,
    StepPeerNotFound,
)
from tests.core.changes import LEAVE, REMOVE, conf_change, conf_change_v2
from tests.core.invalid_input import (
    INVALID_CONF_STATES,
    VOTERS,
    new_follower,
    new_leader,
    rejects,
    state,
)
from tests.core.network import (
    acknowledge_append,
    all_entries,
    entries,
    role,
    take_messages,
)
from tests.support.core.raw_nodes import initial_storage, new_raw_node

NON_MEMBER = 9

RESPONSES = [
    MessageType.APPEND_RESPONSE,
    MessageType.HEARTBEAT_RESPONSE,
    MessageType.REQUEST_VOTE_RESPONSE,
    MessageType.REQUEST_PRE_VOTE_RESPONSE,
]
REQUESTS = [
    MessageType.APPEND,
    MessageType.HEARTBEAT,
    MessageType.SNAPSHOT,
    MessageType.TIMEOUT_NOW,
    MessageType.REQUEST_VOTE,
    MessageType.REQUEST_PRE_VOTE,
]


# -- messages of non-members ---------------------------------------------------------------


@pytest.mark.parametrize("kind", RESPONSES)
def test_a_response_of_a_non_member_is_rejected(kind: MessageType) -> None:
    raw = new_leader()
    with rejects(raw, StepPeerNotFound, "node 9, which is not a member"):
        raw.step(Message(kind, from_=NON_MEMBER, term=2, index=2))


@pytest.mark.parametrize("kind", [MessageType.APPEND, MessageType.HEARTBEAT])
def test_a_leader_that_is_not_a_member_is_accepted(kind: MessageType) -> None:
    """Thesis section 4.1: this node's configuration may be outdated."""
    raw = new_follower()
    raw.step(Message(kind, from_=NON_MEMBER, term=3, index=3, log_term=2))
    assert (raw.raft.leader_id, raw.raft.term) == (NON_MEMBER, 3)


def test_a_candidate_that_is_not_a_member_gets_a_vote() -> None:
    """Thesis section 4.1: it may be a new voter that this node does not know yet."""
    raw = new_follower()
    raw.step(Message(MessageType.REQUEST_VOTE, from_=NON_MEMBER, term=3, index=3, log_term=2))
    assert raw.raft.vote == NON_MEMBER


def test_a_transfer_to_a_non_member_is_ignored() -> None:
    raw = new_leader()
    before = state(raw)
    raw.transfer_leader(NON_MEMBER)
    raw.report_unreachable(NON_MEMBER)
    assert state(raw) == before


def test_a_proposal_of_a_non_member_is_accepted() -> None:
    """As in raft-rs. The transport decides which senders are allowed."""
    raw = new_leader()
    raw.step(Message(MessageType.PROPOSE, from_=NON_MEMBER, entries=[Entry(data=b"x")]))
    assert all_entries(raw.raft.raft_log)[-1].data == b"x"


# -- message types -------------------------------------------------------------------------


@pytest.mark.parametrize("number", [-1, 19, 255])
@pytest.mark.parametrize("term", [0, 2, 7])
def test_a_message_of_an_unknown_type_is_rejected(number: int, term: int) -> None:
    """A higher term is not accepted either, because the meaning of the message is unknown."""
    raw = new_leader()
    with rejects(raw, MalformedMessage, f"unknown message type {number} from node 2"):
        raw.step(Message(cast("MessageType", number), from_=2, term=term))


@pytest.mark.parametrize(
    "kind",
    [
        MessageType.HUP,
        MessageType.BEAT,
        MessageType.UNREACHABLE,
        MessageType.SNAP_STATUS,
        MessageType.CHECK_QUORUM,
    ],
)
def test_a_local_message_from_another_node_is_rejected(kind: MessageType) -> None:
    raw = new_leader()
    with rejects(raw, StepLocalMessage, kind.name):
        raw.step(Message(kind, from_=2, term=2))


# -- terms ---------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_request_without_a_term_is_rejected(kind: MessageType) -> None:
    raw = new_follower()
    with rejects(raw, MalformedMessage, "has no term"):
        raw.step(Message(kind, from_=2, term=0, index=3, log_term=2))


def test_a_response_without_a_term_is_accepted() -> None:
    """As in raft-rs.

    A node that has just started rejects votes with term 0, so it must be accepted.
    """
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    for voter in (2, 3):
        raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=voter, reject=True))
    assert role(raw) is Role.FOLLOWER


@pytest.mark.parametrize("kind", [MessageType.APPEND, MessageType.HEARTBEAT_RESPONSE])
def test_one_message_raises_the_term_by_a_limited_step(kind: MessageType) -> None:
    """With check_quorum, vote requests are ignored even below the limit."""
    raw = new_leader()
    highest = raw.raft.term + 2**32
    with pytest.raises(MalformedMessage, match="above the term"):
        raw.step(Message(kind, from_=2, term=highest + 1, index=2, log_term=2))
    assert role(raw) is Role.LEADER
    raw.step(Message(kind, from_=2, term=highest, index=2, log_term=2))
    assert (raw.raft.term, role(raw)) == (highest, Role.FOLLOWER)
    guarded = new_raw_node(initial_storage(VOTERS), check_quorum=True)
    guarded.step(Message(MessageType.HEARTBEAT, from_=2, term=2))
    guarded.step(Message(MessageType.REQUEST_VOTE, from_=3, term=highest, index=9, log_term=9))
    assert guarded.raft.term == 2


# -- entries, commit index, acknowledgements -----------------------------------------------


@pytest.mark.parametrize(
    "positions",
    [
        # Not directly after index 3 of the message.
        [(3, 2)],
        [(5, 2)],
        # Directly after it, but not consecutive.
        [(4, 2), (6, 2)],
        [(4, 2), (4, 2)],
        [(4, 2), (3, 2)],
        [(4, 2), (6, 2), (6, 2)],
        [(4, 2), (6, 2), (5, 2), (7, 2)],
    ],
)
def test_entries_that_are_not_consecutive_are_rejected(
    positions: list[tuple[int, int]],
) -> None:
    raw = new_follower()
    with rejects(raw, MalformedMessage, "acknowledging them would lose data"):
        raw.step(
            Message(
                MessageType.APPEND,
                from_=2,
                term=2,
                index=3,
                log_term=2,
                entries=entries(*positions),
            )
        )


def test_entries_that_conflict_with_committed_ones_stop_the_node() -> None:
    raw = new_follower()
    before = all_entries(raw.raft.raft_log)
    append = Message(MessageType.APPEND, from_=2, term=3, index=1, log_term=1)
    append.entries = entries((2, 3), (3, 3))
    with pytest.raises(CommittedLogConflict, match="KEEP THE DATA OF THIS NODE"):
        raw.step(append)
    assert raw.raft.msgs == []
    assert all_entries(raw.raft.raft_log) == before
    with pytest.raises(InvariantViolation, match="stopped after a fatal error"):
        raw.ready()


@pytest.mark.parametrize("kind", [MessageType.REQUEST_VOTE, MessageType.REQUEST_VOTE_RESPONSE])
def test_a_vote_message_with_a_commit_index_after_the_log_is_ignored(kind: MessageType) -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    raw.step(
        Message(kind, from_=2, term=2, index=9, log_term=2, commit=9, commit_term=2, reject=True)
    )
    assert raw.raft.raft_log.committed == 1


def test_an_acknowledgement_after_the_leaders_log_is_rejected() -> None:
    """Otherwise it would count as an acknowledgement of future entries."""
    raw = new_leader()
    with rejects(raw, MalformedMessage, "acknowledged entry 3, but"):
        acknowledge_append(raw, 2, 3)


# -- missing fields ------------------------------------------------------------------------


def test_a_snapshot_message_without_a_snapshot_is_rejected() -> None:
    raw = new_follower()
    with rejects(raw, MalformedMessage, "snapshot message without a snapshot"):
        raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2))


@pytest.mark.parametrize("term", [0, 9])
@pytest.mark.parametrize("number", [0, 2])
@pytest.mark.parametrize("kind", [MessageType.READ_INDEX, MessageType.READ_INDEX_RESP])
def test_a_read_without_its_context_is_rejected(kind: MessageType, number: int, term: int) -> None:
    for raw in (new_leader(), new_follower()):
        with rejects(raw, MalformedMessage, "one entry with the read context"):
            raw.step(Message(kind, from_=2, term=term, entries=[Entry()] * number))


@pytest.mark.parametrize("term", [0, 9])
def test_a_proposal_without_entries_is_rejected(term: int) -> None:
    for raw in (new_leader(), new_follower()):
        with rejects(raw, MalformedMessage, "proposal without an entry"):
            raw.step(Message(MessageType.PROPOSE, from_=2, term=term))


# -- snapshots and configurations ----------------------------------------------------------


def snapshot_message(index: int, conf_state: ConfState) -> Message:
    metadata = SnapshotMetadata(conf_state, index, min(index, 2))
    return Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=Snapshot(b"", metadata))


@pytest.mark.parametrize("index", [0, 1])
def test_the_response_to_an_older_snapshot_has_its_index(index: int) -> None:
    raw = new_follower()
    before = state(raw)[:3]
    raw.step(snapshot_message(index, ConfState(voters=(1, 2))))
    assert state(raw)[:3] == before
    [response] = take_messages(raw)
    assert (response.msg_type, response.index) == (MessageType.APPEND_RESPONSE, index)


INVALID_CONFIGURATION = r"invalid configuration|removed all voters"


@pytest.mark.parametrize("conf_state", INVALID_CONF_STATES)
def test_a_storage_with_an_invalid_configuration_is_rejected(conf_state: ConfState) -> None:
    storage = initial_storage(VOTERS)
    storage.set_conf_state(conf_state)
    with pytest.raises(InvariantViolation, match=INVALID_CONFIGURATION):
        new_raw_node(storage)


@pytest.mark.parametrize(
    ("voters", "removal"),
    [
        ([1], conf_change(REMOVE, 1)),
        ([1, 2], conf_change_v2((REMOVE, 1), (REMOVE, 2))),
    ],
)
def test_the_last_voter_cannot_be_removed(
    voters: list[int], removal: ConfChange | ConfChangeV2
) -> None:
    """As in raft-rs, it can be proposed. All nodes reject it when they apply it."""
    raw = new_leader(voters)
    raw.propose_conf_change(b"", removal)
    take_messages(raw)
    with rejects(raw, ConfChangeRejected, "removed all voters"):
        raw.apply_conf_change(removal)


def test_leaving_a_simple_configuration_is_rejected() -> None:
    raw = new_leader()
    with rejects(raw, ConfChangeRejected, "not in joint state"):
        raw.propose_conf_change(b"", LEAVE)
    with rejects(raw, ConfChangeRejected, "non-joint"):
        raw.apply_conf_change(LEAVE)


def test_changes_of_node_0_are_ignored() -> None:
    """As in raft-rs: an application sets the id to 0 to cancel a committed change."""
    raw = new_leader()
    before = raw.raft.tracker.conf
    raw.apply_conf_change(conf_change(REMOVE, 0))
    assert raw.raft.tracker.conf == before


def test_a_first_entry_of_term_0_is_rejected() -> None:
    raw = new_follower()
    with rejects(raw, MalformedMessage, "invalid terms"):
        raw.step(Message(MessageType.APPEND, from_=2, term=2, entries=[Entry(term=0, index=1)]))
