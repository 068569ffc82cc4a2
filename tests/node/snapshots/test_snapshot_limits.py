"""The default limits of the log grow with the snapshot."""

from __future__ import annotations

import asyncio

import pytest

from raftify import Config, ConfigError
from raftify.core.types import Snapshot
from raftify.node.snapshots.compaction import SnapshotLimits
from raftify.settings.peers import Membership
from raftify.testing.simulation import SimulatedCluster
from raftify.wire.records import SnapshotDescriptor
from tests.support.simulation import follower, simulated

MIB = 1 << 20


def limits(config: Config, size: int, stall_ms: int = 0) -> SnapshotLimits:
    return SnapshotLimits.of(
        config, Snapshot(SnapshotDescriptor("a", size, 0, Membership(), stall_ms).encode())
    )


def test_only_the_defaults_grow() -> None:
    assert limits(Config(), 30 * MIB) == (100_000, 256 * MIB, 10_000, 256 * MIB)
    assert limits(Config(), 2048 * MIB) == (2 * MIB, 2048 * MIB, MIB // 2, 512 * MIB)
    config = Config(
        snapshot_entries=100_000, snapshot_bytes=0, snapshot_keep_entries=0, snapshot_keep_bytes=5
    )
    assert limits(config, 2048 * MIB) == (100_000, 0, 0, 5)


def test_a_slow_snapshot_raises_only_the_default_for_entries() -> None:
    assert limits(Config(), 30 * MIB, stall_ms=100).entries == 100_000
    assert limits(Config(), 30 * MIB, stall_ms=3000) == (3_000_000, 256 * MIB, 10_000, 256 * MIB)
    assert limits(Config(snapshot_entries=7), 30 * MIB, stall_ms=3000).entries == 7


def test_the_settings_are_checked() -> None:
    assert Config.load(environment={"RAFTIFY_SNAPSHOT_ENTRIES": "7"}).snapshot_entries == 7
    with pytest.raises(ConfigError, match="snapshot_keep_bytes must be above 0"):
        Config(snapshot_keep_bytes=0)


@pytest.mark.slow
@simulated()
async def test_a_follower_that_lacks_little_of_a_large_state_gets_entries(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = SnapshotDescriptor(size_bytes=1024 * MIB)
    monkeypatch.setattr("raftify.node.snapshots.compaction._describe", lambda _: large)
    leader, behind = await cluster.leader(), await follower(cluster)
    await cluster.converge()
    behind.crash()
    for _ in range(12):
        await leader.raft.propose_many([b"x"] * 1000)
    await asyncio.sleep(30)
    await leader.raft.admin.make_snapshot()
    behind.start()
    await cluster.converge()
    assert behind.raft.metrics().snapshot < 100
