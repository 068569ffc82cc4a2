"""The way of a received message into the core: its checks, and the tables of the handlers.

`validate_message` runs before a message can change the term, the role or the log. A checksum
detects damage during the transfer. These checks detect messages that no correct leader sends, which
could otherwise stop this node or corrupt its log.

`HANDLERS` then maps the role of the node and the type of the message to a function.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from raftify.core import election, follower, leader, read_index
from raftify.core.confchange import restore
from raftify.core.progress import ProgressTracker
from raftify.core.raft_core import Handler, HandlerTables
from raftify.core.replication import handle_append_response
from raftify.core.runs import are_consecutive
from raftify.core.snapshot import handle_snapshot_status
from raftify.core.types import Message, MessageType, Role
from raftify.errors import ConfChangeRejected, MalformedMessage

_READS: Final = frozenset({MessageType.READ_INDEX, MessageType.READ_INDEX_RESP})
#: One message can raise the term by at most this number. Elections never get that far, and without
#: a limit one message could use up all 64-bit terms, so that no leader could be elected again.
MAX_TERM_STEP: Final = 1 << 32

_ALL_ROLES: Final[Mapping[MessageType, Handler]] = {
    MessageType.REQUEST_VOTE: election.handle_vote_request,
    MessageType.REQUEST_PRE_VOTE: election.handle_vote_request,
}

#: A candidate knows no leader, so it drops proposals and reads like a follower without one.
_NOT_LEADER: Final[Mapping[MessageType, Handler]] = {
    **_ALL_ROLES,
    MessageType.HUP: election.handle_hup,
    MessageType.PROPOSE: follower.forward_proposal,
    MessageType.APPEND: follower.handle_append_entries,
    MessageType.HEARTBEAT: follower.handle_heartbeat,
    MessageType.SNAPSHOT: follower.handle_snapshot_message,
    MessageType.READ_INDEX: read_index.forward_read_index,
}

_FOLLOWER: Final[Mapping[MessageType, Handler]] = {
    **_NOT_LEADER,
    MessageType.TRANSFER_LEADER: leader.handle_transfer_leader_as_follower,
    MessageType.TIMEOUT_NOW: leader.handle_timeout_now,
    MessageType.READ_INDEX_RESP: read_index.handle_read_index_response,
}

_LEADER: Final[Mapping[MessageType, Handler]] = {
    **_ALL_ROLES,
    MessageType.BEAT: read_index.handle_beat,
    MessageType.CHECK_QUORUM: leader.handle_check_quorum,
    MessageType.PROPOSE: leader.handle_propose,
    MessageType.APPEND_RESPONSE: handle_append_response,
    MessageType.HEARTBEAT_RESPONSE: leader.handle_heartbeat_response,
    MessageType.SNAP_STATUS: handle_snapshot_status,
    MessageType.UNREACHABLE: leader.handle_unreachable,
    MessageType.TRANSFER_LEADER: leader.handle_transfer_leader_as_leader,
    MessageType.READ_INDEX: read_index.handle_read_index_as_leader,
}

#: The handlers of each role. Candidates and pre-candidates process only responses to their own type
#: of request: a late pre-vote response must not count as a vote (canonical/raft#196).
BY_ROLE: Final[Mapping[Role, Mapping[MessageType, Handler]]] = MappingProxyType(
    {
        Role.FOLLOWER: _FOLLOWER,
        Role.PRE_CANDIDATE: {
            **_NOT_LEADER,
            MessageType.REQUEST_PRE_VOTE_RESPONSE: election.handle_vote_response,
        },
        Role.CANDIDATE: {
            **_NOT_LEADER,
            MessageType.REQUEST_VOTE_RESPONSE: election.handle_vote_response,
        },
        Role.LEADER: _LEADER,
    }
)

HANDLERS: Final = HandlerTables(BY_ROLE, election.check_term)


def validate_message(message: Message) -> None:
    """Check that a message has the fields that its type requires, with consistent values.

    Raises:
        MalformedMessage: an append or a snapshot is invalid, a proposal has no entry, or a read
            does not have exactly one entry with the context.
    """
    msg_type = message.msg_type
    if msg_type is MessageType.APPEND:
        _check_append(message)
    elif msg_type is MessageType.SNAPSHOT:
        _check_snapshot(message)
    elif msg_type is MessageType.PROPOSE and not message.entries:
        raise MalformedMessage(f"proposal without an entry from node {message.from_}")
    elif msg_type in _READS and len(message.entries) != 1:
        raise MalformedMessage(
            f"{msg_type.name} from node {message.from_} must have one entry with the read context, "
            f"not {len(message.entries)}"
        )


def _check_append(message: Message) -> None:
    """Check index and term of the entries.

    Raises:
        MalformedMessage: the indexes are not consecutive, or the terms are not between `log_term`
            and the message's term in ascending order. Terms never decrease within a log (paper
            section 5.3), and a leader has no entries of a later term than its own. Or a run has a
            membership change or an empty entry.
    """
    entries = message.entries
    if entries and not (entries[0].index == message.index + 1 and are_consecutive(entries)):
        raise MalformedMessage(
            f"node {message.from_} sent entries after index {message.index} that are not "
            "consecutive; acknowledging them would lose data"
        )
    if any(entry.entry_type or not all(entry.more) for entry in entries if entry.more):
        raise MalformedMessage(f"node {message.from_} sent a run with an entry that is no proposal")
    # Terms of entries are at least 1. Only the position before the first entry has term 0.
    before = max(message.log_term, 1) if entries else message.log_term
    terms = [before, *[entry.term for entry in entries], message.term]
    if terms != sorted(terms) or (message.index and not message.log_term):
        raise MalformedMessage(
            f"node {message.from_} sent entries with invalid terms after index {message.index} "
            f"(term {message.log_term}): terms must not decrease, or exceed the message's term "
            f"{message.term}"
        )


def _check_snapshot(message: Message) -> None:
    """Check the term and the membership of a snapshot.

    Raises:
        MalformedMessage: there is no snapshot, its term is higher than the message's, or its
            membership is invalid.
    """
    if message.snapshot is None:
        raise MalformedMessage(f"snapshot message without a snapshot from node {message.from_}")
    metadata = message.snapshot.metadata
    if metadata.term > message.term:
        raise MalformedMessage(
            f"node {message.from_} sent a snapshot of term {metadata.term}, which is higher than "
            f"its own term {message.term}"
        )
    try:
        restore(ProgressTracker(1), metadata.index, metadata.conf_state)
    except ConfChangeRejected as error:
        raise MalformedMessage(
            f"node {message.from_} sent an invalid snapshot at index {metadata.index}: {error}"
        ) from error
