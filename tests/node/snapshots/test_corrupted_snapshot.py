"""A node replaces a snapshot whose file is corrupted."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from raftify.settings.config import Config
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster

pytestmark = pytest.mark.slow


def flip_a_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@pytest.mark.real
@pytest.mark.parametrize("damage", [flip_a_bit, Path.unlink])
async def test_a_leader_replaces_a_corrupted_snapshot(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, damage: Callable[[Path], None]
) -> None:
    """A follower that needs compacted entries can only catch up with a snapshot (paper section 7).

    The error is logged once.
    """
    async with LocalCluster(tmp_path, snapshot_keep_entries=0) as cluster:
        _, late = await cluster.leader_and_follower()
        await cluster.stop(late)
        leader = await cluster.leader()
        for i in range(20):
            await leader.raft.propose(b"line %d" % i)
        node = inside(leader.raft)
        # The leader keeps entries for an active member.
        await asyncio.sleep(node.part(Config).election_timeout)
        index = await leader.raft.admin.make_snapshot()
        assert node.storage.first_index() > index
        [file] = (leader.log_dir / "snapshots").glob("*.snapshot")
        damage(file)
        late = cluster.restart(late)
        await late.applied(index, timeout=40)
    assert late.machine.order == leader.machine.order
    errors = [r.getMessage() for r in caplog.records if r.levelno >= logging.ERROR]
    assert len(errors) == 1
    assert "takes a new one; check the disk" in errors[0]
