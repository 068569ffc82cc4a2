"""The full fault run, in which each seed uses a program's own network."""

from functools import partial

from tests.robustness.simulation import full_run

run_seed = partial(full_run.run_seed, own_network=True)
