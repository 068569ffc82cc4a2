"""The full fault run, in which each seed uses a custom transport."""

from functools import partial

from tests.robustness.simulation import full_run

run_seed = partial(full_run.run_seed, custom_transport=True)
