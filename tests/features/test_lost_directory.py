"""A node stops if its log directory is deleted or replaced while it is running."""

from __future__ import annotations

import asyncio
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftify.errors import StorageError
from raftify.features import directory_check
from raftify.storage.records.directory import FileIdentity
from tests.support.local_cluster import LocalCluster
from tests.support.simulation import until
from tests.support.storage.other_programs import delete, truncate

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("no_listening"),
    pytest.mark.real,
    pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot delete open files"),
]


@pytest.fixture(autouse=True)
def short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory_check, "_INTERVAL", 0.05)


async def test_the_node_stops_if_the_directory_is_deleted(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(3)
        await cluster.wait_until_applied()
        stopped = cluster.nodes.pop(3)
        shutil.rmtree(stopped.log_dir)
        with pytest.raises(
            StorageError, match="was deleted, moved or replaced while the node was running"
        ):
            await asyncio.wait_for(stopped.task, 20)
        assert "LOCK does not exist" in stopped.raft.metrics().failure
        # The other nodes continue.
        assert await first_node.raft.propose(b"x") == b"x:1"


async def test_the_node_stops_if_the_directory_is_replaced_by_a_backup(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        shutil.copytree(node.log_dir, tmp_path / "backup")
        await node.raft.propose(b"since")
        node.log_dir.rename(tmp_path / "old")
        (tmp_path / "backup").rename(node.log_dir)
        with pytest.raises(StorageError, match="is not the file that this node opened"):
            await asyncio.wait_for(node.task, 20)
        del cluster.nodes[node.id]
        # The error message recommends to restore the original directory.
        node.log_dir.rename(tmp_path / "backup")
        (tmp_path / "old").rename(node.log_dir)
        again = cluster.restart(node)
        await again.raft.read_index(timeout=20)
        assert again.machine.order == ["since"]


async def test_the_node_continues_if_the_directory_is_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = asyncio.Queue[None]()
    loop = asyncio.get_running_loop()
    original = FileIdentity.check

    def check(identity: FileIdentity) -> None:
        original(identity)
        loop.call_soon_threadsafe(checks.put_nowait, None)

    monkeypatch.setattr(FileIdentity, "check", check)
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        for _ in range(3):
            await asyncio.wait_for(checks.get(), 20)
            await node.raft.propose(b"x")
        await node.raft.admin.make_snapshot()
        await asyncio.wait_for(checks.get(), 20)
        assert not node.task.done()


@pytest.mark.parametrize(
    ("pattern", "harm"),
    [("snapshots", delete), ("snapshots/*.snapshot", delete), ("snapshots/*.snapshot", truncate)],
)
async def test_a_lost_snapshot_is_replaced_so_that_the_node_can_start_again(
    tmp_path: Path, pattern: str, harm: Callable[[Path], None]
) -> None:
    async with LocalCluster(tmp_path, snapshot_keep_entries=0) as cluster:
        node = await cluster.bootstrap()
        await node.raft.propose(b"x")
        await node.raft.admin.make_snapshot()
        old = snapshot_names(node.log_dir)
        harm(next(node.log_dir.glob(pattern)))
        await until(lambda: bool(snapshot_names(node.log_dir) - old), 20)
        await node.raft.admin.make_snapshot()  # waits until the new file is the latest snapshot
        await cluster.stop(node)
        again = cluster.restart(node)
        await again.raft.read_index(timeout=20)
        assert again.machine.order == ["x"]


def snapshot_names(directory: Path) -> set[str]:
    return {file.name for file in directory.glob("snapshots/*.snapshot")}
