"""`member can-stop` for the cluster of a `State` class, with constructed nodes."""

from __future__ import annotations

import pytest

from tests.cli import test_repair as framework
from tests.cli.test_repair import (
    HEALTHY,
    Nodes,
    Run,
    node,
    run,  # noqa: F401 - a fixture
)
from tests.support.reports import event

# ruff: noqa: F811 - the tests use the imported fixture


def with_version(i: int, version: int) -> Nodes:
    """Return a member of a cluster whose data has version 1. Each other version is refused."""
    counts = {"data_version": 1, "release_version": version}
    return node(i, counts=counts, problems=[] if version == 1 else [event("shape", 1)])


REFUSED = with_version(1, 2) | with_version(2, 2) | with_version(3, 2)


@pytest.mark.parametrize(
    ("nodes", "names", "message"),
    [
        (HEALTHY | node(3, problems=[event("shape", 1)]), "b", "c has a problem with its release"),
        (REFUSED, "b", ""),
        (REFUSED | with_version(1, 1), "b", ""),
        (REFUSED | with_version(1, 1), "a", "b has a problem with its release"),
        (with_version(1, 2) | with_version(2, 2), "b", "c does not answer"),
        (HEALTHY | node(3, problems=[event("commands", 1)]), "b", "a problem with its commands"),
        (HEALTHY | node(3, problems=[event("pause of jobs", 1)]), "b", ""),
        (HEALTHY | node(3, problems=[event("novelty", 1)]), "b", "a problem with its novelty"),
    ],
)
def test_can_stop(run: Run, nodes: Nodes, names: str, message: str) -> None:
    framework.test_can_stop(run, nodes, names, message)


def test_can_stop_warns_of_a_voter_with_stuck_threads(run: Run) -> None:
    changed = node(3, problems=[event("thread", 3)])
    framework.test_can_stop_warns_of_a_slow_voter_that_remains(run, changed, "c has stuck threads")
