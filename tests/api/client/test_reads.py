"""The reads of clients share their work, on the leader or on another member."""

from __future__ import annotations

import asyncio
import random
from unittest.mock import patch

import pytest

from raftify.api.client.client import RaftServiceClient
from raftify.api.client.routing import MIN_READ_PATIENCE, SPREAD_PERIOD, SpreadReads
from raftify.errors import QueryFailed
from raftify.node.apply.reads import MachineReads
from raftify.testing.simulation import LinkConditions, SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.machines import PlainTally
from tests.support.simulation import follower, simulated


class Counting(PlainTally):
    def __init__(self) -> None:
        super().__init__()
        self.queries, self.is_broken = 0, False

    def query(self, data: bytes) -> bytes:
        if self.is_broken:
            raise QueryFailed("another release")
        self.queries += 1
        return " ".join(self.order).encode()


async def reading_from(cluster: SimulatedCluster, node: SimulatedNode) -> RaftServiceClient:
    """Return a client with `spread_reads` that chooses `node`."""
    client, source = cluster.client(name="client"), random.Random()
    source.choice = lambda _: node.address  # type: ignore[method-assign,assignment,return-value]
    client._spread = SpreadReads(client._endpoints, source)
    await client.propose(b"a")
    return client


@simulated(machine=Counting)
async def test_concurrent_reads_share_a_read_index_and_a_thread_switch(
    cluster: SimulatedCluster[Counting],
) -> None:
    leader = inside(await cluster.leader())
    api, reads = leader.api, leader.part(MachineReads)
    async with cluster.client() as client:
        await client.propose(b"a")
        # A node starts only a few reads of a caller at once, until it has seen small results.
        for _ in range(20):
            await client.query(b"")
        client._confirmed.choice = None
        with (
            patch.object(api, "read_index", wraps=api.read_index) as rounds,
            patch.object(reads, "query_some", wraps=reads.query_some) as switches,
        ):
            assert await asyncio.gather(*(client.query(b"") for _ in range(200))) == [b"a"] * 200
    assert 0 < rounds.call_count <= 5
    assert 0 < switches.call_count <= 5


@pytest.mark.slow
@simulated(machine=Counting)
async def test_a_read_waits_for_a_running_round_but_does_not_use_it(
    cluster: SimulatedCluster[Counting],
) -> None:
    node = await follower(cluster)
    leader = await cluster.leader()
    read_index, has_index, release = inside(leader).api.read_index, asyncio.Event(), asyncio.Event()

    async def delayed(**arguments) -> int:
        index = await read_index(**arguments)
        has_index.set()
        await release.wait()
        return index

    node.apply_latency = 1.0
    async with cluster.client() as client:
        remote = client._endpoints.node(node.address)
        with patch.object(inside(leader).api, "read_index", delayed):
            first = asyncio.ensure_future(remote.query(b"", timeout=9, local=True))
            await has_index.wait()
        await leader.raft.propose(b"a")
        asyncio.get_running_loop().call_later(0.005, release.set)
        assert await remote.query(b"", timeout=9, local=True) == b"a"
        await first


@pytest.mark.slow
@simulated(machine=Counting)
async def test_clients_spread_their_reads_over_all_members(
    cluster: SimulatedCluster[Counting],
) -> None:
    async with cluster.client(spread_reads=True) as client:
        for number in range(1, 9):
            await client.propose(b"%d" % number)
            assert len((await client.query(b"")).split()) == number
            await asyncio.sleep(SPREAD_PERIOD)
    assert all(node.machine.queries for node in cluster.running())


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lags", "slow link", "cut off", "stopped", "fails"])
@simulated(machine=Counting)
async def test_the_leader_replaces_a_bad_member(
    cluster: SimulatedCluster[Counting], fault: str
) -> None:
    node = await follower(cluster)
    machine = cluster.nodes[node.id].machine
    async with await reading_from(cluster, node) as client:
        assert (await client.query(b""), machine.queries) == (b"a", 1)
        if fault == "lags":
            node.apply_latency = 5.0
        elif fault == "slow link":
            cluster.network.set_link("client", node.name, LinkConditions(delay=1.0))
        elif fault == "cut off":
            cluster.network.isolate(node.name)
        elif fault == "stopped":
            await node.stop()
        else:
            machine.is_broken = True
        await client.propose(b"b")
        durations = []
        for _ in range(5):
            start = cluster.now
            assert await client.query(b"") == b"a b"
            durations.append(cluster.now - start)
    assert durations[0] < 2 * MIN_READ_PATIENCE
    assert max(durations[1:]) < MIN_READ_PATIENCE


@pytest.mark.slow
@simulated(machine=Counting)
async def test_a_response_to_a_read_confirms_a_silent_leader(cluster: SimulatedCluster) -> None:
    async with cluster.client() as client:
        await client.propose(b"a")
        endpoints, reading = client._endpoints, asyncio.create_task(client.query(b""))
        await asyncio.sleep(0)
        leader = endpoints.leader
        assert leader is not None
        endpoints.leader, endpoints.silent = None, (leader, endpoints.leader_address)
        assert await reading == b"a"
        assert endpoints.leader is leader
