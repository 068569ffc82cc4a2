"""Real nodes whose logs are in a `KeyValueStore`."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from examples.kvstore.log_store import SqliteStore
from raftify import Config, KeyValueStorage, Raft
from raftify.errors import QuotaExceeded
from raftify.storage import StableStorage
from raftify.storage.key_value import Backend
from tests.support.local_cluster import LocalCluster, make_config
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.storage.rocksdb import needs_rocksdb, open_rocksdb
from tests.support.storage.small_disk import small_disk

pytestmark = [pytest.mark.slow, pytest.mark.real]


class SqliteCluster(LocalCluster):
    def storage(self, log_dir: Path) -> StableStorage:
        return KeyValueStorage.create(SqliteStore, log_dir, make_config(**self.settings))


async def test_compaction_restart_and_joining(tmp_path: Path) -> None:
    async with SqliteCluster(tmp_path, snapshot_keep_entries=5) as cluster:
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


class Forgetful(Tally):
    """Keeps no entry, so that only the log needs space."""

    async def apply(self, data: bytes) -> bytes:
        return b""


ENTRY = bytes(200_000)


def open_node(directory: Path, backend: Backend, config: Config) -> Raft[Forgetful]:
    own = free_address()
    return Raft.open(
        Forgetful(), address=own, cluster=own, data_dir=directory, backend=backend, config=config
    )


async def propose_when_there_is_space(raft: Raft[Forgetful]) -> None:
    async with asyncio.timeout(20):
        while True:
            with suppress(QuotaExceeded):
                await raft.propose(ENTRY)
                return
            await raft.read_index()


@pytest.mark.parametrize("backend", [SqliteStore, pytest.param(open_rocksdb, marks=needs_rocksdb)])
async def test_a_snapshot_ends_an_exceeded_quota(tmp_path: Path, backend: Backend) -> None:
    """The files of the store keep their size after the compaction."""
    config = Config(snapshot_entries=0, snapshot_bytes=0)
    with small_disk(tmp_path / "small", 64) as disk:
        async with open_node(disk, backend, config) as raft:
            for _ in range(3):
                await propose_when_there_is_space(raft)
                written = 0
                with suppress(QuotaExceeded):
                    while True:
                        await raft.propose(ENTRY)
                        written += len(ENTRY)
                assert written > 4 << 20
                await raft.admin.make_snapshot()


@pytest.mark.parametrize("backend", [SqliteStore, pytest.param(open_rocksdb, marks=needs_rocksdb)])
async def test_the_entries_of_a_long_run_can_exceed_the_disk(
    tmp_path: Path, backend: Backend
) -> None:
    with small_disk(tmp_path / "small", 64) as disk:
        async with open_node(disk, backend, Config()) as raft:
            for _ in range(3 * shutil.disk_usage(disk).total // len(ENTRY)):
                await propose_when_there_is_space(raft)
