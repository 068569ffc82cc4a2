"""A run of each focus."""

from __future__ import annotations

import pytest

from tests.robustness.simulation.focused.run import FOCUSES, run_seed

pytestmark = pytest.mark.slow


NAMES = [focus.fault.__name__ for focus in FOCUSES]


@pytest.mark.parametrize("name", NAMES)
def test_the_run_passes_and_completes_its_fault(name: str) -> None:
    """Each run must pass. It may end before its fault is complete, for example in an election."""
    seeds = range(NAMES.index(name), 3 * len(NAMES), len(NAMES))
    assert any(run_seed(seed).faults[name.replace("_", " ")] for seed in seeds)
