"""ProgressTracker, which has the current membership, the progress of all members and the votes.

`confchange.py` computes new configurations, and `ProgressTracker.apply_conf` applies them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum

from raftify.core.progress import Progress
from raftify.core.quorum import JointConfig, VoteResult
from raftify.core.types import ConfState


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

    def clear(self) -> None:
        """Remove configuration, progress and votes."""
        self.conf = Configuration()
        self.progress.clear()
        self.votes.clear()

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
            if node_id == perspective_of:
                progress.recent_active = True
                active.add(node_id)
            elif progress.recent_active:
                progress.recent_active = False
                active.add(node_id)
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
