"""What a node knows about the members: their configuration, their votes and their logs.

`ProgressTracker` has the `Configuration`, the votes of an election, and a `Progress` for each
member. A `Progress` is the leader's view of the log of that member, and its `Inflights` are the
appends without a response.

`confchange.py` computes new configurations, and `ProgressTracker.apply_conf` applies them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from typing import Final

from raftify.core.quorum import JointConfig, VoteResult
from raftify.core.types import INVALID_INDEX, ConfState
from raftify.errors import InvariantViolation


class ProgressTracker:
    """The progress of all members, the votes of the current election, and the configuration.

    `progress` has voters and learners, including this node, sorted by id. With `group_commit`, an
    entry is committed only if two commit groups have persisted it, as in raft-rs.
    """

    __slots__ = ("conf", "group_commit", "max_inflight", "progress", "votes")

    def __init__(self, max_inflight: int) -> None:
        self.conf = Configuration()
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}
        self.max_inflight = max_inflight
        self.group_commit = False

    def get(self, node_id: int) -> Progress | None:
        """Return the progress of a node, or None if it is not a member."""
        return self.progress.get(node_id)

    def maximal_committed_index(self) -> tuple[int, bool]:
        """Return the highest index that a quorum has persisted, and whether groups were used.

        The entry can be of an earlier term. Then it must not be committed directly (paper section
        5.4.2).
        """
        return self.conf.voters.committed_index(self.progress, use_group_commit=self.group_commit)

    def reset_votes(self) -> None:
        """Remove all votes, for a new election."""
        self.votes.clear()

    def record_vote(self, node_id: int, *, granted: bool) -> None:
        """Record a vote. Only the first vote of a node counts."""
        self.votes.setdefault(node_id, granted)

    def vote_result(self) -> VoteResult:
        """Return the result of the election so far."""
        return self.conf.voters.vote_result(self.votes.get)

    def has_quorum(self, nodes: Collection[int]) -> bool:
        """Return True if `nodes` contain a quorum, in both halves of a joint configuration."""
        result = self.conf.voters.vote_result(lambda node_id: node_id in nodes)
        return result is VoteResult.WON

    def is_sole_voter(self, node_id: int) -> bool:
        """Return True if `node_id` alone is a quorum, in both halves of a joint configuration.

        raft-rs uses `is_singleton` instead. That is False if the joint configuration has the same
        single voter twice.
        """
        return self.has_quorum((node_id,))

    def quorum_recently_active(self, perspective_of: int) -> bool:
        """Return True if a quorum was active since the last call, and reset the activity flags.

        The leader `perspective_of` always counts as active.
        """
        active: set[int] = set()
        for node_id, progress in self.progress.items():
            if progress.recent_active or node_id == perspective_of:
                active.add(node_id)
            progress.recent_active = node_id == perspective_of
        return self.has_quorum(active)

    def apply_conf(
        self,
        conf: Configuration,
        changes: Iterable[tuple[int, MapChangeType]],
        next_idx: int,
    ) -> None:
        """Apply `conf`. The leader starts to probe added nodes at `next_idx`."""
        self.conf = conf
        for node_id, change in changes:
            if change is MapChangeType.REMOVE:
                self.progress.pop(node_id, None)
                continue
            # The last index of an empty log is 0, but `next_idx` must be greater than `matched`.
            progress = Progress(max(next_idx, 1), self.max_inflight)
            # A new node had no time to respond. It must not make the leader step down.
            progress.recent_active = True
            self.progress[node_id] = progress
        by_id = sorted(self.progress.items())
        self.progress.clear()
        self.progress.update(by_id)


@dataclass(frozen=True, slots=True)
class Configuration:
    """The voters and learners of a cluster.

    `learners_next` are voters of the outgoing half that become learners when the joint
    configuration ends. Until then they are voters (thesis section 4.3). With `auto_leave`, the
    leader ends the joint configuration automatically.

    Invariants: no node is both voter and learner. `learners_next` is a subset of the outgoing
    voters. If the configuration is not joint, `learners_next` is empty and `auto_leave` is False.
    """

    voters: JointConfig = field(default_factory=JointConfig)
    learners: frozenset[int] = frozenset()
    learners_next: frozenset[int] = frozenset()
    auto_leave: bool = False

    @property
    def is_joint(self) -> bool:
        return self.voters.is_joint

    def to_conf_state(self) -> ConfState:
        """Return the configuration in the form that is stored and replicated, with sorted ids."""
        return ConfState(
            voters=tuple(self.voters.incoming),
            learners=tuple(sorted(self.learners)),
            voters_outgoing=tuple(self.voters.outgoing),
            learners_next=tuple(sorted(self.learners_next)),
            auto_leave=self.auto_leave,
        )


class MapChangeType(Enum):
    """Whether a configuration change adds or removes a node's progress."""

    ADD = 1
    REMOVE = 2


#: Nodes to add and remove, in this order.
MapChange = list[tuple[int, MapChangeType]]


class ProgressState(IntEnum):
    """How the leader replicates to a node. The values are those of raft-rs."""

    #: Send one append per heartbeat interval, to find the last matching entry.
    PROBE = 0
    #: Send appends without waiting for responses, up to the limit of `Inflights`.
    REPLICATE = 1
    #: Send nothing until the snapshot is received.
    SNAPSHOT = 2


# Optimized: reading a global is faster than reading an enum member.
_PROBE: Final = ProgressState.PROBE
_REPLICATE: Final = ProgressState.REPLICATE
_SNAPSHOT: Final = ProgressState.SNAPSHOT


class Progress:
    """The replication state of one node, as the leader knows it.

    Attributes:
        matched: highest index up to which the node's log matches the leader's.
        next_idx: index of the next entry to send.
        paused: no append may be sent. Used only in the PROBE state.
        pending_snapshot: index of the snapshot being sent, or 0.
        pending_request_snapshot: minimum index of the snapshot that the node requested, or 0.
        recent_active: the node has sent a message since the last quorum check.
        ins: appends in flight. Empty except in the REPLICATE state.
        commit_group_id: commit group of the node, or 0.
        committed_index: commit index that the node reported.

    Invariants:
    - `matched` never decreases while this node is the leader.
    - `matched < next_idx`. The leader may have compacted the entries up to `matched`, so it would
      have to send a snapshot instead of them.
    """

    __slots__ = (
        "commit_group_id",
        "committed_index",
        "ins",
        "matched",
        "next_idx",
        "paused",
        "pending_request_snapshot",
        "pending_snapshot",
        "recent_active",
        "state",
    )

    def __init__(self, next_idx: int, max_inflight: int) -> None:
        self.matched = 0
        self.next_idx = next_idx
        self.state = _PROBE
        self.paused = False
        self.pending_snapshot = 0
        self.pending_request_snapshot = INVALID_INDEX
        self.recent_active = False
        self.ins = Inflights(max_inflight)
        self.commit_group_id = 0
        self.committed_index = 0

    def reset(self, next_idx: int) -> None:
        """Reset the state for a new leader. Commit group and reported commit index are kept."""
        self.matched = 0
        self.next_idx = next_idx
        self.pending_request_snapshot = INVALID_INDEX
        self.recent_active = False
        self._enter(_PROBE)

    def _enter(self, state: ProgressState) -> None:
        self.paused = False
        self.pending_snapshot = 0
        self.state = state
        self.ins.reset()

    def become_probe(self) -> None:
        """Switch to PROBE, starting after the matching entries or after the received snapshot."""
        # Without a snapshot failure, the node has received the snapshot, even if it has not sent an
        # append response yet. After a failure, `snapshot_failure` has set `pending_snapshot` to 0.
        arrived = 0
        if self.state is _SNAPSHOT:
            arrived = self.pending_snapshot
            # The snapshot was also the requested one. If it was lost, the node requests it again.
            self.pending_request_snapshot = INVALID_INDEX
        self._enter(_PROBE)
        self.next_idx = max(self.matched, arrived) + 1

    def become_replicate(self) -> None:
        """Switch to REPLICATE, starting after the matching entries."""
        self._enter(_REPLICATE)
        self.next_idx = self.matched + 1

    def become_snapshot(self, snapshot_index: int) -> None:
        """Switch to SNAPSHOT until the snapshot at `snapshot_index` is received or has failed."""
        self._enter(_SNAPSHOT)
        self.pending_snapshot = snapshot_index

    def snapshot_failure(self) -> None:
        """Record that the snapshot was not received. The caller then calls `become_probe`."""
        self.pending_snapshot = 0

    def is_snapshot_caught_up(self) -> bool:
        """Return True if the node already has all entries of the snapshot that is being sent."""
        return self.state is _SNAPSHOT and self.matched >= self.pending_snapshot

    def maybe_update(self, index: int) -> bool:
        """Record that the node has all entries up to `index`. Return True if this is new."""
        if self.next_idx <= index:
            self.next_idx = index + 1
        if index <= self.matched:
            return False
        self.matched = index
        self.paused = False
        return True

    def update_committed(self, committed_index: int) -> None:
        """Record the commit index that the node reported."""
        if committed_index > self.committed_index:
            self.committed_index = committed_index

    def maybe_decr_to(self, rejected: int, match_hint: int, request_snapshot: int) -> bool:
        """Process a rejected append. Return False if the rejection is outdated.

        Args:
            rejected: index of the entry before the rejected entries.
            match_hint: highest index at which the node's log can match.
            request_snapshot: minimum index of the requested snapshot, or INVALID_INDEX.
        """
        wants_snapshot = request_snapshot != INVALID_INDEX
        if self.state is _REPLICATE:
            if rejected < self.matched or (rejected == self.matched and not wants_snapshot):
                return False
            if wants_snapshot:
                self._request_snapshot(request_snapshot)
            else:
                self.next_idx = self.matched + 1
            return True

        if wants_snapshot:
            # A snapshot request is never outdated.
            self._request_snapshot(request_snapshot)
        elif rejected != self.next_idx - 1:
            # Only one probe is in flight, so this is the response to an earlier one.
            return False
        else:
            # An earlier probe can have had the same index. raft-rs then goes back before `matched`.
            self.next_idx = max(min(rejected, match_hint + 1), self.matched + 1)
        self.paused = False
        return True

    def _request_snapshot(self, index: int) -> None:
        # Within a term, the log of the node only grows. A lower index is from a late request, and
        # the node would not install a snapshot that covers only this index.
        self.pending_request_snapshot = max(self.pending_request_snapshot, index)

    def is_paused(self) -> bool:
        """Return True if no append may be sent to the node now."""
        state = self.state
        if state is _REPLICATE:
            return self.ins.full()
        return state is _SNAPSHOT or self.paused

    def resume(self) -> None:
        """Allow the next probe."""
        self.paused = False

    def pause(self) -> None:
        """Do not send probes until `resume`."""
        self.paused = True

    def update_state(self, last_index: int) -> None:
        """Record that an append with entries up to `last_index` was sent.

        Raises:
            InvariantViolation: a snapshot is being sent, so no append is allowed.
        """
        state = self.state
        if state is _REPLICATE:
            self.next_idx = last_index + 1
            self.ins.add(last_index)
        elif state is _PROBE:
            self.paused = True
        else:
            raise InvariantViolation(
                f"an append up to index {last_index} was sent while snapshot "
                f"{self.pending_snapshot} is being sent"
            )


class Inflights:
    """The last indexes of the unacknowledged appends to one node, oldest first.

    `capacity` is the maximum number of messages. If it is lowered while messages are in flight, the
    new value takes full effect after all of them are acknowledged, as in raft-rs.
    """

    __slots__ = ("_indices", "_lowered_capacity", "capacity")

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._lowered_capacity: int | None = None
        self._indices: deque[int] = deque()

    def count(self) -> int:
        """Return the number of messages in flight."""
        return len(self._indices)

    def full(self) -> bool:
        """Return True if no more messages may be sent."""
        count = len(self._indices)
        return count >= self.capacity or (
            self._lowered_capacity is not None and count >= self._lowered_capacity
        )

    def add(self, last_index: int) -> None:
        """Add a message whose last entry has the index `last_index`.

        Raises:
            InvariantViolation: the limit is reached. Check `full()` before sending.
        """
        if self.full():
            raise InvariantViolation(
                f"cannot add a message up to index {last_index}: {self.capacity} messages are "
                "already in flight"
            )
        self._indices.append(last_index)

    def free_to(self, index: int) -> None:
        """Remove the messages whose entries end at or before `index`."""
        indices = self._indices
        while indices and indices[0] <= index:
            indices.popleft()
        if not indices:
            self._apply_lowered_capacity()

    def free_first_one(self) -> None:
        """Remove the oldest message, and all others with the same last index."""
        if self._indices:
            self.free_to(self._indices[0])

    def reset(self) -> None:
        """Remove all messages."""
        self._indices.clear()
        self._apply_lowered_capacity()

    def set_cap(self, capacity: int) -> None:
        """Change the maximum number of messages in flight. 0 stops sending."""
        if capacity < self.capacity and self._indices:
            self._lowered_capacity = capacity
            return
        self.capacity = capacity
        self._lowered_capacity = None

    def _apply_lowered_capacity(self) -> None:
        if self._lowered_capacity is not None:
            self.capacity = self._lowered_capacity
            self._lowered_capacity = None
