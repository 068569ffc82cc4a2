"""Message handlers of followers and candidates: proposals, appends, heartbeats and snapshots."""

from __future__ import annotations

from dataclasses import replace

from raftify.core.raft_core import RaftCore
from raftify.core.raft_log import RaftLog
from raftify.core.runs import cut
from raftify.core.snapshot import (
    handle_snapshot,
    send_request_snapshot,
    should_request_snapshot,
)
from raftify.core.types import INVALID_ID, Message, MessageType, Role
from raftify.errors import InvariantViolation, NoLeader, ProposalDropped


def forward_proposal(core: RaftCore, message: Message) -> None:
    """Forward a proposal to the leader.

    `RaftNode` does not use this: it calls the leader with an RPC, which returns the result.

    Raises:
        ProposalDropped: no leader is known, or forwarding is disabled.
    """
    if core.leader_id == INVALID_ID:
        cause = "" if core.role is Role.FOLLOWER else ": an election is in progress"
        raise NoLeader(f"no leader is known at term {core.term}{cause}")
    if core.disable_proposal_forwarding:
        raise ProposalDropped(
            f"proposal forwarding is disabled; retry at the leader, node {core.leader_id}"
        )
    core.send(replace(message, to=core.leader_id))


def _on_leader_contact(core: RaftCore, message: Message) -> None:
    """Reset the election timeout. A candidate follows the sender (paper section 5.2)."""
    if core.role is not Role.FOLLOWER:
        core.become_follower(message.term, message.from_)
    core.election_elapsed = 0
    core.leader_id = message.from_


def handle_snapshot_message(core: RaftCore, message: Message) -> None:
    """Restore the snapshot, and send a response."""
    _on_leader_contact(core, message)
    handle_snapshot(core, message)


def handle_append_entries(core: RaftCore, message: Message) -> None:
    """Append the entries if the log matches the leader's at the entry before them.

    Otherwise reject them, with the last index at which the logs can still match (paper section
    5.3). `validate_message` has already checked that the entries are consecutive.

    Raises:
        CommittedLogConflict: the leader's log contradicts committed entries of this node.
    """
    _on_leader_contact(core, message)
    if should_request_snapshot(core):
        send_request_snapshot(core)
        return
    log = core.raft_log
    response = Message(MessageType.APPEND_RESPONSE, to=message.from_)
    if message.index < log.committed:
        response.index = _compare_committed(log, message)
        response.commit = log.committed
        core.send(response)
        return
    appended = log.maybe_append(message.index, message.log_term, message.commit, message.entries)
    if appended is not None:
        response.index = appended[1]
    else:
        log.check_committed(message.index, message.log_term)
        hint, hint_term = log.find_conflict_by_term(
            min(message.index, log.last_index()), message.log_term
        )
        if hint_term is None:
            raise InvariantViolation(f"storage returned no term for entry {hint}")
        response.index = message.index
        response.reject = True
        response.reject_hint = hint
        response.log_term = hint_term
    response.commit = log.committed
    core.send(response)


def _compare_committed(log: RaftLog, message: Message) -> int:
    """Compare an append with the committed entries. Return the last index that matches.

    The append is late or repeated, or the leader lacks committed entries. raft-rs assumes the
    first, and acknowledges all committed entries.
    """
    log.check_committed(message.index, message.log_term)
    last = message.index
    for entry in cut(message.entries, high=log.committed + 1):
        log.check_committed(entry.index, entry.term)
        last = entry.end - 1
        if entry.more:  # terms never decrease, so the two ends of a run decide
            log.check_committed(last, entry.term)
    return last


def handle_heartbeat(core: RaftCore, message: Message) -> None:
    """Update the commit index, and send a response."""
    _on_leader_contact(core, message)
    core.raft_log.commit_to(message.commit, message.commit_term)
    if should_request_snapshot(core):
        send_request_snapshot(core)
        return
    core.send(
        Message(
            MessageType.HEARTBEAT_RESPONSE,
            to=message.from_,
            commit=core.raft_log.committed,
            context=message.context,
        )
    )
