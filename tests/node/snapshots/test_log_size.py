"""The log is limited by bytes as well as by entries. Runs in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from raftify.node.snapshots.compaction import AppliedSizes
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import simulated

KIB = 1024


@pytest.mark.slow
@simulated(1, snapshot_bytes=256 * KIB, snapshot_keep_bytes=64 * KIB)
async def test_large_entries_do_not_fill_the_disk(cluster: SimulatedCluster) -> None:
    """Before, 10,000 entries were kept, whatever their size: 10 GiB with entries of 1 MiB."""
    leader = await cluster.leader()
    for _ in range(100):
        await leader.raft.propose(b"x" * 16 * KIB)
        await asyncio.sleep(0.2)  # a snapshot takes less
        metrics = leader.raft.metrics()
        assert (metrics.last_index - metrics.compacted_index) * 16 <= 256 + 64 + 32
    assert metrics.compacted_index > 80


def test_the_sizes_of_old_entries_are_forgotten() -> None:
    sizes = AppliedSizes(3200)
    assert sizes.index_before(3200) == 0
    for index in range(1, 10_001):
        sizes.add(index, 10)
    assert sizes.total == 100_000
    assert 10_000 - 320 - 10 <= sizes.index_before(3200) <= 10_000 - 320
    assert 10_000 - 6400 - 10 <= sizes.index_before(20 * 3200) <= 10_000 - 6400  # a grown limit
    sizes.add(10_001, 10_000)
    assert sizes.index_before(3200) == 10_000
