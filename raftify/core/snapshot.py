"""Snapshots: request, restore, and the result of sending one."""

from __future__ import annotations

from typing import cast

from raftify.core.progress import ProgressState
from raftify.core.raft_core import RaftCore
from raftify.core.types import (
    INVALID_ID,
    INVALID_INDEX,
    ConfState,
    Message,
    MessageType,
    Role,
    Snapshot,
)
from raftify.errors import ConfChangeRejected, Rejected


def request_snapshot(core: RaftCore) -> None:
    """Request a snapshot from the leader that covers this node's whole log.

    Raises:
        Rejected: this node is the leader, no leader is known, another snapshot is pending, or the
            log has no entry of the current term yet.
    """
    log = core.raft_log
    if core.role is Role.LEADER:
        raise Rejected("a leader cannot request a snapshot")
    if core.leader_id == INVALID_ID:
        raise Rejected("no leader is known; retry later")
    if log.pending_snapshot() is not None or core.pending_request_snapshot != INVALID_INDEX:
        raise Rejected("another snapshot is already pending")
    if log.last_term() != core.term:
        raise Rejected("the log has no entry of the current leader's term yet; retry later")
    send_request_snapshot(core)


def should_request_snapshot(core: RaftCore) -> bool:
    """Return True if a snapshot request must be sent instead of processing the leader's message.

    After a leader change, the request waits until the log ends with an entry of the new leader.
    Before that, the log may have uncommitted entries that no snapshot will ever cover, and that
    only appends can replace. raft-rs does not wait; if the quorum needs this node, nothing is
    committed any more.
    """
    return core.pending_request_snapshot != INVALID_INDEX and core.raft_log.last_term() == core.term


def send_request_snapshot(core: RaftCore) -> None:
    """Request a snapshot from the leader, in the form of a rejected append."""
    log = core.raft_log
    # A new leader may have changed the length of the log since the request.
    core.pending_request_snapshot = log.last_index()
    core.send(
        Message(
            MessageType.APPEND_RESPONSE,
            to=core.leader_id,
            index=log.committed,
            reject=True,
            reject_hint=log.last_index(),
            log_term=log.last_term(),
            request_snapshot=core.pending_request_snapshot,
        )
    )


def handle_snapshot(core: RaftCore, message: Message) -> None:
    """Restore the leader's snapshot, and respond with the log's last index (paper section 7)."""
    # `validate_message` rejects a message without a snapshot.
    snapshot = cast("Snapshot", message.snapshot)
    restored = restore(core, snapshot)
    log = core.raft_log
    # The entries after the snapshot were not compared with the leader's.
    index = log.last_index() if restored else min(log.committed, snapshot.metadata.index)
    core.send(Message(MessageType.APPEND_RESPONSE, to=message.from_, index=index))


def restore(core: RaftCore, snapshot: Snapshot) -> bool:
    """Replace the log and the configuration by `snapshot`.

    Returns False, and keeps the log, if it already has the content of the snapshot or if the
    snapshot would remove this node from its configuration. A node that is not a member yet restores
    a snapshot from before its addition. It cannot campaign until it has applied that addition.

    Raises:
        CommittedLogConflict: the snapshot contradicts committed entries of this node.
    """
    metadata = snapshot.metadata
    log = core.raft_log
    log.check_committed(metadata.index, metadata.term)
    if metadata.index < log.committed:
        return False
    if core.role is not Role.FOLLOWER:
        # A leader never receives a snapshot with its current term. As a safeguard, start a new
        # term.
        core.become_follower(core.term + 1, INVALID_ID)
        return False
    conf_state = metadata.conf_state
    if core.id in core.tracker.progress and not _is_member(core.id, conf_state):
        return False
    # Compare with the current log: after a change of the leader, it can have more entries than at
    # the time of the request.
    is_requested = (
        core.pending_request_snapshot != INVALID_INDEX and metadata.index >= log.last_index()
    )
    if not is_requested and log.match_term(metadata.index, metadata.term):
        # The log already has the entries that the snapshot covers. Keep the entries after them, and
        # only update the commit index. (raft-rs restores any snapshot while one is requested, and
        # loses acknowledged entries.)
        log.commit_to(metadata.index)
        return False
    log.restore(snapshot)
    core.restore_conf_state(conf_state, log.last_index())
    if (own := core.tracker.get(core.id)) is not None:
        own.maybe_update(own.next_idx - 1)
    core.pending_request_snapshot = INVALID_INDEX
    return True


def _is_member(node_id: int, conf_state: ConfState) -> bool:
    return node_id in (*conf_state.voters, *conf_state.learners, *conf_state.voters_outgoing)


def bootstrap(core: RaftCore, snapshot: Snapshot) -> None:
    """Initialize an empty node with `snapshot`, which was not sent by a leader.

    Raises:
        ConfChangeRejected: the node already has a log or a configuration, or is not a member of the
            snapshot's configuration.
    """
    check_is_new(core)
    if core.term < snapshot.metadata.term:
        core.become_follower(snapshot.metadata.term, INVALID_ID)
    if not (_is_member(core.id, snapshot.metadata.conf_state) and restore(core, snapshot)):
        raise ConfChangeRejected(
            f"cannot bootstrap node {core.id}: it is not a member of the initial configuration"
        )


def check_is_new(core: RaftCore) -> None:
    """Raise ConfChangeRejected if the node has a log or a configuration."""
    if core.raft_log.last_index() != INVALID_INDEX or core.tracker.progress:
        raise ConfChangeRejected(f"node {core.id} already has a log, so it cannot start a new one")


def handle_snapshot_status(core: RaftCore, message: Message) -> None:
    """Process the result of sending a snapshot: continue after it, or retry.

    In both cases the leader sends nothing until the follower responds: after a success it
    acknowledges the snapshot, and after a failure its next heartbeat response shows that it is
    reachable.
    """
    progress = core.tracker.get(message.from_)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return
    if message.reject:
        progress.snapshot_failure()
    progress.become_probe()
    progress.pause()
