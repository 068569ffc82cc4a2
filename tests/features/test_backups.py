"""Backups of simulated members."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftify.errors import Overloaded, Rejected
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.records import BackupChunk
from tests.support.backups import read_all
from tests.support.inspection import inside
from tests.support.simulation import follower, simulated, tally


async def download(node: SimulatedNode[Any], *, stale: bool = False) -> bytes:
    return await node.call(lambda _: read_all(inside(node).api, stale=stale))


@simulated()
async def test_a_lagging_follower_waits_for_all_writes(cluster: SimulatedCluster) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    await cluster.wait_applied()
    node.disk_latency = 0.5
    await leader.raft.propose(b"acknowledged")
    assert not tally(node).order
    assert b"acknowledged" in await download(node)


@pytest.mark.slow
@simulated(tick_interval=1)
async def test_abandoned_backups_are_limited_and_end(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    api = inside(leader).api
    started = asyncio.Semaphore(0)

    async def never_return(_chunk: BackupChunk) -> None:
        started.release()
        await asyncio.Event().wait()

    stalled = [
        asyncio.ensure_future(leader.call(lambda _: api.backup(never_return, timeout=20)))
        for _ in range(8)
    ]
    for _ in stalled:
        await started.acquire()
    with pytest.raises(Overloaded):
        await download(leader)
    async with asyncio.timeout(61):
        errors = await asyncio.gather(*stalled, return_exceptions=True)
    assert {type(error) for error in errors} == {Rejected}
    assert not inside(leader).report().last_backup_time
    await download(leader)


@pytest.mark.slow
@simulated()
async def test_a_backup_over_the_simulated_network(cluster: SimulatedCluster) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    await leader.raft.propose(b"acknowledged")
    data = await node.call(lambda _: read_all(inside(node).transport.connect(leader.address)))
    assert b"acknowledged" in data


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
@simulated()
async def test_an_isolated_member_needs_stale(cluster: SimulatedCluster, is_leader: bool) -> None:
    node = await (cluster.leader() if is_leader else follower(cluster))
    await node.raft.propose(b"acknowledged")
    cluster.network.isolate(node.name)
    with pytest.raises(Rejected, match="--stale"):
        await download(node)
    assert b"acknowledged" in await download(node, stale=True)
