"""StateCondition: the answers in each situation, and the forbidden transitions."""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import InvariantViolation, NodeStopped, StateDiverged
from raftify.node.apply.condition import StateCondition, StateVerdict

ERROR = StateDiverged("another digest", index=7)
#: The transitions that need arguments.
ARGUMENTS = {"differ_from_majority": (ERROR,), "begin_pause": (8, ValueError())}
ALL = "is_trusted may_save_snapshot may_lead"
RESTORE = "begin_restore end_restore"
INSTALL = f"{RESTORE} replace_by_leader_snapshot"


def after(steps: str) -> StateCondition:
    """Return a new condition after the transitions that are named in `steps`."""
    condition = StateCondition()
    for name in steps.split():
        getattr(condition, name)(*ARGUMENTS.get(name, ()))
    return condition


def allowed(condition: StateCondition) -> str:
    return " ".join(name for name in ALL.split() if getattr(condition, name))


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
        (f"differ_from_leader {RESTORE}", ""),
        (f"differ_from_leader {INSTALL} begin_snapshot", ALL),
        (f"differ_from_majority {INSTALL}", "is_trusted may_lead"),
        (f"differ_from_majority {INSTALL} begin_snapshot", ALL),
        (f"begin_snapshot {RESTORE}", ALL),
        ("begin_pause", "is_trusted may_save_snapshot"),
        (f"begin_pause {RESTORE}", ALL),
        ("begin_apply end_apply close", ALL),
    ],
)
def test_answers(steps: str, expected: str) -> None:
    assert allowed(after(steps)) == expected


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
    condition = after("differ_from_majority")
    assert condition.verdict is StateVerdict.DIFFERS_FROM_MAJORITY
    assert condition.divergence is ERROR
    repaired = after(f"differ_from_majority {INSTALL}")
    assert (repaired.verdict, repaired.divergence) == (StateVerdict.TRUSTED, None)


@pytest.mark.parametrize("steps", ["begin_apply", "begin_restore"])
def test_a_state_that_is_not_intact_cannot_be_called(steps: str) -> None:
    with pytest.raises(NodeStopped):
        after(steps).check_intact()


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
