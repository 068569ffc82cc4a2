"""The metrics show what callers see, and what the members measure."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from raftify import Raft, create_client
from raftify.errors import RaftifyError, RejectEntry
from raftify.monitoring.prometheus import _samples
from raftify.testing.simulation import LinkConditions, SimulatedCluster
from raftify.testing.simulation.instrumentation import InstrumentedNode
from raftify.transport.interface import Health
from raftify.wire.report import Problem
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import PlainTally
from tests.support.simulation import FEW_HEARTBEATS, simulated


def value(raft: Raft[Any], name: str, **wanted: str) -> float:
    """Return the sum of the series that have these labels."""
    samples = _samples(Health("", "", ""), raft.admin.inspect())
    found = [v for n, end, labels, v in samples if n + end == name and labels == labels | wanted]
    assert found, name
    return sum(found)


class Machine(PlainTally):
    def apply(self, data: bytes) -> bytes:  # type: ignore[override]  # a plain function
        if data == b"bad":
            raise RejectEntry("bad")
        return super().apply(data)

    def query(self, data: bytes) -> bytes:
        return data


Call = Callable[[Raft[Any]], Awaitable[object]]
CALLS: dict[str, tuple[str, Call]] = {
    "propose": ("write", lambda raft: raft.propose(b"x", timeout=2)),
    "many": ("write", lambda raft: raft.propose_many([b"y"], timeout=2)),
    "query": ("read", lambda raft: raft.query(b"", timeout=2)),
    "stale": ("read", lambda raft: raft.query(b"", timeout=2, stale=True)),
}


@pytest.mark.slow
@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("name", CALLS)
@simulated(machine=Machine, raft_config=FEW_HEARTBEATS)
async def test_a_call_that_waits_for_the_state_machine_is_slow_and_fails(
    cluster: SimulatedCluster, name: str, node_id: int
) -> None:
    await cluster.converge()
    kind, call = CALLS[name]
    node, leader = cluster.nodes[node_id], cluster.nodes[1]
    node.stall(disk=False)
    with node.raft._monitor.measure_latencies(), leader.raft._monitor.measure_latencies():
        (error,) = await asyncio.gather(call(node.raft), return_exceptions=True)
    node.unstall()
    assert isinstance(error, RaftifyError)
    assert value(node.raft, "call_errors_total", call=kind, error=type(error).__name__) == 1
    assert value(node.raft, "call_errors_total") == 1
    assert value(node.raft, f"{kind}_duration_seconds_sum") == pytest.approx(2, abs=0.2)
    assert value(leader.raft, "commit_duration_seconds_sum") < 0.1
    assert value(leader.raft, f"{kind}_duration_seconds_count") == (node is leader)


@simulated(1, machine=Machine)
async def test_a_burst_is_one_sample_and_each_error_counts(cluster: SimulatedCluster) -> None:
    raft = (await cluster.leader()).raft
    with raft._monitor.measure_latencies():
        entries = [b"good", *[b"bad"] * 20]
        await asyncio.gather(*map(raft.propose, entries), return_exceptions=True)
    assert value(raft, "write_duration_seconds_count") == 1
    assert value(raft, "call_errors_total", error="RejectEntry") == 20


@pytest.mark.slow
@simulated(raft_config=FEW_HEARTBEATS)
async def test_the_measurements_of_members(cluster: SimulatedCluster) -> None:
    raft, slow = cluster.nodes[1].raft, cluster.nodes[3]
    inside(cluster.nodes[2]).part(InstrumentedNode).wall_clock_offset = 60
    cluster.network.set_link("n1", "n2", LinkConditions(delay=0.02))
    slow.stall()
    await raft.propose(b"x")
    await asyncio.sleep(7)
    assert value(slow.raft, "disk_flush_seconds") > 5
    assert value(raft, "peer_round_trip_seconds", peer_id="2") == pytest.approx(0.02, abs=0.005)
    assert value(raft, "peer_clock_offset_seconds", peer_id="2") == pytest.approx(60, abs=0.1)
    assert value(raft, "degraded", peer=slow.address, kind="disk") == 1
    assert value(raft, "degraded", peer_id="2", kind="clock") == 1
    assert value(raft, "degraded") == 2
    slow.unstall()


@pytest.mark.slow
@pytest.mark.real
async def test_the_calls_of_a_client_count_once(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, Machine) as cluster:
        await cluster.static(2)
        leader = await cluster.leader()
        raft, other = leader.raft, next(n.raft for n in cluster.nodes.values() if n is not leader)
        with raft._monitor.measure_latencies():
            await other.propose(b"forwarded")
            await other.query(b"")
            assert not value(raft, "write_duration_seconds_count")
            assert not value(raft, "read_duration_seconds_count")
            async with await create_client(leader.address) as client:
                with pytest.raises(RejectEntry):
                    await client.propose(b"bad")
                await client.query(b"")
        assert value(raft, "write_duration_seconds_count") == 1
        assert value(raft, "read_duration_seconds_count") == 1
        assert value(raft, "call_errors_total", call="write", error="RejectEntry") == 1


@pytest.mark.parametrize("name", ["problem", "warning"])
@simulated(1)
async def test_a_problem_has_a_series_with_its_kind(cluster: SimulatedCluster, name: str) -> None:
    raft = (await cluster.leader()).raft
    problem = Problem.of_program("cache", "full", is_warning=name == "warning")
    raft.state_machine().problems = [problem]
    await raft.wait(5).until(lambda metrics: bool(metrics.problems))
    assert value(raft, name) == value(raft, name, kind="program") == 1
