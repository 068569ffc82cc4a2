"""Quorums: MajorityConfig, and JointConfig for membership changes (thesis section 4.3).

The types are immutable values and do not depend on logs or messages. They follow raft-rs's quorum.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from operator import attrgetter
from typing import Final, Protocol

#: The commit index of an empty configuration. Equivalent to raft-rs's u64::MAX.
UNBOUNDED_INDEX: Final = (1 << 64) - 1


class VoteResult(Enum):
    """The result of an election. The values are those in the golden files."""

    PENDING = "VotePending"
    LOST = "VoteLost"
    WON = "VoteWon"


class Acknowledged(Protocol):
    """The acknowledged index of one voter. `Progress` implements this protocol."""

    @property
    def matched(self) -> int:
        """The highest index that the voter has acknowledged, or 0."""
        ...

    @property
    def commit_group_id(self) -> int:
        """The voter's commit group, or 0."""
        ...


@dataclass(frozen=True, slots=True)
class AckedIndex:
    """A minimal implementation of `Acknowledged`."""

    matched: int = 0
    commit_group_id: int = 0


_NO_ACK: Final = AckedIndex()
_by_index = attrgetter("matched")


@dataclass(frozen=True, slots=True)
class MajorityConfig:
    """A set of voters in which any majority is a quorum. Iteration is in the order of the ids.

    An empty set commits every index and wins every vote. So a joint configuration with one empty
    half behaves like the other half.
    """

    voters: frozenset[int] = frozenset()

    def __len__(self) -> int:
        return len(self.voters)

    def __iter__(self) -> Iterator[int]:
        return iter(sorted(self.voters))

    def __contains__(self, node_id: object) -> bool:
        return node_id in self.voters

    def committed_index(
        self, acked: Mapping[int, Acknowledged], *, use_group_commit: bool = False
    ) -> tuple[int, bool]:
        """Return the highest index that a quorum has acknowledged, and whether groups were used.

        Voters that are not in `acked` have acknowledged nothing. With `use_group_commit`, an index
        is committed only if voters of two commit groups have acknowledged it. The second value is
        True if there are two groups, and for the empty configuration, as in raft-rs.
        """
        if not self.voters:
            return UNBOUNDED_INDEX, True
        if use_group_commit:
            return self._group_committed_index(acked)
        # Optimized, because it runs for every append response.
        indices = []
        for node_id in self.voters:
            progress = acked.get(node_id)
            indices.append(0 if progress is None else progress.matched)
        indices.sort()
        return indices[(len(indices) - 1) // 2], False

    def _group_committed_index(self, acked: Mapping[int, Acknowledged]) -> tuple[int, bool]:
        matched = [acked.get(node_id, _NO_ACK) for node_id in self.voters]
        matched.sort(key=_by_index, reverse=True)
        at_quorum = matched[len(matched) // 2]
        group = at_quorum.commit_group_id
        all_have_groups = True
        for voter in matched:
            if voter.commit_group_id == 0:
                all_have_groups = False
            elif group == 0:
                group = voter.commit_group_id
            elif voter.commit_group_id != group:
                # The first voter of another group: two groups have acknowledged all entries up to
                # here.
                return min(voter.matched, at_quorum.matched), True
        if all_have_groups:
            # All voters are in one group, so the group condition does not apply.
            return at_quorum.matched, False
        # A voter without a group could belong to any. Only entries that all voters have are safe.
        return matched[-1].matched, False

    def vote_result(self, check: Callable[[int], bool | None]) -> VoteResult:
        """Return the result of the election. `check` returns a voter's vote, or None."""
        if not self.voters:
            return VoteResult.WON
        votes = [check(node_id) for node_id in self.voters]
        granted, missing = votes.count(True), votes.count(None)
        quorum = len(self.voters) // 2 + 1
        if granted >= quorum:
            return VoteResult.WON
        return VoteResult.PENDING if granted + missing >= quorum else VoteResult.LOST


@dataclass(frozen=True, slots=True)
class JointConfig:
    """Two majorities that must both agree. `outgoing` is empty if the configuration is not joint.

    `incoming` has the new voters, and `outgoing` the voters before the change.
    """

    incoming: MajorityConfig = field(default_factory=MajorityConfig)
    outgoing: MajorityConfig = field(default_factory=MajorityConfig)

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing.voters)

    def ids(self) -> frozenset[int]:
        """Return the voters of both halves."""
        return self.incoming.voters | self.outgoing.voters

    def __contains__(self, node_id: object) -> bool:
        return node_id in self.incoming.voters or node_id in self.outgoing.voters

    def committed_index(
        self, acked: Mapping[int, Acknowledged], *, use_group_commit: bool = False
    ) -> tuple[int, bool]:
        """Return the highest index that both halves commit, and whether both used commit groups."""
        index, used_groups = self.incoming.committed_index(acked, use_group_commit=use_group_commit)
        if not self.outgoing.voters:
            return index, used_groups
        outgoing_index, outgoing_used_groups = self.outgoing.committed_index(
            acked, use_group_commit=use_group_commit
        )
        return min(index, outgoing_index), used_groups and outgoing_used_groups

    def vote_result(self, check: Callable[[int], bool | None]) -> VoteResult:
        """Return WON if both halves are won, LOST if one is lost, and PENDING otherwise."""
        incoming = self.incoming.vote_result(check)
        outgoing = self.outgoing.vote_result(check)
        if incoming is outgoing:
            return incoming
        if VoteResult.LOST in (incoming, outgoing):
            return VoteResult.LOST
        return VoteResult.PENDING
