"""`propose` repeats an entry until its timeout, and `apply` receives it once."""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import DeadlineExceeded, NoLeader
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import follower, simulated, tally


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["client", "follower"])
@simulated()
async def test_a_lost_response_leads_to_the_first_result(
    cluster: SimulatedCluster, caller: str
) -> None:
    leader = await cluster.leader()
    other = await follower(cluster)
    target = cluster.client() if caller == "client" else other.raft
    propose = target.propose
    assert await other.call(lambda _: propose(b"a")) == b"a:1"
    index = leader.raft.metrics().last_index + 5
    for node in cluster.running():
        node.disk_latency = 0.1
    calls = asyncio.gather(*(other.call(lambda _: propose(b"a")) for _ in range(5)))
    await cluster.until(
        lambda: all(n.raft.metrics().last_index == index for n in cluster.running())
    )
    leader.crash()
    assert await calls == [b"a:%d" % i for i in range(2, 7)]
    assert await other.call(lambda _: propose(b"a")) == b"a:7"
    other.crash()  # the client runs in its process


@pytest.mark.slow
@simulated()
async def test_only_a_request_that_was_not_sent_is_rejected(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    await leader.call(lambda raft: raft.propose(b"a"))
    cluster.network.isolate(leader.name)
    with pytest.raises(DeadlineExceeded, match="once or never"):
        await leader.call(lambda raft: raft.propose(b"a"))
    with pytest.raises(NoLeader):
        await leader.call(lambda raft: raft.propose(b"a"))


@simulated(1)
async def test_a_cancelled_call_does_not_block_the_next_one(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    client = cluster.client()
    first = asyncio.create_task(client.propose(b"a"))
    second = asyncio.create_task(client.propose(b"b"))
    await asyncio.sleep(0)  # both wait for the leader's address
    assert first.cancel()
    assert await second == b"b:1"
    assert tally(node).order == ["b"]
