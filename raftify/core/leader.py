"""The work of a leader: proposals, membership changes, check-quorum and leader transfers.

Each role applies a committed membership change, but only a leader has further steps after it.
"""

from __future__ import annotations

from dataclasses import replace
from operator import attrgetter
from typing import Final

from raftify.core.confchange import Changer
from raftify.core.confchange_codec import (
    decode_conf_change,
    decode_conf_change_v2,
    enter_joint,
    into_v2,
    leave_joint,
)
from raftify.core.config import ReadOnlyOption
from raftify.core.election import hup
from raftify.core.progress import Progress, ProgressState
from raftify.core.raft_core import RaftCore
from raftify.core.read_index import recheck_acks_after_conf_change, record_read_ack
from raftify.core.replication import (
    bcast_append,
    is_ready_transferee,
    maybe_commit,
    maybe_send_append,
    send_append,
    send_timeout_now,
    update_committed,
)
from raftify.core.types import (
    INVALID_ID,
    INVALID_INDEX,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    Role,
)
from raftify.errors import (
    ConfChangeRejected,
    InvariantViolation,
    LeaderTransferring,
    MalformedMessage,
    Overloaded,
    PendingConfChange,
    ProposalDropped,
)

_ENTRY_TYPE: Final = attrgetter("entry_type")


def handle_propose(core: RaftCore, message: Message) -> None:
    """Append entries that another node forwarded.

    Copies the entries: the message belongs to the caller, and can be delivered twice.

    Raises:
        ProposalDropped: see `propose_entries`.
    """
    entries = [
        Entry(entry.entry_type, data=entry.data, context=entry.context, more=entry.more)
        for entry in message.entries
    ]
    propose_entries(core, entries)


def propose_entries(core: RaftCore, entries: list[Entry]) -> int:
    """Append all `entries`, or none. Return the index of the first one.

    Takes ownership of the entries. As in raft-rs, a membership change that cannot be accepted now
    is replaced by an empty entry.

    Raises:
        ProposalDropped: a leader transfer is in progress, or the limit of uncommitted data is
            reached.
    """
    if not entries:
        raise InvariantViolation("a proposal needs at least one entry")
    if core.lead_transferee is not None:
        raise LeaderTransferring(f"leadership is being transferred to node {core.lead_transferee}")
    first_index = core.raft_log.last_index() + 1
    pending_conf_index = core.pending_conf_index
    if any(map(_ENTRY_TYPE, entries)):
        _filter_conf_changes(core, entries, first_index)
    if not core.append_entry(entries):
        core.pending_conf_index = pending_conf_index
        raise Overloaded(
            f"{core.uncommitted_size()} bytes of proposals are uncommitted, and "
            "max_uncommitted_size does not allow more; retry later"
        )
    bcast_append(core)
    return first_index


def _filter_conf_changes(core: RaftCore, entries: list[Entry], first_index: int) -> None:
    # Decode all changes first, so that an invalid one leaves the state unchanged.
    changes = [
        (offset, _decode_change(entry))
        for offset, entry in enumerate(entries)
        if entry.entry_type is not EntryType.NORMAL
    ]
    for offset, change in changes:
        try:
            check_conf_change(core, change)
        except ConfChangeRejected:
            entries[offset] = Entry()
        else:
            further = sum(len(entry.more) for entry in entries[:offset])
            core.pending_conf_index = first_index + offset + further


def _decode_change(entry: Entry) -> ConfChangeV2:
    try:
        if entry.entry_type is EntryType.CONF_CHANGE:
            return into_v2(decode_conf_change(entry.data))
        return decode_conf_change_v2(entry.data)
    except MalformedMessage as error:
        raise ProposalDropped(f"cannot decode the membership change: {error}") from error


def check_conf_change(core: RaftCore, change: ConfChangeV2) -> None:
    """Check that `change` may be proposed now.

    Raises:
        PendingConfChange: an earlier change may not be applied yet, or this leader has not
            committed an entry in its term, so that it may not know the latest committed change.
            raft-rs does not check the second condition, so two leaders can make changes whose
            quorums do not overlap.
        ConfChangeRejected: the configuration is joint and `change` does not leave it, or `change`
            leaves a joint configuration and there is none.
    """
    if core.has_pending_conf():
        raise PendingConfChange(
            f"a membership change may be pending at index {core.pending_conf_index} (applied index "
            f"{core.raft_log.applied}); retry after it is applied"
        )
    if not core.commit_to_current_term():
        raise PendingConfChange(
            f"the leader has not committed an entry in its term {core.term} yet; retry later"
        )
    is_joint = core.tracker.conf.is_joint
    leaves_joint = not change.changes
    if is_joint and not leaves_joint:
        raise ConfChangeRejected("must transition out of joint config first")
    if leaves_joint and not is_joint:
        raise ConfChangeRejected("not in joint state; refusing empty conf change")


def apply_conf_change(core: RaftCore, change: ConfChangeV2) -> ConfState:
    """Apply a committed `change`, and return the new configuration (thesis chapter 4).

    Raises:
        ConfChangeRejected: the change is invalid in the current configuration. Nothing is changed.
    """
    changer = Changer(core.tracker)
    auto_leave = enter_joint(change)
    if leave_joint(change):
        conf, changes = changer.leave_joint()
    elif auto_leave is not None:
        conf, changes = changer.enter_joint(change.changes, auto_leave=auto_leave)
    else:
        conf, changes = changer.simple(change.changes)
    core.tracker.apply_conf(conf, changes, core.raft_log.last_index())
    conf_state = conf.to_conf_state()
    core.promotable = core.id in conf.voters
    if core.role is not Role.LEADER:
        return conf_state
    if not core.promotable:
        # This leader was removed or demoted. It stays leader during a joint configuration, in which
        # the outgoing half still contains it, in order to complete the change (cockroach#105578,
        # etcd-io/raft#79). In raft-rs it never steps down, and prevents the election of a new
        # leader.
        core.become_follower(core.term, INVALID_ID)
        return conf_state
    if maybe_commit(core):
        # The new quorum can be smaller, so more entries may be committed.
        bcast_append(core)
    else:
        # Send entries to new members immediately, not with the next heartbeat.
        for node_id, progress in core.tracker.progress.items():
            if node_id != core.id:
                maybe_send_append(core, node_id, progress, allow_empty=False)
    recheck_acks_after_conf_change(core)
    if core.lead_transferee is not None and core.lead_transferee not in conf.voters:
        core.abort_leader_transfer()
    return conf_state


def handle_heartbeat_response(core: RaftCore, message: Message) -> None:
    """Mark the follower as active, send missing entries, and count the response for reads."""
    progress = core.tracker.get(message.from_)
    if progress is None:
        return
    update_committed(core, progress, message.commit)
    progress.recent_active = True
    if not message.hold_appends:
        _resume_appends(core, message, progress)
    if is_ready_transferee(core, message.from_, progress):
        # The first request can be lost, and writes wait until the transfer ends.
        send_timeout_now(core, message.from_)
    if message.context and core.read_only.option is ReadOnlyOption.SAFE:
        record_read_ack(core, message.from_, message.context)


def _resume_appends(core: RaftCore, message: Message, progress: Progress) -> None:
    progress.resume()
    if progress.state is ProgressState.REPLICATE and progress.ins.full():
        # The responses may have been lost. Free one slot, so that another append can be sent.
        progress.ins.free_first_one()
    if (
        progress.matched < core.raft_log.last_index()
        or progress.pending_request_snapshot != INVALID_INDEX
    ):
        send_append(core, message.from_)


def handle_unreachable(core: RaftCore, message: Message) -> None:
    """Probe the follower, because appends after the lost message would be rejected."""
    progress = core.tracker.get(message.from_)
    if progress is not None and progress.state is ProgressState.REPLICATE:
        progress.become_probe()


def handle_check_quorum(core: RaftCore, _message: Message) -> None:
    """Step down without contact to a quorum since the last check (thesis section 6.2)."""
    if not core.tracker.quorum_recently_active(core.id):
        core.become_follower(core.term, INVALID_ID)


# Leader transfer (thesis section 3.10).


def handle_transfer_leader_as_leader(core: RaftCore, message: Message) -> None:
    """Start a leader transfer: bring the transferee up to date, then send it TIMEOUT_NOW.

    Proposals are rejected until the transfer ends or is aborted after one election timeout, which
    restarts here.
    """
    transferee = message.from_
    progress = core.tracker.get(transferee)
    if progress is None or transferee in core.tracker.conf.learners:
        return
    if core.lead_transferee == transferee:
        return
    core.abort_leader_transfer()
    if transferee == core.id:
        return
    core.election_elapsed = 0
    core.lead_transferee = transferee
    if is_ready_transferee(core, transferee, progress):
        send_timeout_now(core, transferee)
    else:
        send_append(core, transferee)


def handle_transfer_leader_as_follower(core: RaftCore, message: Message) -> None:
    """Forward the transfer request to the leader."""
    if core.leader_id != INVALID_ID:
        core.send(replace(message, to=core.leader_id))


def handle_timeout_now(core: RaftCore, _message: Message) -> None:
    """Start an election immediately, as the leader requested."""
    hup(core, transfer_leader=True)
