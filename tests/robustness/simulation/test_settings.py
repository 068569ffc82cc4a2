"""Random settings, and their rolling change."""

from __future__ import annotations

from random import Random

import pytest

from raftify.settings.config import Config
from raftify.testing.fault_injection.context import draw_node_config, draw_run_config
from raftify.testing.fault_injection.workload import Store
from raftify.testing.simulation import SimulatedCluster, simulate
from tests.robustness.simulation.helpers import context_of
from tests.robustness.simulation.requests import rolling_config_change

pytestmark = pytest.mark.slow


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
