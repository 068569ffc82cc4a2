"""Random settings, their rolling change, and runs with lease reads."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

import pytest

from raftify.config import Config
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import RunConfig, draw_node_config, draw_run_config
from raftify.testing.fault_injection.kv_store import KeyValueWorkload, Store
from raftify.testing.history.linearizability import NotLinearizable
from raftify.testing.simulation import SimulatedCluster, simulate
from tests.robustness.simulation.full_run import ALL_FAULTS, lease_safe_faults, run_seed
from tests.robustness.simulation.helpers import context_of
from tests.robustness.simulation.requests import rolling_config_change


def test_rolling_config_change_restarts_all_nodes() -> None:
    async def scenario(cluster: SimulatedCluster[Store]) -> None:
        context = context_of(cluster, 1)
        await cluster.start(3)
        await rolling_config_change(context, Random(1))
        assert context.requests["node restarted with new settings"] == 3
        assert list(context.milestones) == ["all nodes restarted with new settings"]
        assert [node.start_count for node in cluster.running()] == [2, 2, 2]
        await cluster.converge()
        assert len({repr(node.config) for node in cluster.running()}) == 3

    config = draw_node_config(Random(1), draw_run_config(1))
    simulate(scenario, machine=Store, seed=1, config=config)


def test_random_settings_are_valid_and_cover_all_options() -> None:
    configs = [
        draw_node_config(Random(seed), draw_run_config(seed, max_proposal_bytes=2500))
        for seed in range(60)
    ]
    rafts = [config.raft_config for config in configs]
    assert {raft.batch_append for raft in rafts} == {True, False}
    assert len({raft.election_tick for raft in rafts}) == 3
    assert {bool(raft.min_election_tick) for raft in rafts} == {True, False}
    assert {bool(raft.max_election_tick) for raft in rafts} == {True, False}
    assert 2500 in {config.max_proposal_bytes for config in configs}
    for config in configs:
        Config.validate(config)


def lease_safe_config(seed: int) -> RunConfig:
    """Return the configuration of a run whose lease reads must be linearizable."""
    config = draw_run_config(f"lease {seed}", lease_reads=True)
    while not (config.lease_reads and config.lease_safe):
        seed += 100
        config = draw_run_config(f"lease {seed}", lease_reads=True)
    return config


def test_lease_safe_faults() -> None:
    names = {fault.__name__ for group in lease_safe_faults(ALL_FAULTS) for fault in group}
    assert names >= {
        "crash",
        "shutdown",
        "power_failure_of_all_nodes",
        "stalled_disk",
        "transfer_leader",
        "rolling_config_change",
    }
    assert not names & {
        "pause",
        "clock_skew",
        "isolation",
        "partition",
        "campaign",
        "disable_timers",
    }


@pytest.mark.parametrize("seed", [1, 2])
def test_lease_safe_run_passes(seed: int) -> None:
    report = run_seed(lease_safe_config(seed).seed, seconds=10)
    assert report.operations["ok"]
    assert not report.faults["pause"]
    assert not report.faults["clock skew"]


def test_old_value_of_lease_read_is_found() -> None:
    class ReturnsOldValues(Store):
        """Returns the values that were valid before the last write."""

        def execute(self, number: int, operation: Sequence[Any]) -> Any:
            self.old_keys = dict(self.keys)
            return super().execute(number, operation)

        def read(self, operation: Sequence[Any]) -> Any:
            kind, name = operation
            old_keys: dict[str, Any] = getattr(self, "old_keys", {})
            return old_keys.get(name) if kind == "get" else super().read(operation)

    class OldValuesWorkload(KeyValueWorkload):
        def state_machine(self, random: Random) -> Store:
            return ReturnsOldValues()

    def run_all() -> None:
        # In a run of ten seconds, a client may never read immediately after a write.
        for seed in range(8):
            config = lease_safe_config(seed)
            run_seed(
                config.seed,
                workload=OldValuesWorkload(),
                size=3,
                seconds=10,
                membership_changes=False,
            )

    with pytest.raises(
        (CheckFailed, NotLinearizable), match=r"read your writes|monotonic|lineariz"
    ):
        run_all()
