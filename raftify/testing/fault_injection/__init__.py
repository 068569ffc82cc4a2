"""Randomized fault-injection runs: one seed determines a cluster, its clients and all faults.

Provisional: a minor release can change this module.

    from raftify.testing.fault_injection import run_seed

    report = run_seed(seed=7)

`python -m raftify.testing.fault_injection --seeds 100` executes many seeds.
docs/guide/testing.md describes how to test another state machine. An `Actor` adds a client
or a check.

The files, in the order of reading:

    runner.py     the phases of one run, and its report
    context.py    the state of a run, and the base class of its actors
    actors.py     the supervisor, the clients, and the final checks
    faults.py     the faults of the network, the processes and the disks
    workload.py   the interface to the state machine under test, and the default workload
    program.py    the command line, for many seeds or for one
"""

from __future__ import annotations

from raftify.testing.fault_injection.actors import default_actors
from raftify.testing.fault_injection.context import (
    Actor,
    Fault,
    RunContext,
    sleep_until_end,
)
from raftify.testing.fault_injection.program import main
from raftify.testing.fault_injection.runner import ALL_FAULTS, RunReport, run_seed
from raftify.testing.fault_injection.workload import Workload

__all__ = [
    "ALL_FAULTS",
    "Actor",
    "Fault",
    "RunContext",
    "RunReport",
    "Workload",
    "default_actors",
    "main",
    "run_seed",
    "sleep_until_end",
]
