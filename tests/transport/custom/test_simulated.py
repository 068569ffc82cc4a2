"""Failover and repeatability of a custom transport, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftify.testing.fault_injection.context import draw_run_config
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify.testing.simulation import transport as custom_transport
from tests.robustness.simulation import network_run
from tests.support.machines import Tally
from tests.support.simulation import stop_all

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(5))
def test_a_killed_leader_of_an_idle_cluster_is_replaced_before_the_election_timeout(
    seed: int,
) -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3, first_leader=1)
        await asyncio.sleep(2 + cluster.random.random())
        cluster.nodes[1].crash(power_lost=False)
        killed = cluster.now
        await cluster.until(lambda: any(node.leads for node in cluster.running()))
        assert cluster.now - killed < cluster.config.election_timeout / 3
        await stop_all(cluster)

    simulate(scenario, machine=Tally, seed=seed, observers=[AllInvariants()], custom_transport=True)


@pytest.mark.parametrize("outcome", [b"429 Too Many Requests", b"", ConnectionResetError()])
def test_a_busy_server_of_the_leader_causes_no_election(
    outcome: bytes | Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    busy: set[str] = set()
    deliver = custom_transport._send

    async def send(network: Any, source: Any, address: str, request: bytes) -> bytes:
        if address not in busy:
            return await deliver(network, source, address, request)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3, first_leader=1)
        await asyncio.sleep(2)
        leader = cluster.nodes[1]
        term = leader.raft.metrics().term
        busy.add(leader.raft.get_peers()[1].address)
        await asyncio.sleep(cluster.config.election_timeout / 4)
        busy.clear()
        await asyncio.sleep(2 * cluster.config.election_timeout)
        assert (leader.leads, leader.raft.metrics().term) == (True, term)
        await stop_all(cluster)

    monkeypatch.setattr(custom_transport, "_send", send)
    simulate(scenario, machine=Tally, observers=[AllInvariants()], custom_transport=True)


def test_one_seed_in_ten_has_a_custom_transport() -> None:
    assert 70 < sum(draw_run_config(seed).custom_transport for seed in range(1000)) < 130


@pytest.mark.timeout(240)  # two whole fault runs, like two of the recorded seeds
def test_a_run_with_snapshots_is_repeatable() -> None:
    first, second = (network_run.run_seed(0, seconds=15) for _ in range(2))
    assert first.digest == second.digest
