"""Log replication at the leader: appends, snapshots, responses and the commit index."""

from __future__ import annotations

from raftify.core.progress import Progress, ProgressState
from raftify.core.raft_core import RaftCore
from raftify.core.read_index import release_pending_reads
from raftify.core.types import INVALID_INDEX, Entry, Message, MessageType, Role, fits, limit_size
from raftify.errors import (
    Compacted,
    InvariantViolation,
    LogTemporarilyUnavailable,
    MalformedMessage,
    SnapshotTemporarilyUnavailable,
    Unavailable,
)


def bcast_append(core: RaftCore) -> None:
    """Send an append to every other node that may receive one now. It can be empty, to send the
    commit index."""
    for node_id, progress in core.tracker.progress.items():
        if node_id != core.id:
            maybe_send_append(core, node_id, progress, allow_empty=True)


def send_append(core: RaftCore, to: int) -> None:
    """Send one append to `to`. It can be empty, to send the commit index."""
    maybe_send_append(core, to, core.tracker.progress[to], allow_empty=True)


def send_append_aggressively(core: RaftCore, to: int) -> None:
    """Send appends to `to` until it has all entries or the inflight limit is reached."""
    progress = core.tracker.progress[to]
    if progress.next_idx > core.raft_log.last_index() and not progress.pending_request_snapshot:
        return  # the usual case after a response, which needs no read of the storage
    while maybe_send_append(core, to, progress, allow_empty=False):
        pass


def maybe_send_append(core: RaftCore, to: int, progress: Progress, *, allow_empty: bool) -> bool:
    """Send the next append to `to`, or a snapshot if the entries are compacted.

    Returns True if a message was queued. With `allow_empty=False`, sends no empty append,
    and a snapshot only if the node requested it.
    """
    if progress.is_paused():
        return False
    if progress.pending_request_snapshot != INVALID_INDEX:
        return _send_snapshot(core, to, progress)
    log = core.raft_log
    try:
        # Read the term first. The storage can compact the log at the same time, and then the second
        # read raises Compacted. In the opposite order, the term could be 0 although the entries
        # were read.
        term = log.term(progress.next_idx - 1)
        entries = log.entries(progress.next_idx, core.max_msg_size)
        if not entries and not allow_empty:
            return False
    except LogTemporarilyUnavailable:
        core.fetching[to] = core.fetching.get(to, False) or not allow_empty
        return False
    except (Compacted, Unavailable):
        return allow_empty and _send_snapshot(core, to, progress)
    if core.batch_append and _try_batching(core, to, progress, entries):
        return True
    message = Message(
        MessageType.APPEND,
        to=to,
        index=progress.next_idx - 1,
        log_term=term,
        entries=entries,
        commit=log.committed,
    )
    if entries:
        progress.update_state(entries[-1].end - 1)
    core.send(message)
    return True


def _try_batching(core: RaftCore, to: int, progress: Progress, entries: list[Entry]) -> bool:
    """Add `entries` to an append message to `to` that is still queued.

    Returns False if there is none, or if the entries do not directly follow or exceed the message
    size. raft-rs does not limit the size.
    """
    for message in core.msgs:
        if message.msg_type is not MessageType.APPEND or message.to != to:
            continue
        if entries:
            # An empty append ends at its `index`. raft-rs adds any entries to it. After a rejection
            # moved the probe back, the follower would then acknowledge wrong indices.
            end = message.entries[-1].end - 1 if message.entries else message.index
            joined = message.entries + entries
            if end + 1 != entries[0].index or not _fits_in_message(core, joined):
                return False
            message.entries = joined
            progress.update_state(entries[-1].end - 1)
        message.commit = core.raft_log.committed
        return True
    return False


def _fits_in_message(core: RaftCore, entries: list[Entry]) -> bool:
    limit, unstable = core.max_msg_size, core.raft_log.unstable
    if entries[0].index >= unstable.offset and fits(unstable.entries_size, len(entries), limit):
        return True
    return len(limit_size(entries, limit)) == len(entries)


def _send_snapshot(core: RaftCore, to: int, progress: Progress) -> bool:
    if not progress.recent_active:
        # Do not create snapshots for an unreachable node.
        return False
    try:
        snapshot = core.raft_log.snapshot(progress.pending_request_snapshot, to)
    except SnapshotTemporarilyUnavailable:
        return False
    if snapshot.is_empty():
        raise InvariantViolation("storage returned an empty snapshot")
    core.send(Message(MessageType.SNAPSHOT, to=to, snapshot=snapshot))
    progress.become_snapshot(snapshot.metadata.index)
    return True


def maybe_commit(core: RaftCore) -> bool:
    """Commit entries that a quorum has persisted (paper sections 5.3 and 5.4.2).

    Returns True if the commit index increased. The caller then sends it to the followers.
    """
    index = core.tracker.maximal_committed_index()[0]
    log = core.raft_log
    if index <= log.committed or not log.maybe_commit(index, core.term):
        return False
    own = core.tracker.get(core.id)
    if own is not None:
        own.update_committed(log.committed)
    release_pending_reads(core)
    return True


def on_persist_entries(core: RaftCore, index: int, term: int) -> None:
    """Record that the own log is persisted up to (`index`, `term`), and count it for the quorum."""
    if not core.raft_log.maybe_persist(index, term) or core.role is not Role.LEADER:
        return
    own = core.tracker.get(core.id)
    if (
        own is not None
        and own.maybe_update(index)
        and maybe_commit(core)
        and core.should_bcast_commit()
    ):
        bcast_append(core)


def on_entries_fetched(core: RaftCore) -> None:
    """Continue to replicate to followers whose entries the storage was loading."""
    fetching = core.fetching
    core.fetching = {}
    if core.role is not Role.LEADER:
        return
    for node_id, aggressively in fetching.items():
        if core.tracker.get(node_id) is None:
            continue
        if aggressively:
            send_append_aggressively(core, node_id)
        else:
            send_append(core, node_id)


def handle_append_response(core: RaftCore, message: Message) -> None:
    """Update the follower's progress, advance the commit index, and send further entries.

    Raises:
        MalformedMessage: the follower acknowledges an entry that the leader does not have, or
            requests a snapshot for one. Accepting it would count as an acknowledgement of future
            entries.
    """
    progress = core.tracker.get(message.from_)
    if progress is None:
        return
    if not message.reject and message.index > core.raft_log.last_index():
        raise MalformedMessage(
            f"node {message.from_} acknowledged entry {message.index}, but the leader's log ends "
            f"at {core.raft_log.last_index()}"
        )
    if message.request_snapshot != INVALID_INDEX and (
        max(message.request_snapshot, message.reject_hint) > core.raft_log.last_index()
    ):
        raise MalformedMessage(
            f"node {message.from_} requested a snapshot at index {message.request_snapshot} for "
            f"its log up to {message.reject_hint}, but the leader's log ends at "
            f"{core.raft_log.last_index()}"
        )
    progress.recent_active = True
    update_committed(core, progress, message.commit)
    if message.reject:
        _on_rejected(core, message, progress)
        return
    was_paused = progress.is_paused()
    if not progress.maybe_update(message.index):
        return
    _on_accepted(progress, message.index)
    if maybe_commit(core):
        if core.should_bcast_commit():
            bcast_append(core)
    elif was_paused:
        send_append(core, message.from_)
    # The response may have freed several inflight slots.
    send_append_aggressively(core, message.from_)
    if is_ready_transferee(core, message.from_, progress):
        send_timeout_now(core, message.from_)


def update_committed(core: RaftCore, progress: Progress, committed: int) -> None:
    """Record the follower's commit index, and do not send entries before it.

    Its committed entries match the leader's log. If they do not, because a disk was restored from
    an old copy, the next append contradicts the last of them, and the follower stops. If the leader
    looked for an earlier matching entry, it could send a snapshot that replaces them.
    """
    progress.update_committed(committed)
    if committed >= progress.next_idx:
        progress.next_idx = min(committed, core.raft_log.last_index()) + 1


def _on_accepted(progress: Progress, index: int) -> None:
    if progress.state is ProgressState.REPLICATE:
        progress.ins.free_to(index)
    elif progress.state is ProgressState.PROBE:
        progress.become_replicate()
    elif progress.is_snapshot_caught_up():
        progress.become_probe()


def _on_rejected(core: RaftCore, message: Message, progress: Progress) -> None:
    """Move the probe back to the last index at which the logs can match, and send an append."""
    next_probe_index = message.reject_hint
    if message.log_term > 0:
        # Skip entries whose term is higher than the follower's term at the hint. They cannot match.
        next_probe_index, _ = core.raft_log.find_conflict_by_term(
            message.reject_hint, message.log_term
        )
        next_probe_index = max(next_probe_index, message.commit)  # see `update_committed`
    accepted = progress.maybe_decr_to(message.index, next_probe_index, message.request_snapshot)
    if accepted and progress.state is ProgressState.REPLICATE:
        progress.become_probe()
    # A follower that requests a snapshot has a log that matches the leader's up to `reject_hint`,
    # and accepts no appends until it has the snapshot. Its log must count for the quorum, or the
    # entries that the snapshot must cover might never be committed. raft-rs does not count it.
    matches_leader = (
        message.request_snapshot != INVALID_INDEX
        and message.log_term == core.term
        and progress.state is not ProgressState.SNAPSHOT
    )
    if (
        matches_leader
        and progress.maybe_update(message.reject_hint)
        and maybe_commit(core)
        and core.should_bcast_commit()
    ):
        bcast_append(core)
    elif accepted:
        send_append(core, message.from_)


def is_ready_transferee(core: RaftCore, node_id: int, progress: Progress) -> bool:
    """Return True if a follower is the target of the running transfer, and has all entries."""
    return node_id == core.lead_transferee and progress.matched == core.raft_log.last_index()


def send_timeout_now(core: RaftCore, to: int) -> None:
    """Request that `to` starts an election immediately, to complete a leader transfer."""
    core.read_only.end_lease()
    core.send(Message(MessageType.TIMEOUT_NOW, to=to))
