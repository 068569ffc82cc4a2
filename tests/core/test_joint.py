"""JointConfig: decisions need a majority of both configurations (thesis section 4.3)."""

from __future__ import annotations

import pytest

from raftify.core.quorum import (
    UNBOUNDED_INDEX,
    AckedIndex,
    JointConfig,
    MajorityConfig,
    VoteResult,
)
from tests.core.describe import describe_quorum


def joint(incoming: set[int], outgoing: set[int]) -> JointConfig:
    return JointConfig(MajorityConfig(frozenset(incoming)), MajorityConfig(frozenset(outgoing)))


def acked(**indices: int) -> dict[int, AckedIndex]:
    return {int(name[1:]): AckedIndex(index) for name, index in indices.items()}


def test_an_index_must_be_committed_in_both_halves() -> None:
    config = joint({1, 2, 3}, {3, 4, 5})
    assert config.committed_index(acked(n1=9, n2=9, n3=9)) == (0, False)
    assert config.committed_index(acked(n1=9, n2=9, n3=9, n4=4)) == (4, False)
    assert config.committed_index(acked(n1=3, n2=3, n3=9, n4=9, n5=9)) == (3, False)


def test_an_empty_outgoing_half_has_no_effect() -> None:
    config = joint({1, 2, 3}, set())
    assert config.committed_index(acked(n1=9, n2=8)) == (8, False)
    assert config.vote_result({1: True, 2: True}.get) is VoteResult.WON
    assert config.vote_result({1: False, 2: False}.get) is VoteResult.LOST


def test_two_empty_halves_commit_everything() -> None:
    assert JointConfig().committed_index({}) == (UNBOUNDED_INDEX, True)
    assert JointConfig().vote_result({1: False}.get) is VoteResult.WON


def test_groups_are_used_only_if_both_halves_use_them() -> None:
    groups = {1: AckedIndex(9, 1), 2: AckedIndex(8, 2), 3: AckedIndex(7, 1), 4: AckedIndex(6, 1)}
    assert joint({1, 2}, {1, 2}).committed_index(groups, use_group_commit=True) == (8, True)
    assert joint({1, 2}, {3, 4}).committed_index(groups, use_group_commit=True) == (6, False)
    assert joint({1, 2}, set()).committed_index(groups, use_group_commit=True) == (8, True)


@pytest.mark.parametrize(
    ("votes", "result"),
    [
        ({}, VoteResult.PENDING),
        ({1: True, 2: True}, VoteResult.PENDING),
        ({1: True, 2: True, 4: True, 5: True}, VoteResult.WON),
        ({1: False, 2: False}, VoteResult.LOST),
        ({1: False, 2: False, 4: True, 5: True}, VoteResult.LOST),
        ({1: True, 2: True, 4: False, 5: False}, VoteResult.LOST),
        ({1: False, 2: False, 4: False, 5: False}, VoteResult.LOST),
    ],
)
def test_an_election_needs_both_halves(votes: dict[int, bool], result: VoteResult) -> None:
    assert joint({1, 2, 3}, {4, 5, 6}).vote_result(votes.get) is result


def test_ids_has_the_voters_of_both_halves() -> None:
    config = joint({1, 2}, {2, 3})
    assert config.ids() == {1, 2, 3}
    assert 1 in config
    assert 3 in config
    assert 4 not in config


@pytest.mark.parametrize(
    ("config", "is_joint"),
    [
        (joint(set(), set()), False),
        (joint({1}, set()), False),
        (joint({1, 2}, set()), False),
        (joint({1}, {1}), True),
    ],
)
def test_is_joint(config: JointConfig, *, is_joint: bool) -> None:
    assert config.is_joint is is_joint


def test_describe_shows_the_voters_of_both_halves() -> None:
    assert describe_quorum(joint({1}, {2}), acked(n1=13, n2=100)) == (
        "      idx\n"
        ">      13    (id=1)\n"
        "x>    100    (id=2)\n"
    )  # fmt: skip
