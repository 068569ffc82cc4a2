"""The kinds of problems of replicated objects."""

from __future__ import annotations

import pytest

from raftify.health.problems import _Key
from raftify.wire.problem import ProblemKind
from raftify_objects.problems import ObjectsProblem, describe_end


@pytest.mark.parametrize(
    ("kind", "name", "text"),
    [
        (ObjectsProblem.PAUSED_JOBS, "functions", "no longer reports a pause of functions"),
        (
            ObjectsProblem.FAILING_CODE,
            "charge",
            "`charge`, because it has not failed here recently",
        ),
        (ObjectsProblem.LARGE_FIELD, "orders", "the field `orders`"),
        (ObjectsProblem.DEAD_LETTERS, "", "no longer reports dead letters"),
        (ObjectsProblem.UPGRADE, "", "no longer reports a running upgrade"),
        (
            ObjectsProblem.COMMANDS,
            "child process",
            "the problem with the commands (child process) has ended",
        ),
    ],
)
def test_the_end_of_a_problem_names_its_subject(kind: str, name: str, text: str) -> None:
    assert text in (describe_end(kind, name) or _Key(kind, None, name).describe_end())


def test_no_kind_belongs_to_the_node() -> None:
    """The node would turn such a problem into one of the program."""
    assert {*ObjectsProblem}.isdisjoint(ProblemKind)
