"""Each fault of the simulated network occurs as configured, and the cluster recovers from it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import pairwise

import pytest

from raftify.core.types import Message, MessageType
from raftify.errors import NoLeader, OutcomeUnknown
from raftify.settings.config import Config
from raftify.testing.simulation import LinkConditions, SimulatedCluster, Trace, simulate
from raftify.testing.simulation.node import SimulatedNode
from raftify.testing.simulation.observer import Delivered, Disturbed, Dropped, Sent
from tests.support import runs
from tests.support.inspection import inside
from tests.support.machines import Tally

pytestmark = pytest.mark.slow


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


def heartbeats_under(conditions: LinkConditions, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Send 200 numbered messages under `conditions`. Return the numbers in the order of arrival."""
    received: list[int] = []

    def on_receive(_node: SimulatedNode, message: Message) -> None:
        if message.context.startswith(b"number "):
            received.append(int(message.context.split()[1]))

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(2)
        await cluster.converge()
        cluster.network.set_conditions(conditions)
        for number in range(200):
            kind, context = MessageType.HEARTBEAT_RESPONSE, b"number %d" % number
            message = Message(kind, to=2, from_=1, term=1, context=context)
            inside(cluster.nodes[1]).transport.send([message])
            await asyncio.sleep(0.01)
        await asyncio.sleep(2)

    monkeypatch.setattr(SimulatedNode, "on_receive", on_receive)
    trace = run(scenario)
    traced = {event.fault for event in trace if isinstance(event, Disturbed)}
    assert traced == {
        kind for kind in ("loss", "duplicate", "reorder") if getattr(conditions, kind)
    }
    return received


def test_a_stream_keeps_the_order_despite_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    assert heartbeats_under(LinkConditions(jitter=0.05), monkeypatch) == [*range(200)]


def test_messages_are_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    received = heartbeats_under(LinkConditions(loss=0.1), monkeypatch)
    assert received == sorted(set(received))
    assert 160 < len(received) < 195


def test_messages_are_duplicated(monkeypatch: pytest.MonkeyPatch) -> None:
    received = heartbeats_under(LinkConditions(duplicate=0.2), monkeypatch)
    assert set(received) == {*range(200)}
    assert 220 < len(received) < 260


def test_messages_are_reordered(monkeypatch: pytest.MonkeyPatch) -> None:
    received = heartbeats_under(LinkConditions(jitter=0.05, reorder=0.5), monkeypatch)
    assert sorted(received) == [*range(200)]
    assert sum(later < earlier for earlier, later in pairwise(received)) > 5


@pytest.mark.parametrize("fault", ["loss", "duplicate", "reorder"])
def test_each_write_is_applied_once_despite_faults_of_messages(fault: str) -> None:
    setattr(conditions := LinkConditions(), fault, 0.1)
    trace, cluster = write_under(conditions)
    disturbed = [e for e in trace if isinstance(e, Disturbed) and e.fault == fault]
    lost_packets = [e for e in trace if isinstance(e, Dropped) and e.why == fault]
    assert len(disturbed) > 5
    assert len(disturbed) + len(lost_packets) == cluster.network.counts[fault]


def test_corrupt_batches_are_rejected() -> None:
    trace, cluster = write_under(LinkConditions(corrupt=0.02), count=200)
    sent = [event.what for event in trace if isinstance(event, Sent)]
    assert sum(what.endswith("(damaged)") for what in sent) == cluster.network.counts["corrupt"] > 5
    assert sent.count("end of Messages: MalformedMessage") > 5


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
        await asyncio.sleep(1)  # an attempt to connect would need both directions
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


@pytest.mark.parametrize(("seconds", "is_broken"), [(0.7, False), (2.1, True)])
def test_only_a_long_cut_breaks_a_connection(seconds: float, is_broken: bool) -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        (node,) = await cluster.start(1)
        async with cluster.client(name="client") as client:
            await client.propose(b"opens the stream")
            remote = client._endpoints.leader  # unlike the client, it repeats no proposal
            assert remote is not None
            cluster.network.cut("client", node.name)
            call = runs.propose(remote, b"late", timeout=10)
            await asyncio.sleep(seconds)
            cluster.network.heal()
            (result,) = await asyncio.gather(call, return_exceptions=True)
        assert isinstance(result, OutcomeUnknown) if is_broken else result == b"late:1"

    run(scenario)


def test_a_partial_partition_has_one_stable_leader() -> None:
    """Two nodes can reach only the third one, as in the outages of etcd and Cloudflare."""

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        nodes = await cluster.start(3)
        cluster.network.cut(nodes[1].name, nodes[2].name, both_ways=True)
        await asyncio.sleep(5)
        leader = await cluster.leader()
        term = inside(leader).term
        await leader.raft.propose(b"through the middle")
        await asyncio.sleep(20)
        assert inside(await cluster.leader()).term == term

    run(scenario)


def test_a_forwarded_call_without_a_response_raises_outcome_unknown() -> None:
    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3)
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        await cluster.converge()
        await follower.raft.propose(b"opens the stream")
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
            # The client has not learned yet that its connection is dead.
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
        for node in cluster.running():  # the faults can move the leadership
            await node.applied(inside(leader).applied)
            await node.raft.admin.make_snapshot()
        await asyncio.sleep(2)  # until then, the queue for the absent node keeps the entries
        cluster.network.set_conditions(LinkConditions(loss=0.02, corrupt=0.1))
        follower.start()
        await follower.applied(inside(leader).applied, timeout=300)
        assert follower.machine.restored == 1
        assert len(follower.machine.order) == 200
        assert cluster.network.counts["corrupt"] > 0

    trace = run(scenario, config=config)
    chunks = [e for e in trace.events() if isinstance(e, Sent) and e.what == "InstallSnapshot"]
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
