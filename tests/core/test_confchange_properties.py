"""Property tests of membership changes: results, and overlapping quorums."""

from __future__ import annotations

from itertools import chain, combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftify.core.confchange import Changer, check_invariants, restore
from raftify.core.progress import ProgressTracker
from raftify.core.raw_node import describe_configuration
from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfState
from raftify.errors import ConfChangeRejected

pytestmark = pytest.mark.slow


IDS = range(1, 7)
SINGLES = st.builds(
    ConfChangeSingle, st.sampled_from(ConfChangeType), st.integers(min_value=0, max_value=6)
)
CHANGES = st.lists(SINGLES, max_size=6)
# Node 1 remains a voter, so that no step removes the last one.
CHANGES_OF_OTHERS = st.lists(
    st.builds(
        ConfChangeSingle, st.sampled_from(ConfChangeType), st.integers(min_value=2, max_value=6)
    ),
    max_size=8,
)
STEPS = st.tuples(st.sampled_from(["simple", "enter", "leave"]), CHANGES, st.booleans())
EVERY_SUBSET = [
    set(subset)
    for subset in chain.from_iterable(combinations(IDS, size) for size in range(len(IDS) + 1))
]


def tracker_of(*voters: int) -> ProgressTracker:
    tracker = ProgressTracker(max_inflight=4)
    restore(tracker, 1, ConfState(voters=voters))
    return tracker


def apply_simple_changes(tracker: ProgressTracker, changes: list[ConfChangeSingle]) -> None:
    for change in changes:
        tracker.apply_conf(*Changer(tracker).simple([change]), 1)


def apply_joint_change(tracker: ProgressTracker, changes: list[ConfChangeSingle]) -> None:
    tracker.apply_conf(*Changer(tracker).enter_joint(changes, auto_leave=False), 1)
    tracker.apply_conf(*Changer(tracker).leave_joint(), 1)


@given(CHANGES_OF_OTHERS, CHANGES_OF_OTHERS)
def test_a_joint_change_equals_a_sequence_of_simple_changes(
    before: list[ConfChangeSingle], changes: list[ConfChangeSingle]
) -> None:
    simple, joint = tracker_of(1), tracker_of(1)
    apply_simple_changes(simple, before)
    apply_simple_changes(joint, before)
    apply_simple_changes(simple, changes)
    apply_joint_change(joint, changes)
    assert describe_configuration(joint.conf) == describe_configuration(simple.conf)
    assert joint.progress.keys() == simple.progress.keys()


def take_step(tracker: ProgressTracker, step: tuple[str, list[ConfChangeSingle], bool]) -> None:
    operation, changes, auto_leave = step
    changer = Changer(tracker)
    if operation == "simple":
        result = changer.simple(changes)
    elif operation == "enter":
        result = changer.enter_joint(changes, auto_leave=auto_leave)
    else:
        result = changer.leave_joint()
    tracker.apply_conf(*result, 1)


@given(st.lists(STEPS, max_size=8))
def test_quorums_of_consecutive_configurations_overlap(
    steps: list[tuple[str, list[ConfChangeSingle], bool]],
) -> None:
    """Otherwise a term could have two leaders, or a new leader could lack a committed entry."""
    tracker = tracker_of(1, 2, 3)
    for step in steps:
        conf, progress = tracker.conf, dict(tracker.progress)
        before = [subset for subset in EVERY_SUBSET if tracker.has_quorum(subset)]
        try:
            take_step(tracker, step)
        except ConfChangeRejected:
            assert tracker.conf is conf
            assert tracker.progress == progress
            continue
        check_invariants(tracker.conf, tracker.progress)
        for quorum in before:
            assert not tracker.has_quorum(set(IDS) - quorum), describe_configuration(tracker.conf)


@given(st.lists(STEPS, max_size=6))
def test_every_configuration_can_be_restored(
    steps: list[tuple[str, list[ConfChangeSingle], bool]],
) -> None:
    tracker = tracker_of(1, 2, 3)
    for step in steps:
        try:
            take_step(tracker, step)
        except ConfChangeRejected:
            continue
        restored = ProgressTracker(max_inflight=4)
        restore(restored, 1, tracker.conf.to_conf_state())
        assert restored.conf == tracker.conf
        assert list(restored.progress) == list(tracker.progress)
