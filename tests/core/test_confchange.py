"""Changer: simple changes (thesis section 4.1) and joint changes (thesis section 4.3)."""

from __future__ import annotations

import copy

import pytest

from raftify.core.confchange import Changer, check_invariants, restore
from raftify.core.progress import Configuration, ProgressTracker
from raftify.core.quorum import JointConfig, MajorityConfig
from raftify.core.raw_node import describe_configuration
from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfState
from raftify.errors import ConfChangeRejected, InvariantViolation

TYPES = {
    "v": ConfChangeType.ADD_NODE,
    "l": ConfChangeType.ADD_LEARNER_NODE,
    "r": ConfChangeType.REMOVE_NODE,
}


def changes(text: str) -> list[ConfChangeSingle]:
    """Parse changes such as `v1 l2 r3`: make 1 a voter and 2 a learner, and remove 3."""
    return [ConfChangeSingle(TYPES[word[0]], int(word[1:])) for word in text.split()]


def tracker_of(conf_state: ConfState) -> ProgressTracker:
    tracker = ProgressTracker(max_inflight=4)
    restore(tracker, 1, conf_state)
    return tracker


def simple(tracker: ProgressTracker, text: str, next_idx: int = 1) -> str:
    tracker.apply_conf(*Changer(tracker).simple(changes(text)), next_idx)
    return describe_configuration(tracker.conf)


def enter_joint(tracker: ProgressTracker, text: str, *, auto_leave: bool = False) -> str:
    tracker.apply_conf(*Changer(tracker).enter_joint(changes(text), auto_leave=auto_leave), 1)
    return describe_configuration(tracker.conf)


def leave_joint(tracker: ProgressTracker) -> str:
    tracker.apply_conf(*Changer(tracker).leave_joint(), 1)
    return describe_configuration(tracker.conf)


@pytest.mark.parametrize(
    ("text", "result", "tracked"),
    [
        ("v3", "voters=(1 2 3) learners=(9)", [1, 2, 3, 9]),
        ("l3", "voters=(1 2) learners=(3 9)", [1, 2, 3, 9]),
        ("r2", "voters=(1) learners=(9)", [1, 9]),
        ("l2", "voters=(1) learners=(2 9)", [1, 2, 9]),
        ("v9", "voters=(1 2 9)", [1, 2, 9]),
        ("r9", "voters=(1 2)", [1, 2]),
        ("l9", "voters=(1 2) learners=(9)", [1, 2, 9]),
        ("v1", "voters=(1 2) learners=(9)", [1, 2, 9]),
        ("r7", "voters=(1 2) learners=(9)", [1, 2, 9]),
        ("l1 v1", "voters=(1 2) learners=(9)", [1, 2, 9]),
        ("v0 l0 r0", "voters=(1 2) learners=(9)", [1, 2, 9]),
        ("l3 l4 r9 v5", "voters=(1 2 5) learners=(3 4)", [1, 2, 3, 4, 5]),
        ("", "voters=(1 2) learners=(9)", [1, 2, 9]),
    ],
)
def test_simple_changes(text: str, result: str, tracked: list[int]) -> None:
    tracker = tracker_of(ConfState(voters=(1, 2), learners=(9,)))
    assert simple(tracker, text) == result
    assert list(tracker.progress) == tracked


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("v3 v4", "more than one voter changed without entering joint config"),
        ("r1 v3", "more than one voter changed without entering joint config"),
        ("l1 v9", "more than one voter changed without entering joint config"),
        ("r1 r2", "removed all voters"),
        ("l1 l2", "removed all voters"),
    ],
)
def test_rejected_simple_changes_have_no_effect(text: str, message: str) -> None:
    tracker = tracker_of(ConfState(voters=(1, 2), learners=(9,)))
    before = tracker.conf, dict(tracker.progress)
    with pytest.raises(ConfChangeRejected) as rejection:
        Changer(tracker).simple(changes(text))
    assert str(rejection.value) == message
    assert (tracker.conf, tracker.progress) == before


def test_the_first_configuration() -> None:
    tracker = ProgressTracker(max_inflight=4)
    assert simple(tracker, "v1 l2", next_idx=0) == "voters=(1) learners=(2)"


def test_a_configuration_without_voters_is_rejected() -> None:
    with pytest.raises(ConfChangeRejected, match="removed all voters"):
        Changer(ProgressTracker(max_inflight=4)).simple(changes("l1"))


def test_promotion_and_demotion_keep_the_progress() -> None:
    """With a new Progress, the leader would send a snapshot or the whole log again."""
    tracker = tracker_of(ConfState(voters=(1, 2)))
    before = tracker.progress[2]
    simple(tracker, "l2")
    simple(tracker, "v2")
    assert tracker.progress[2] is before


def test_removing_and_adding_a_node_resets_its_progress() -> None:
    tracker = tracker_of(ConfState(voters=(1, 2)))
    before = tracker.progress[2]
    simple(tracker, "r2 v2", next_idx=8)
    assert tracker.progress[2] is not before
    assert tracker.progress[2].next_idx == 8


def test_a_joint_change_can_replace_several_voters() -> None:
    tracker = tracker_of(ConfState(voters=(1, 2, 3)))
    assert enter_joint(tracker, "r2 r3 v4 v5 l6") == "voters=(1 4 5)&&(1 2 3) learners=(6)"
    assert list(tracker.progress) == [1, 2, 3, 4, 5, 6]
    assert leave_joint(tracker) == "voters=(1 4 5) learners=(6)"
    assert list(tracker.progress) == [1, 4, 5, 6]


def test_a_demoted_voter_becomes_a_learner_when_the_joint_configuration_ends() -> None:
    tracker = tracker_of(ConfState(voters=(1, 2)))
    before = tracker.progress[2]
    assert enter_joint(tracker, "l2 v3") == "voters=(1 3)&&(1 2) learners_next=(2)"
    assert leave_joint(tracker) == "voters=(1 3) learners=(2)"
    assert tracker.progress[2] is before


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("l2 v2", "voters=(1 2)&&(1 2)"),
        ("l2 r2", "voters=(1)&&(1 2)"),
        ("r2 l2", "voters=(1)&&(1 2) learners_next=(2)"),
        ("l3 l3 r3 r3", "voters=(1 2)&&(1 2)"),
        ("r1 r2 r9 v2 v3", "voters=(2 3)&&(1 2)"),
        ("", "voters=(1 2)&&(1 2)"),
    ],
)
def test_the_last_change_of_a_node_counts(text: str, result: str) -> None:
    assert enter_joint(tracker_of(ConfState(voters=(1, 2))), text) == result


def test_auto_leave_is_reset_when_the_joint_configuration_ends() -> None:
    tracker = tracker_of(ConfState(voters=(1,)))
    assert enter_joint(tracker, "v2", auto_leave=True) == "voters=(1 2)&&(1) autoleave"
    assert leave_joint(tracker) == "voters=(1 2)"


def test_only_a_joint_configuration_can_be_left() -> None:
    tracker = tracker_of(ConfState(voters=(1,)))
    with pytest.raises(ConfChangeRejected) as rejection:
        Changer(tracker).leave_joint()
    assert str(rejection.value) == "can't leave a non-joint config"


@pytest.mark.parametrize(
    ("text", "message"),
    [("", "config is already joint"), ("v9", "config is already joint")],
)
def test_a_joint_configuration_cannot_be_entered_twice(text: str, message: str) -> None:
    tracker = tracker_of(ConfState(voters=(1,)))
    enter_joint(tracker, "v2")
    with pytest.raises(ConfChangeRejected) as rejection:
        Changer(tracker).enter_joint(changes(text), auto_leave=False)
    assert str(rejection.value) == message


def test_simple_changes_are_rejected_in_a_joint_configuration() -> None:
    tracker = tracker_of(ConfState(voters=(1,)))
    enter_joint(tracker, "v2")
    with pytest.raises(ConfChangeRejected) as rejection:
        Changer(tracker).simple(changes("l3"))
    assert str(rejection.value) == "can't apply simple config change in joint config"


@pytest.mark.parametrize("text", ["", "v1"])
def test_the_empty_configuration_cannot_become_joint(text: str) -> None:
    with pytest.raises(ConfChangeRejected) as rejection:
        Changer(ProgressTracker(max_inflight=4)).enter_joint(changes(text), auto_leave=False)
    assert str(rejection.value) == "can't make a zero-voter config joint"


def test_a_joint_change_that_removes_all_voters_changes_nothing() -> None:
    tracker = tracker_of(ConfState(voters=(1, 2)))
    before = tracker.conf, dict(tracker.progress)
    with pytest.raises(ConfChangeRejected, match=r"^removed all voters$"):
        Changer(tracker).enter_joint(changes("r1 r2 l3"), auto_leave=False)
    assert (tracker.conf, tracker.progress) == before


@pytest.mark.parametrize(
    "conf_state",
    [
        ConfState(),
        ConfState(voters=(1,)),
        ConfState(voters=(1, 2, 3), learners=(4, 5)),
        ConfState(voters=(1, 2, 3), voters_outgoing=(1, 2, 3)),
        ConfState(voters=(1, 2), voters_outgoing=(3, 4), auto_leave=True),
        ConfState(
            voters=(1, 2, 3), learners=(5,), voters_outgoing=(1, 2, 4, 6), learners_next=(4,)
        ),
    ],
)
def test_restore_sets_the_configuration(conf_state: ConfState) -> None:
    tracker = ProgressTracker(max_inflight=4)
    restore(tracker, 9, conf_state)
    assert tracker.conf.to_conf_state() == conf_state
    members = {*conf_state.voters, *conf_state.learners, *conf_state.voters_outgoing}
    assert list(tracker.progress) == sorted(members)
    assert all(progress.next_idx == 9 for progress in tracker.progress.values())


def test_restore_accepts_ids_in_any_order() -> None:
    tracker = tracker_of(ConfState(voters=(3, 1, 2), learners=(9, 8)))
    assert tracker.conf.to_conf_state() == ConfState(voters=(1, 2, 3), learners=(8, 9))


def test_restore_replaces_the_previous_configuration() -> None:
    """A follower does this with the membership of a snapshot."""
    tracker = tracker_of(ConfState(voters=(1, 2, 7), voters_outgoing=(1,)))
    tracker.progress[1].maybe_update(5)
    restore(tracker, 9, ConfState(voters=(1, 3)))
    assert describe_configuration(tracker.conf) == "voters=(1 3)"
    assert [(node_id, p.matched) for node_id, p in tracker.progress.items()] == [(1, 0), (3, 0)]


@pytest.mark.parametrize(
    "conf_state",
    [
        pytest.param(ConfState(learners=(1,)), id="learners without voters"),
        pytest.param(ConfState(voters=(1, 2), learners=(2,)), id="voter and learner at once"),
        pytest.param(ConfState(voters=(1,), learners_next=(2,)), id="learners_next but not joint"),
        pytest.param(ConfState(voters=(1,), auto_leave=True), id="auto_leave but not joint"),
        pytest.param(ConfState(voters_outgoing=(1,)), id="joint without incoming voters"),
        pytest.param(
            ConfState(voters=(1,), voters_outgoing=(1, 2), learners=(2,)),
            id="learner and outgoing voter",
        ),
        pytest.param(
            ConfState(voters=(1,), voters_outgoing=(1,), learners_next=(2,)),
            id="learners_next not a voter",
        ),
        pytest.param(ConfState(voters=(0, 1)), id="id 0"),
    ],
)
def test_restore_rejects_invalid_configurations(
    conf_state: ConfState,
) -> None:
    tracker = tracker_of(ConfState(voters=(7,)))
    before = tracker.conf, dict(tracker.progress)
    with pytest.raises(ConfChangeRejected):
        restore(tracker, 1, conf_state)
    assert (tracker.conf, tracker.progress) == before


def joint(incoming: set[int], outgoing: set[int]) -> JointConfig:
    return JointConfig(MajorityConfig(frozenset(incoming)), MajorityConfig(frozenset(outgoing)))


@pytest.mark.parametrize(
    ("conf", "message"),
    [
        (Configuration(joint({1, 8}, set())), "no progress for voter 8"),
        (Configuration(joint({1}, {8})), "no progress for voter 8"),
        (Configuration(joint({1}, set()), frozenset({8, 9})), "no progress for learner 8 9"),
        (
            Configuration(joint({1}, {1}), learners_next=frozenset({8})),
            "no progress for learners_next 8",
        ),
        (
            Configuration(joint({1}, {2}), frozenset({2})),
            "both learner and outgoing voter: 2",
        ),
        (
            Configuration(joint({1, 2}, set()), frozenset({2})),
            "both learner and incoming voter: 2",
        ),
        (
            Configuration(joint({1}, set()), learners_next=frozenset({2})),
            "learners_next, but not outgoing voter: 2",
        ),
        (
            Configuration(joint({1}, set()), auto_leave=True),
            "auto_leave is set, but the configuration is not joint",
        ),
    ],
)
def test_check_invariants_rejects_invalid_configurations(conf: Configuration, message: str) -> None:
    with pytest.raises(InvariantViolation) as violation:
        check_invariants(conf, {1, 2})
    assert str(violation.value) == message


def test_the_empty_configuration_is_valid() -> None:
    check_invariants(Configuration(), set())


def test_a_change_of_an_invalid_configuration_raises() -> None:
    tracker = tracker_of(ConfState(voters=(1, 2)))
    del tracker.progress[2]
    with pytest.raises(InvariantViolation, match="no progress for voter 2"):
        Changer(tracker).simple(changes("v3"))


def test_changer_does_not_modify_the_tracker() -> None:
    tracker = tracker_of(ConfState(voters=(1, 2)))
    before = copy.copy(tracker.progress)
    conf = tracker.conf
    Changer(tracker).simple(changes("v3"))
    Changer(tracker).enter_joint(changes("v3 r1"), auto_leave=True)
    assert tracker.conf is conf
    assert tracker.progress == before
