"""A cluster whose logs are in RocksDB."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftify import Raft
from raftify.errors import ConfigError
from raftify.storage import StableStorage
from raftify.storage.rocksdb import RocksDbStorage
from tests.support.local_cluster import LocalCluster, make_config
from tests.support.machines import Tally
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]


class RocksDbCluster(LocalCluster):
    def storage(self, log_dir: Path) -> StableStorage:
        return RocksDbStorage.create(log_dir, make_config(**self.settings))


async def test_compaction_restart_and_joining_with_rocksdb(tmp_path: Path) -> None:
    async with RocksDbCluster(tmp_path, snapshot_keep_entries=5) as cluster:
        first_node = await cluster.grow_to(2)
        for number in range(30):
            await first_node.raft.propose(b"entry %d" % number)
        await first_node.raft.admin.make_snapshot()
        assert first_node.raft.metrics().compacted_index > 20
        late = await cluster.join(first_node)
        await late.applied(first_node.raft.metrics().applied)
        assert late.machine.encode() == first_node.machine.encode()
        await cluster.stop(first_node)
        await cluster.leader()
        again = cluster.restart(first_node)
        assert await late.raft.propose(b"after") == b"after:1"
        # The proposing node may learn of the commit after the leader.
        for node in (late, again):
            await node.raft.read_index()
        assert again.machine.encode() == late.machine.encode()
        assert again.machine.twice() == []


async def test_open_resumes_with_rocksdb(tmp_path: Path) -> None:
    async def write(backend: Any) -> bytes:
        async with Raft.open(
            Tally(), address=own, cluster=own, data_dir=tmp_path, backend=backend
        ) as raft:
            return await raft.propose(b"a", timeout=30)

    own = free_address()
    assert [await write("rocksdb") for _ in range(2)] == [b"a:1", b"a:2"]
    assert (tmp_path / "log.rocksdb").is_dir()
    with pytest.raises(ConfigError, match="backend must be"):
        await write("sqlite")
