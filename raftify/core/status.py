"""Status snapshots of a node, and the text form of its configuration.

The text uses the format of etcd's raft, for example `voters=(1 2)&&(1 3) learners=(4)`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from raftify.core.progress import Progress, ProgressState
from raftify.core.raft_core import RaftCore
from raftify.core.tracker import Configuration
from raftify.core.types import ConfState, HardState, Role, SoftState


@dataclass(frozen=True, slots=True)
class ProgressStatus:
    """A copy of the leader's `Progress` for one node. `inflight` counts appends in flight."""

    matched: int
    next_idx: int
    state: ProgressState
    paused: bool
    pending_snapshot: int
    pending_request_snapshot: int
    recent_active: bool
    inflight: int
    committed_index: int


@dataclass(frozen=True, slots=True)
class Status:
    """An immutable copy of a node's state. `progress` is empty if the node is not the leader."""

    id: int
    hs: HardState
    ss: SoftState
    applied: int
    persisted: int
    first_index: int
    last_index: int
    conf_state: ConfState
    lead_transferee: int | None
    uncommitted_size: int
    election_elapsed: int
    randomized_election_timeout: int
    progress: dict[int, ProgressStatus] = field(default_factory=dict)


def status_of(core: RaftCore) -> Status:
    """Return the current status of `core`."""
    log = core.raft_log
    progress = core.tracker.progress if core.role is Role.LEADER else {}
    return Status(
        id=core.id,
        hs=core.hard_state(),
        ss=core.soft_state(),
        applied=log.applied,
        persisted=log.persisted,
        first_index=log.first_index(),
        last_index=log.last_index(),
        conf_state=core.tracker.conf.to_conf_state(),
        lead_transferee=core.lead_transferee,
        uncommitted_size=core.uncommitted_size() if core.role is Role.LEADER else 0,
        election_elapsed=core.election_elapsed,
        randomized_election_timeout=core.randomized_election_timeout,
        progress={node_id: progress_status(one) for node_id, one in progress.items()},
    )


def progress_status(progress: Progress) -> ProgressStatus:
    """Return a copy of `progress`."""
    return ProgressStatus(
        matched=progress.matched,
        next_idx=progress.next_idx,
        state=progress.state,
        paused=progress.is_paused(),
        pending_snapshot=progress.pending_snapshot,
        pending_request_snapshot=progress.pending_request_snapshot,
        recent_active=progress.recent_active,
        inflight=progress.ins.count(),
        committed_index=progress.committed_index,
    )


def describe_conf_state(conf_state: ConfState) -> str:
    """Return for example `voters=(1 2)&&(1 3) learners=(4) learners_next=(3) autoleave`."""
    text = f"voters={_ids(conf_state.voters)}"
    if conf_state.voters_outgoing:
        text += f"&&{_ids(conf_state.voters_outgoing)}"
    if conf_state.learners:
        text += f" learners={_ids(conf_state.learners)}"
    if conf_state.learners_next:
        text += f" learners_next={_ids(conf_state.learners_next)}"
    if conf_state.auto_leave:
        text += " autoleave"
    return text


def describe_configuration(conf: Configuration) -> str:
    """Return the same text as `describe_conf_state`."""
    return describe_conf_state(conf.to_conf_state())


def _ids(node_ids: Iterable[int]) -> str:
    return f"({' '.join(map(str, sorted(node_ids)))})"
