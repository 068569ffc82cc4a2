"""Health checks and latencies under faults, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from benchmarks.node import Counter
from raftify.errors import Overloaded
from raftify.node.status.metrics import Readiness
from raftify.testing.simulation import SimulatedCluster, SimulatedNode, simulate
from raftify.transport.interface import Health
from tests.support.inspection import inside

pytestmark = pytest.mark.slow

HEALTHY = Health("", "", "")


async def health(node: SimulatedNode[Any]) -> Health:
    return await node.call(lambda _: inside(node).part(Readiness).check())


async def start(cluster: SimulatedCluster[Counter]) -> tuple[SimulatedNode[Any], ...]:
    """Return the leader, a follower and a learner."""
    await cluster.start(3, learners=1)
    leader = await cluster.leader()
    await cluster.converge()
    others = [node for node in cluster.running() if node is not leader]
    assert {await health(node) for node in cluster.running()} == {HEALTHY}
    return leader, others[0], others[-1]


@pytest.mark.parametrize("role", range(3), ids=["leader", "follower", "learner"])
def test_an_isolated_node_is_alive_but_not_ready(role: int) -> None:
    async def scenario(cluster: SimulatedCluster[Counter]) -> None:
        node = (await start(cluster))[role]
        cluster.network.isolate(node.name)
        await asyncio.sleep(2.1)
        assert [*map(bool, await health(node))] == [False, True, True]
        cluster.heal()
        await asyncio.sleep(6)
        assert await health(node) == HEALTHY

    simulate(scenario, machine=Counter, seed=1)


def test_a_follower_under_load_is_ready_until_its_disk_stalls() -> None:
    async def scenario(cluster: SimulatedCluster[Counter]) -> None:
        leader, follower, _ = await start(cluster)
        follower.disk_latency = 0.3
        for _ in range(120):
            await leader.raft.propose(b"x")
            await asyncio.sleep(0.1)
            assert inside(follower).applied < inside(leader).applied
            assert await health(follower) == HEALTHY
        follower.stall()
        await leader.raft.propose(b"x")
        await asyncio.sleep(5)
        assert [*map(bool, await health(follower))] == [False, False, True]
        follower.unstall()
        await asyncio.sleep(5)
        assert await health(follower) == HEALTHY

    simulate(scenario, machine=Counter, seed=1)


def test_an_overloaded_leader_makes_no_node_unready(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(**_) -> int:
        raise Overloaded("too many requests")

    async def scenario(cluster: SimulatedCluster[Counter]) -> None:
        nodes = await start(cluster)
        monkeypatch.setattr(inside(nodes[0]).api, "read_index", refuse)
        await asyncio.sleep(7)
        assert {await health(node) for node in nodes} == {HEALTHY}

    simulate(scenario, machine=Counter, seed=1)


def test_an_overloaded_leader_does_not_keep_a_node_ready_that_gets_no_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As a follower that waits for a snapshot, it receives only heartbeats."""

    async def refuse(**_) -> int:
        raise Overloaded("too many requests")

    async def scenario(cluster: SimulatedCluster[Counter]) -> None:
        leader, follower, learner = await start(cluster)
        monkeypatch.setattr(inside(leader).api, "read_index", refuse)
        progress = inside(leader).raw.raft.tracker.progress[follower.id]
        progress.become_snapshot(10**6)
        await leader.raft.propose(b"x")
        await asyncio.sleep(7)
        assert inside(follower).applied < inside(leader).applied
        assert [*map(bool, await health(follower))] == [False, False, True]
        assert await health(leader) == await health(learner) == HEALTHY

    simulate(scenario, machine=Counter, seed=1)


def test_latencies_are_measured_by_batch_and_only_after_a_debug_call() -> None:
    async def scenario(cluster: SimulatedCluster[Counter]) -> None:
        await cluster.start(1)
        node = await cluster.leader()
        await cluster.converge()
        node.disk_latency = 0.25

        async def write() -> Any:
            await node.raft.propose_many([b"x"] * 50)
            report = await node.call(lambda _: inside(node).api.inspect(timeout=1))
            return report.latency

        assert not any(sum(each.counts) for each in (await write()).values())
        await asyncio.sleep(2)  # the note of the applied index would delay the next flush
        measured = await write()
        assert [sum(measured[name].counts) for name in ("commit", "disk_sync", "apply")] == [1] * 3
        assert measured["apply"].sum < 0.1 < measured["disk_sync"].sum < 0.5
        assert measured["commit"].sum == pytest.approx(measured["disk_sync"].sum, abs=0.01)
        await asyncio.sleep(11)
        assert await write() == measured

    simulate(scenario, machine=Counter, seed=1)
