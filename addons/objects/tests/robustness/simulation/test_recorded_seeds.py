"""The seeds that find the deliberate faults of the add-on pass without a fault."""

from __future__ import annotations

import pytest

from addons.objects.scripts.mutation.run import OBJECTS
from tests.robustness.simulation.kinds import load_run
from tests.robustness.simulation.test_recorded_seeds import each_recorded_seed


@pytest.mark.timeout(120)
@each_recorded_seed(OBJECTS, "objects", "releases")
def test_a_recorded_seed_passes(kind: str, seed: int) -> None:
    load_run(OBJECTS.kinds[kind])(seed)
