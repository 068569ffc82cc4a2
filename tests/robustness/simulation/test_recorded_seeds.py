"""The seeds that find the deliberate faults of scripts/mutation/faults pass without a fault.

A real bug is often similar to one of these faults. `make mutants` renews the seeds.
"""

from __future__ import annotations

import pytest

from scripts.mutation.table import FRAMEWORK, Distribution
from tests.robustness.simulation.kinds import load_run


def each_recorded_seed(distribution: Distribution, *fast_kinds: str) -> pytest.MarkDecorator:
    """Seed 1 of `fast_kinds` finds half of the faults. All other seeds get the marker `slow`."""
    fast = [(kind, 1) for kind in fast_kinds]
    others = [run for run in distribution.recorded_seeds() if run not in fast]
    slow = [pytest.param(*run, marks=pytest.mark.slow) for run in others]
    return pytest.mark.parametrize(("kind", "seed"), [*fast, *slow])


@pytest.mark.timeout(120)
@each_recorded_seed(FRAMEWORK, "core", "full", "rollout")
def test_a_recorded_seed_passes(kind: str, seed: int) -> None:
    load_run(FRAMEWORK.kinds[kind])(seed)
