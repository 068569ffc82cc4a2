"""The seeds that find the deliberate faults of scripts/mutation/faults pass without a fault.

A real bug is often similar to one of these faults. `make mutants` renews the seeds.
"""

from __future__ import annotations

import pytest

from scripts.mutation.table import recorded_seeds
from tests.robustness.simulation.kinds import load_run

#: These seeds find the most faults for their time.
FAST = [("core", 1), ("core", 46), *(("focused", seed) for seed in (5, 9, 13, 27, 125))]
SLOW = [pytest.param(*run, marks=pytest.mark.slow) for run in recorded_seeds() if run not in FAST]


@pytest.mark.timeout(480)  # the longest seed needs a minute on an idle machine
@pytest.mark.parametrize(("kind", "seed"), [*FAST, *SLOW])
def test_a_recorded_seed_passes(kind: str, seed: int) -> None:
    load_run(kind)(seed)
