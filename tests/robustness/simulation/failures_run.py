"""The fault run in which `apply` raises for some entries, and all members have one release."""

from __future__ import annotations

from functools import partial

from tests.robustness.simulation import rollout_run

run_seed = partial(rollout_run.run_seed, has_rollouts=False)
