"""Backups of simulated members."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftify.errors import Overloaded, Rejected
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.records import BackupChunk
from tests.support.simulation import follower, simulated, tally


async def read(
    node: SimulatedNode[Any], backup_id: str = "", *, stale: bool = False
) -> BackupChunk:
    return await node.call(lambda _: node.runtime.api.backup(backup_id, timeout=20, stale=stale))


@simulated()
async def test_a_lagging_follower_waits_for_all_writes(cluster: SimulatedCluster) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    await cluster.wait_applied()
    node.disk_latency = 0.5
    await leader.raft.propose(b"acknowledged")
    assert not tally(node).order
    chunk = await read(node)
    data = chunk.data
    while not chunk.total_bytes:
        chunk = await read(node, chunk.backup_id)
        data += chunk.data
    assert b"acknowledged" in data


@pytest.mark.slow
@simulated(tick_interval=1)
async def test_abandoned_backups_are_limited_and_end(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    chunks = [await read(leader) for _ in range(8)]
    with pytest.raises(Overloaded):
        await read(leader)
    await asyncio.sleep(61)
    with pytest.raises(Rejected, match="repeat it"):
        await read(leader, chunks[0].backup_id)
    await read(leader)
