"""Heartbeats, and linearizable reads with a read index (thesis section 6.4)."""

from __future__ import annotations

from dataclasses import replace

from raftify.core.config import ReadOnlyOption
from raftify.core.raft_core import RaftCore
from raftify.core.types import INVALID_ID, Message, MessageType, ReadState
from raftify.errors import Compacted


def send_heartbeat(core: RaftCore, to: int, context: bytes) -> None:
    """Send a heartbeat to `to`.

    The commit index in it must not exceed the follower's matching index: the follower may have
    entries of a former leader after the matching ones. Its term lets the follower detect that it
    lost entries which it had acknowledged. raft-rs does not send it.
    """
    progress = core.tracker.progress[to]
    commit = min(progress.matched, core.raft_log.committed)
    try:
        commit_term = core.raft_log.term(commit)
    except Compacted:
        commit_term = 0
    core.send(
        Message(
            MessageType.HEARTBEAT, to=to, commit=commit, commit_term=commit_term, context=context
        )
    )


def bcast_heartbeat(core: RaftCore, context: bytes | None = None) -> None:
    """Send heartbeats to all other nodes. The default context is the token of the latest read."""
    if context is None:
        context = core.read_only.last_pending_request_ctx() or b""
    for node_id in core.tracker.progress:
        if node_id != core.id:
            send_heartbeat(core, node_id, context)


def handle_beat(core: RaftCore, _message: Message) -> None:
    """Send heartbeats after the heartbeat timeout."""
    bcast_heartbeat(core)


def handle_read_index_as_leader(core: RaftCore, message: Message) -> None:
    """Answer a read after a quorum has confirmed that this node is still the leader.

    A new leader does not know the commit index before it has committed an entry in its term. Reads
    wait for that, up to `RaftConfig.max_inflight_msgs` of them. raft-rs drops them.
    """
    if core.commit_to_current_term():
        _answer_or_confirm(core, [message])
    elif len(core.read_only.waiting) < core.tracker.max_inflight:
        core.read_only.waiting.append(message)
    else:
        core.drop_read(message)


def release_pending_reads(core: RaftCore) -> None:
    """Process the waiting reads after the first commit in this term."""
    if core.read_only.waiting and core.commit_to_current_term():
        waiting = list(core.read_only.waiting)
        core.read_only.waiting.clear()
        _answer_or_confirm(core, waiting)


def _answer_or_confirm(core: RaftCore, messages: list[Message]) -> None:
    read_only = core.read_only
    index = core.raft_log.committed
    if core.tracker.is_sole_voter(core.id) or read_only.option is ReadOnlyOption.LEASE_BASED:
        for message in messages:
            _answer(core, message, index)
        return
    token = b""
    for message in messages:
        token = read_only.add_request(index, message, core.id, core.term)
    bcast_heartbeat(core, token)


def _answer(core: RaftCore, request: Message, index: int) -> None:
    if request.from_ in (INVALID_ID, core.id):
        core.read_states.append(ReadState(index, request.entries[0].data))
        return
    core.send(
        Message(MessageType.READ_INDEX_RESP, to=request.from_, index=index, entries=request.entries)
    )


def record_read_ack(core: RaftCore, node_id: int, token: bytes) -> None:
    """Record a heartbeat response with `token`, and answer all reads that a quorum confirmed."""
    acks = core.read_only.recv_ack(node_id, token)
    if acks is not None and core.tracker.has_quorum(acks):
        for status in core.read_only.advance(token):
            _answer(core, status.req, status.index)


def recheck_acks_after_conf_change(core: RaftCore) -> None:
    """Answer reads whose heartbeat responses are sufficient in the changed configuration."""
    token = core.read_only.last_pending_request_ctx()
    if token is not None:
        record_read_ack(core, core.id, token)


def forward_read_index(core: RaftCore, message: Message) -> None:
    """Forward a read to the leader, or drop it if no leader is known."""
    if core.leader_id == INVALID_ID:
        core.drop_read(message)
    else:
        core.send(replace(message, to=core.leader_id))


def handle_read_index_response(core: RaftCore, message: Message) -> None:
    """Process the leader's response to a forwarded read.

    The leader responds only after it has committed an entry in its term, so the entry at the read
    index has that term. If the local log has the same entry, it matches the leader's log up to
    there and can be committed.
    """
    core.read_states.append(ReadState(message.index, message.entries[0].data))
    core.raft_log.maybe_commit(message.index, message.term)
