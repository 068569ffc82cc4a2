"""The checks of the chaos run with workers and locks find each violation."""

from __future__ import annotations

import pytest

from addons.objects.tests.robustness.chaos.leases.checks import (
    HolderWrite,
    JobRun,
    wrong_jobs,
    wrong_updates,
)
from addons.objects.tests.robustness.chaos.leases.workshop import FAILED, Update
from raftify.testing.history import Outcome


@pytest.mark.parametrize(
    ("second", "outcome", "problem"),
    [
        (Update(2, 9), Outcome.OK, ""),
        (Update(2, 9), Outcome.UNKNOWN, ""),
        (Update(2, 8), Outcome.FAILED, ""),
        (Update(1, 9), Outcome.UNKNOWN, "an update is lost"),
        (Update(2, 5), Outcome.UNKNOWN, "the token has not grown"),
        (Update(2, 8), Outcome.OK, "is not stored"),
        (Update(2, 9), Outcome.FAILED, "is stored"),
    ],
)
def test_wrong_updates_are_found(second: Update, outcome: Outcome, problem: str) -> None:
    found = [*wrong_updates([Update(1, 7), second], [HolderWrite(2, 9, outcome.value, "")])]
    assert [problem in text for text in found] == ([True] if problem else [])


@pytest.mark.parametrize(
    ("outcomes", "second_key", "problem"),
    [
        ({1: [20]}, "a", ""),
        ({1: [FAILED]}, "a", ""),
        ({1: []}, "a", "0 times"),
        ({1: [10, 20]}, "a", "2 times"),
        ({1: [30]}, "a", "the result of no run"),
        ({1: [20]}, "b", "two keys"),
        ({}, "a", "is not stored"),
    ],
)
def test_wrong_jobs_are_found(
    outcomes: dict[int, list[int]], second_key: str, problem: str
) -> None:
    found = [*wrong_jobs(outcomes, [1], [JobRun(1, "a", 10), JobRun(1, second_key, 20)])]
    assert [problem in text for text in found] == ([True] if problem else [])
