"""One run of each focus."""

from __future__ import annotations

import pytest

from tests.robustness.simulation.focused.run import FOCUSES, run_seed

pytestmark = [pytest.mark.randomized, pytest.mark.long]
NAMES = [focus.fault.__name__ for focus in FOCUSES]


@pytest.mark.parametrize("name", NAMES)
def test_the_run_passes_and_completes_its_fault(name: str) -> None:
    assert run_seed(NAMES.index(name)).faults[name.replace("_", " ")]
