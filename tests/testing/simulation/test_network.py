"""Each fault of the simulated network occurs as configured, and the cluster recovers from it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest

from raftify.config import Config
from raftify.errors import NoLeader, OutcomeUnknown
from raftify.testing.simulation import LinkConditions, SimulatedCluster, Trace, simulate
from raftify.testing.simulation.trace import Delivered, Dropped, Sent
from tests.support.machines import Tally

Scenario = Callable[[SimulatedCluster[Tally]], Awaitable[None]]


def run(scenario: Scenario, *, seed: int = 1, config: Config | None = None) -> Trace:
    trace = Trace()
    simulate(scenario, machine=Tally, seed=seed, config=config, trace=trace)
    return trace


async def write(cluster: SimulatedCluster[Tally], count: int) -> None:
    leader = await cluster.leader()
    for number in range(count):
        await leader.raft.propose(f"e{number}".encode(), timeout=60)


def write_under(
    conditions: LinkConditions, count: int = 30
) -> tuple[Trace, SimulatedCluster[Tally]]:
    """Write `count` entries under `conditions`. Check that all nodes have applied them once."""
    clusters: list[SimulatedCluster[Tally]] = []

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        clusters.append(cluster)
        await cluster.start(3)
        cluster.network.set_conditions(conditions)
        await write(cluster, count)
        cluster.heal()
        await cluster.converge()
        orders = {tuple(node.machine.order) for node in cluster.nodes.values()}
        assert orders == {tuple(f"e{number}" for number in range(count))}
        assert not any(node.machine.twice() for node in cluster.nodes.values())

    return run(scenario), clusters[0]


def delays(trace: Trace) -> list[float]:
    sent = {e.number: e.time for e in trace.events() if isinstance(e, Sent)}
    return [e.time - sent[e.number] for e in trace.events() if isinstance(e, Delivered)]


def test_packets_are_delayed() -> None:
    trace, _ = write_under(LinkConditions(delay=0.01, jitter=0.005))
    slow = [delay for delay in delays(trace) if delay >= 0.01]
    assert len(slow) > 50
    assert max(slow) > 0.02
    mean = sum(slow) / len(slow)
    assert 0.012 < mean < 0.03


def test_packets_are_lost() -> None:
    trace, cluster = write_under(LinkConditions(loss=0.1))
    lost = [e for e in trace.events() if isinstance(e, Dropped) and e.why == "loss"]
    assert len(lost) == cluster.network.counts["loss"] > 5


def test_batches_are_duplicated() -> None:
    trace, cluster = write_under(LinkConditions(duplicate=0.2))
    arrived = Counter(e.number for e in trace.events() if isinstance(e, Delivered))
    assert sum(count == 2 for count in arrived.values()) == cluster.network.counts["duplicate"] > 5


def count_reordered(trace: Trace) -> int:
    """Return how many packets arrived after a packet that was sent later over the same link."""
    latest: dict[tuple[str, str], int] = {}
    found = 0
    for event in trace.events():
        if isinstance(event, Delivered):
            link = (event.source, event.target)
            found += event.number < latest.get(link, 0)
            latest[link] = max(latest.get(link, 0), event.number)
    return found


def test_batches_are_reordered_only_if_configured() -> None:
    jitter = LinkConditions(jitter=0.05)
    reorder = LinkConditions(jitter=0.05, reorder=0.5)
    assert count_reordered(write_under(jitter)[0]) == 0
    assert count_reordered(write_under(reorder)[0]) > 5


def test_corrupt_batches_are_rejected() -> None:
    trace, cluster = write_under(LinkConditions(corrupt=0.05), count=100)
    rejected = [e for e in trace.events() if isinstance(e, Dropped) and "Malformed" in e.why]
    assert cluster.network.counts["corrupt"] > 5
    assert len(rejected) > 5


def test_bandwidth_limits_the_throughput() -> None:
    def seconds(bytes_per_second: float | None) -> float:
        took: list[float] = []

        async def scenario(cluster: SimulatedCluster[Tally]) -> None:
            await cluster.start(3)
            leader = await cluster.leader()
            cluster.network.set_conditions(LinkConditions(bytes_per_second=bytes_per_second))
            began = cluster.now
            await leader.raft.propose(b"x" * 50_000, timeout=60)
            took.append(cluster.now - began)

        run(scenario)
        return took[0]

    assert seconds(None) < 0.05
    assert 0.5 < seconds(100_000) < 0.9


def test_a_link_can_be_cut_in_one_direction() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        other = next(node for node in cluster.nodes.values() if node is not leader)
        began = len(trace_of(cluster))
        cluster.network.cut(leader.name, other.name)
        await asyncio.sleep(0.35)
        events = trace_of(cluster)[began:]
        cut = {(e.source, e.target) for e in events if isinstance(e, Dropped)}
        assert cut == {(leader.name, other.name)}
        # The other nodes continue. This node catches up after the link is restored.
        await (await cluster.leader()).raft.propose(b"meanwhile")
        cluster.network.reconnect(leader.name, other.name)
        await cluster.converge()
        assert other.machine.order == ["meanwhile"]

    run(scenario)


def trace_of(cluster: SimulatedCluster[Tally]) -> list[object]:
    return list(cluster.trace.events())


def test_a_partial_partition_has_one_stable_leader() -> None:
    """Two nodes can reach only the third one, as in the outages of etcd and Cloudflare."""

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        nodes = await cluster.start(3)
        cluster.network.cut(nodes[1].name, nodes[2].name, both_ways=True)
        await asyncio.sleep(5)
        leader = await cluster.leader()
        term = leader.runtime.state.term
        await leader.raft.propose(b"through the middle")
        await asyncio.sleep(20)
        assert (await cluster.leader()).runtime.state.term == term

    run(scenario)


def test_a_forwarded_call_without_a_response_raises_outcome_unknown() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        cluster.network.set_conditions(LinkConditions(delay=0.2))
        call = asyncio.create_task(follower.raft.propose(b"forwarded", timeout=5))
        await asyncio.sleep(0.3)  # the request has arrived, the response has not
        cluster.network.cut(leader.name, follower.name)
        with pytest.raises(OutcomeUnknown):
            await call

    run(scenario)


def test_a_call_fails_immediately_if_its_node_crashes() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        call = asyncio.create_task(leader.raft.propose(b"x"))
        await asyncio.sleep(0)
        began = cluster.now
        leader.crash()
        with pytest.raises(OutcomeUnknown, match="crash"):
            await call
        assert cluster.now == began

    run(scenario)


def test_a_client_finds_the_leader_or_raises() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        async with cluster.client() as client:
            assert await client.propose(b"x") == b"x:1"
            (await cluster.leader()).crash()
            assert await client.propose(b"y", timeout=30) == b"y:1"
            (await cluster.leader()).crash()
            with pytest.raises((NoLeader, OutcomeUnknown)):
                await client.propose(b"z", timeout=3)

    run(scenario)


def test_a_snapshot_is_transferred_in_chunks_despite_faults(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Config, "_snapshot_chunk_bytes", 500)
    config = Config(snapshot_keep_entries=0, snapshot_entries=0)

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        follower.crash()
        for number in range(200):
            await leader.raft.propose(f"entry-{number}".encode())
        await leader.raft.admin.make_snapshot()
        await asyncio.sleep(2)  # until then, the queue for the absent node keeps the entries
        cluster.network.set_conditions(LinkConditions(loss=0.02, corrupt=0.1))
        follower.start()
        await follower.applied(leader.runtime.state.applied, timeout=300)
        assert follower.machine.restored == 1
        assert len(follower.machine.order) == 200
        assert cluster.network.counts["corrupt"] > 0

    trace = run(scenario, config=config)
    chunks = [e for e in trace.events() if isinstance(e, Sent) and e.what == "snapshot"]
    assert len(chunks) > 10


def test_close_callbacks_are_called_even_if_the_port_is_already_closed() -> None:
    """A process can accept a connection and die before the sender receives the response.

    The sender then considered the connection open forever, and lost all its messages.
    """

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        (node,) = await cluster.start(1)
        port = cluster.network.port(node.address)
        assert port is not None
        calls: list[str] = []
        cluster.network.add_close_callback(port, lambda: calls.append("before"))
        node.crash()
        cluster.network.add_close_callback(port, lambda: calls.append("after"))
        assert calls == ["before", "after"]

    run(scenario)
