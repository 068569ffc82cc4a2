"""The kinds of fault runs, as in `make sim KIND=...`."""

from __future__ import annotations

from importlib import import_module

from raftify.testing.fault_injection.program import RunSeed

#: The module of each kind.
KINDS = {
    "full": "tests.robustness.simulation.full_run",
    "network": "tests.robustness.simulation.network_run",
    "focused": "tests.robustness.simulation.focused.run",
    "core": "tests.robustness.simulation.core.core_run",
    "start": "tests.node.start.lifecycle_run",
    "rollout": "tests.robustness.simulation.rollout_run",
    "failures": "tests.robustness.simulation.failures_run",
    "calls": "tests.robustness.simulation.calls.run",
    "overload": "tests.robustness.simulation.overload.run",
    "time": "tests.robustness.simulation.time_run",
}


def load_run(kind: str) -> RunSeed:
    """Return the function that runs one seed of a kind."""
    run_seed: RunSeed = import_module(KINDS[kind]).run_seed
    return run_seed
