"""ProgressTracker: membership, progress and votes."""

from __future__ import annotations

import pytest

from raftify.core.progress import (
    Configuration,
    MapChangeType,
    Progress,
    ProgressState,
    ProgressTracker,
)
from raftify.core.quorum import JointConfig, MajorityConfig, VoteResult
from raftify.core.types import ConfState

ADD = MapChangeType.ADD
REMOVE = MapChangeType.REMOVE


def configuration(
    voters: set[int], outgoing: frozenset[int] = frozenset(), *, learners: frozenset[int]
) -> Configuration:
    joint = JointConfig(MajorityConfig(frozenset(voters)), MajorityConfig(outgoing))
    return Configuration(joint, learners)


def tracker(
    voters: set[int],
    outgoing: frozenset[int] = frozenset(),
    learners: frozenset[int] = frozenset(),
) -> ProgressTracker:
    tracked = ProgressTracker(max_inflight=4)
    conf = configuration(voters, outgoing, learners=learners)
    tracked.apply_conf(conf, [(node_id, ADD) for node_id in voters | outgoing | learners], 1)
    return tracked


def progress_of(tracked: ProgressTracker, node_id: int) -> Progress:
    progress = tracked.get(node_id)
    assert progress is not None
    return progress


def matched(tracked: ProgressTracker, **indices: int) -> None:
    for name, index in indices.items():
        progress_of(tracked, int(name[1:])).maybe_update(index)


def test_a_new_tracker_is_empty() -> None:
    tracked = ProgressTracker(max_inflight=4)
    assert tracked.conf == Configuration()
    assert tracked.progress == {}
    assert tracked.get(1) is None


def test_apply_conf_adds_and_removes_progress() -> None:
    tracked = tracker({1, 2})
    tracked.apply_conf(configuration({1, 3}, learners=frozenset()), [(3, ADD), (2, REMOVE)], 7)
    assert list(tracked.progress) == [1, 3]
    added = progress_of(tracked, 3)
    assert (added.next_idx, added.matched, added.state) == (7, 0, ProgressState.PROBE)
    assert added.ins.capacity == 4


def test_progress_is_sorted_by_id() -> None:
    tracked = ProgressTracker(max_inflight=4)
    for node_id in (3, 1, 2):
        tracked.apply_conf(configuration({node_id}, learners=frozenset()), [(node_id, ADD)], 1)
    assert list(tracked.progress) == [1, 2, 3]


def test_the_next_index_is_at_least_1() -> None:
    tracked = ProgressTracker(max_inflight=4)
    tracked.apply_conf(configuration({1}, learners=frozenset()), [(1, ADD)], 0)
    assert progress_of(tracked, 1).next_idx == 1


def test_an_added_node_counts_as_active_until_the_next_check() -> None:
    """Otherwise the next quorum check could make the leader step down."""
    tracked = tracker({1})
    tracked.apply_conf(configuration({1, 2}, learners=frozenset()), [(2, ADD)], 1)
    assert tracked.quorum_recently_active(perspective_of=1)
    assert not tracked.quorum_recently_active(perspective_of=1)


def test_a_commit_needs_a_majority_of_the_voters() -> None:
    tracked = tracker({1, 2, 3}, learners=frozenset({4, 5}))
    matched(tracked, n1=9, n4=9, n5=9)
    assert tracked.maximal_committed_index() == (0, False)
    matched(tracked, n3=5)
    assert tracked.maximal_committed_index() == (5, False)


@pytest.mark.parametrize(
    ("tracked", "expected"),
    [
        (tracker({1}), True),
        (tracker({1}, learners=frozenset({2})), True),
        (tracker({1, 2}), False),
        (tracker({1}, frozenset({1})), True),
        (tracker({2}, learners=frozenset({1})), False),
    ],
)
def test_is_sole_voter(tracked: ProgressTracker, *, expected: bool) -> None:
    assert tracked.is_sole_voter(1) is expected


def test_only_votes_of_voters_are_counted() -> None:
    tracked = tracker({1, 2, 3}, learners=frozenset({4}))
    assert tracked.vote_result() is VoteResult.PENDING
    tracked.record_vote(1, granted=True)
    tracked.record_vote(4, granted=True)
    tracked.record_vote(9, granted=True)
    tracked.record_vote(2, granted=False)
    assert tracked.vote_result() is VoteResult.PENDING
    tracked.record_vote(3, granted=True)
    assert tracked.vote_result() is VoteResult.WON


def test_only_the_first_vote_counts() -> None:
    """A repeated response must not change a rejection (section 5.2: at most one vote per term)."""
    tracked = tracker({1, 2})
    tracked.record_vote(2, granted=False)
    tracked.record_vote(2, granted=True)
    assert tracked.votes == {2: False}
    assert tracked.vote_result() is VoteResult.LOST


def test_reset_votes_removes_all_votes() -> None:
    tracked = tracker({1})
    tracked.record_vote(1, granted=True)
    tracked.reset_votes()
    assert tracked.vote_result() is VoteResult.PENDING


def test_a_quorum_needs_voters_of_both_halves() -> None:
    tracked = tracker({1, 2, 3}, frozenset({3, 4, 5}), learners=frozenset({6}))
    assert not tracked.has_quorum({1, 2, 6})
    assert not tracked.has_quorum({1, 2, 3})
    assert tracked.has_quorum({1, 3, 4})


def test_activity_is_reset_by_each_check() -> None:
    tracked = tracker({1, 2, 3})
    tracked.quorum_recently_active(perspective_of=1)
    assert not tracked.quorum_recently_active(perspective_of=1)
    progress_of(tracked, 3).recent_active = True
    assert tracked.quorum_recently_active(perspective_of=1)
    assert not progress_of(tracked, 3).recent_active
    assert progress_of(tracked, 1).recent_active
    assert not tracked.quorum_recently_active(perspective_of=1)


def test_active_learners_do_not_count_for_the_quorum() -> None:
    tracked = tracker({1, 2, 3}, learners=frozenset({4}))
    tracked.quorum_recently_active(perspective_of=1)
    progress_of(tracked, 4).recent_active = True
    assert not tracked.quorum_recently_active(perspective_of=1)
    assert not progress_of(tracked, 4).recent_active


def test_the_conf_state_has_sorted_ids() -> None:
    conf = Configuration(
        JointConfig(MajorityConfig(frozenset({3, 1})), MajorityConfig(frozenset({4, 2}))),
        learners=frozenset({6, 5}),
        learners_next=frozenset({4, 2}),
        auto_leave=True,
    )
    assert conf.is_joint
    assert conf.to_conf_state() == ConfState((1, 3), (5, 6), (2, 4), (2, 4), auto_leave=True)
