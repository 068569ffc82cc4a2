"""A node without free file descriptors continues to work, and recovers."""

from __future__ import annotations

import asyncio
import resource
import sys
from pathlib import Path

import pytest

from tests.support.processes import NodeProcess, ProcessCluster, Writer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real,
    pytest.mark.timeout(120),
    pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit and /proc"),
]


def limit_files(node: NodeProcess, *, free: int) -> None:
    """Let `node` open at most `free` more files."""
    pid = node.process.pid
    is_open = [int(path.name) for path in Path(f"/proc/{pid}/fd").iterdir()]
    _, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    # The limit applies to the number of a new descriptor, and the lowest free one is used.
    limit, left = 0, free
    while left or limit in is_open:
        left -= limit not in is_open
        limit += 1
    # With only the standard streams below the limit, a connection that ends frees no number.
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit if free else 3, hard))


async def test_snapshots_fail_without_free_descriptors_and_the_node_continues(
    tmp_path: Path,
) -> None:
    # The election timeout is 5 s, because a new leader could not accept the writer's connection.
    settings = {"snapshot_entries": 100, "snapshot_keep_entries": 10, "tick_interval": 0.5}
    async with ProcessCluster(tmp_path, **settings) as cluster:
        await cluster.grow_to(3)
        writer = Writer([node.address for node in cluster.nodes], "w")
        writing = asyncio.create_task(writer.run())
        await writer.until(20)
        for node in cluster.nodes:
            limit_files(node, free=0)
        await writer.until(500)
        before = [await node.ask("dump") for node in cluster.nodes]
        assert max(dump["snapshot"] for dump in before) < 200
        for node in cluster.nodes:
            limit_files(node, free=100)
        indexes = [await node.ask("snapshot") for node in cluster.nodes]
        assert min(indexes) > 500
        writer.stop()
        await writing
        assert len(await cluster.dumps()) == 3
