"""Helpers for tests of single faults and actors."""

from __future__ import annotations

from random import Random
from typing import Any

from raftify.testing.fault_injection.context import RunContext, draw_run_config
from raftify.testing.fault_injection.workload import KeyValueWorkload
from raftify.testing.history import Recorder
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation.cluster import SimulatedCluster
from tests.robustness.simulation.checkers import RemovalChecker


def context_of(cluster: SimulatedCluster[Any], seed: int) -> RunContext:
    """Return the context of a run on `cluster`, without any fault or actor."""
    recorder = Recorder(lambda: cluster.now)
    context = RunContext(
        config=draw_run_config(seed),
        cluster=cluster,
        workload=KeyValueWorkload(),
        invariants=AllInvariants(),
        recorder=recorder,
        stale_reads=recorder,
        random=Random(seed),
    )
    cluster.observers.append(RemovalChecker(context.is_lost))
    return context
