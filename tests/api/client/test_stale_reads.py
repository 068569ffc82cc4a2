"""A stale read uses any member that works and has data."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from raftify.errors import NoLeader, PeerRejected, PeerUnreachable
from raftify.testing.simulation import SimulatedCluster
from tests.support.machines import PlainTally
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


class Order(PlainTally):
    def query(self, data: bytes) -> bytes:
        return " ".join(self.order).encode()


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("was_used", [False, True])
@simulated(machine=Order)
async def test_another_member_answers_while_the_first_is_down(
    cluster: SimulatedCluster, is_silent: bool, was_used: bool
) -> None:
    await (await cluster.leader()).raft.propose(b"a")
    await cluster.converge()
    *down, last = cluster.running()
    # A client that has had an answer knows the other members.
    addresses = [down[0].address] if was_used else [node.address for node in (*down, last)]
    async with cluster.client(*addresses, name="client") as client:
        if was_used:
            assert await client.query(b"", stale=True) == b"a"
        for node in down:
            if is_silent:
                cluster.network.cut("client", node.name)
            else:
                node.crash()
        assert await client.query(b"", stale=True) == b"a"
        start = cluster.now
        assert await client.query(b"", stale=True) == b"a"
        assert cluster.now - start < 0.1
        last.crash()
        with pytest.raises(PeerUnreachable, match="no member answered within 10 s"):
            await client.query(b"", stale=True)


@simulated(1, machine=Order)
async def test_a_slow_member_is_not_down(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    node.stall(disk=False)
    asyncio.get_running_loop().call_later(8, node.unstall)
    async with cluster.client() as client:
        assert await client.query(b"", stale=True) == b"a"


@simulated(1, machine=Order)
async def test_a_node_without_data_does_not_answer(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    await leader.raft.propose(b"a")
    empty = cluster.new_machine()
    empty.start()
    with pytest.raises(NoLeader, match="has no data yet"):
        await empty.raft.query(b"", stale=True)
    async with cluster.client(empty.address, leader.address) as client:
        assert await client.query(b"", stale=True) == b"a"


@simulated(machine=Order)
async def test_a_restarted_member_answers_without_a_leader(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.propose_many([b"a", b"b"])
    await node.raft.propose(b"c")  # this write stores the commit index of the earlier entries
    await cluster.converge()
    for each in cluster.running():
        each.crash()
    node.apply_latency = 0.5
    node.start()
    assert (await node.call(lambda raft: raft.query(b"", stale=True))).startswith(b"a b")


@simulated(machine=Order)
async def test_a_rejection_by_all_members_ends_the_call_at_once(cluster: SimulatedCluster) -> None:
    await cluster.leader()
    start, cluster.config = cluster.now, replace(cluster.config, cluster_id="another")
    async with cluster.client() as client:
        with pytest.raises(PeerRejected):
            await client.query(b"", stale=True)
    assert cluster.now - start < 1
