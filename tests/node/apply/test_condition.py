"""StateCondition: the answers in each situation, and the forbidden transitions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftify.errors import (
    InvariantViolation,
    NodeStopped,
    ProposalDropped,
    StateDiverged,
    StorageFull,
)
from raftify.extended_machine import PersistentStateMachine
from raftify.node.apply.condition import StateCondition, StateVerdict
from tests.support.machines import persistent_machine

ERROR = StateDiverged("another digest", index=7)
#: The transitions that need arguments, and the damage that a state machine reports itself.
STEPS: dict[str, Callable[[StateCondition, PersistentStateMachine], None]] = {
    "differ_from_majority": lambda condition, _: condition.differ_from_majority(ERROR),
    "begin_wait_for_space": lambda condition, _: condition.begin_wait_for_space(StorageFull("x")),
    "damage": lambda _, machine: setattr(machine, "damage", "a bad record"),
}
ALL = "read snapshot save_snapshot checkpoint lead"
RESTORE = "begin_restore end_restore"
INSTALL = f"{RESTORE} replace_by_leader_snapshot"


def after(steps: str, *, is_persistent: bool = False) -> StateCondition:
    """Return a new condition after the transitions that are named in `steps`."""
    machine = persistent_machine()
    condition = StateCondition(machine if is_persistent else None)
    for name in steps.split():
        if name in STEPS:
            STEPS[name](condition, machine)
        else:
            getattr(condition, name)()
    return condition


def allowed(condition: StateCondition) -> str:
    return " ".join(name for name in ALL.split() if getattr(condition, f"may_{name}"))


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("", ALL),
        ("begin_check", ""),
        ("begin_check begin_check pass_check", ALL),
        ("begin_check differ_from_majority", ""),
        ("differ_from_leader", ""),
        ("differ_from_leader begin_apply end_apply differ_from_leader", ""),
        ("differ_from_leader trust_as_leader", ALL),
        ("differ_from_leader differ_from_majority", ""),
        ("differ_from_majority begin_restore", ""),
        (f"differ_from_leader {RESTORE} end_rebuild", ""),
        (f"differ_from_leader {INSTALL} begin_snapshot", ALL),
        (f"differ_from_majority {INSTALL}", "read snapshot checkpoint lead"),
        (f"differ_from_majority {INSTALL} begin_snapshot", ALL),
        (f"begin_snapshot {RESTORE}", ALL),
        ("begin_apply", "read snapshot save_snapshot lead"),
        ("begin_apply end_apply close", ALL),
    ],
)
@pytest.mark.parametrize("is_persistent", [False, True])
def test_answers(steps: str, expected: str, is_persistent: bool) -> None:
    assert allowed(after(steps, is_persistent=is_persistent)) == expected


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("damage", ""),
        (f"damage {RESTORE} begin_apply end_apply", ""),
        (f"damage {RESTORE} end_rebuild", "read snapshot checkpoint lead"),
        ("begin_apply begin_wait_for_space", "read snapshot save_snapshot"),
        ("begin_apply begin_wait_for_space end_wait_for_space end_apply", ALL),
    ],
)
def test_answers_about_the_files_of_a_persistent_state(steps: str, expected: str) -> None:
    assert allowed(after(steps, is_persistent=True)) == expected


@pytest.mark.parametrize(
    "steps",
    [
        "pass_check",
        "trust_as_leader",
        "begin_check differ_from_leader",
        "differ_from_leader pass_check",
        "differ_from_majority begin_check",
        "differ_from_majority pass_check",
        "differ_from_majority trust_as_leader",
        "differ_from_majority differ_from_leader",
    ],
)
def test_forbidden_transitions(steps: str) -> None:
    with pytest.raises(InvariantViolation, match="cannot change"):
        after(steps)


def test_a_difference_from_the_majority_keeps_its_error_until_the_repair() -> None:
    condition = after("differ_from_majority", is_persistent=True)
    assert condition.verdict is StateVerdict.DIFFERS_FROM_MAJORITY
    assert (condition.divergence, condition.damage) == (ERROR, "another digest")
    repaired = after(f"differ_from_majority {INSTALL}", is_persistent=True)
    assert (repaired.verdict, repaired.divergence, repaired.damage) == (
        StateVerdict.TRUSTED,
        None,
        "",
    )


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        ("begin_apply", NodeStopped),
        ("begin_restore", NodeStopped),
        ("damage", ProposalDropped),
    ],
)
def test_a_state_that_is_not_intact_cannot_be_called(steps: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        after(steps, is_persistent=True).check_intact()


async def test_a_query_waits_for_the_verdict() -> None:
    condition = after("begin_check")
    condition.check_intact()  # the check itself must be able to compute a digest
    waiting = asyncio.create_task(condition.wait_for_verdict())
    await asyncio.sleep(0)
    assert not waiting.done()
    condition.pass_check()
    await waiting


@pytest.mark.parametrize(
    "steps",
    ["begin_check close", "begin_check close begin_apply end_apply", "close differ_from_majority"],
)
async def test_no_query_waits_for_a_verdict_after_the_stop(steps: str) -> None:
    with pytest.raises(NodeStopped):
        await after(steps).wait_for_verdict()
