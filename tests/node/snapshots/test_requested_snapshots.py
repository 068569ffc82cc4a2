"""A follower whose state differs from the leader's requests a snapshot, and restores it."""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import Rejected
from raftify.node.shared.queue import ReadyLoopExecutor
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.simulation import simulated, tally

pytestmark = pytest.mark.slow


async def request_snapshot(node: SimulatedNode) -> None:
    executor = inside(node).part(ReadyLoopExecutor)
    await node.call(lambda _: executor.call(lambda raw: raw.request_snapshot(), 10))


async def follower_with_other_state(cluster: SimulatedCluster) -> SimulatedNode:
    """Return a follower that has applied all entries, but has another state than the leader."""
    leader = await cluster.leader()
    for i in range(5):
        await leader.raft.propose(b"k%d" % i)
    await cluster.wait_applied()
    follower = next(node for node in cluster.running() if node is not leader)
    tally(follower).order.reverse()
    return follower


@simulated()
async def test_a_requested_snapshot_replaces_the_state_at_the_same_index(
    cluster: SimulatedCluster,
) -> None:
    leader, follower = await cluster.leader(), await follower_with_other_state(cluster)
    applied = inside(follower).applied
    await request_snapshot(follower)
    await cluster.until(lambda: tally(follower).restored == 1, 10)
    assert inside(follower).applied == applied
    assert tally(follower).order == tally(leader).order
    await leader.raft.propose(b"next")
    await cluster.wait_applied()
    assert tally(follower).order == tally(leader).order
    follower.crash()
    follower.start()
    await cluster.wait_applied()
    assert tally(follower).order == tally(leader).order
    with pytest.raises(Rejected, match="a leader cannot request"):
        await request_snapshot(leader)


@simulated()
async def test_an_own_snapshot_does_not_replace_a_requested_one(cluster: SimulatedCluster) -> None:
    """The follower takes a snapshot of its state while it receives that of the leader."""
    leader, follower = await cluster.leader(), await follower_with_other_state(cluster)
    await leader.raft.admin.make_snapshot()
    storage = inside(follower).storage
    follower.apply_latency = 2.0
    own = asyncio.create_task(follower.raft.admin.make_snapshot(timeout=20))
    await request_snapshot(follower)
    await cluster.until(lambda: storage.latest_snapshot().metadata.index > 1, 10)
    assert not own.done()
    await own
    await cluster.until(lambda: tally(follower).restored == 1, 10)
    assert tally(follower).order == tally(leader).order
    follower.crash()
    follower.start()
    await cluster.wait_applied()
    assert tally(follower).order == tally(leader).order
