"""A real database of 1 GB, with the default limits for snapshots."""

from __future__ import annotations

import shutil
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftify import AbstractLogEntry, Config, LmdbStorage, Raft, SqliteStateMachine
from tests.support.ports import free_address

pytestmark = pytest.mark.slow


GB = 10**9


@dataclass
class Insert(AbstractLogEntry[None]):
    size: int


class Blobs(SqliteStateMachine):
    entry_type = Insert
    schema = "CREATE TABLE blobs (data BLOB)"

    def apply(self, entry: Insert) -> None:
        self.db.execute("INSERT INTO blobs VALUES (zeroblob(?))", (entry.size,))

    def count(self) -> int:
        return int(self.db.execute("SELECT max(rowid) FROM blobs").fetchone()[0])


@pytest.mark.release
@pytest.mark.real
@pytest.mark.timeout(600)
async def test_a_follower_that_has_missed_200_000_entries_gets_no_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = {node_id: free_address() for node_id in (1, 2, 3)}

    def node(node_id: int) -> Raft[Blobs]:
        config, folder = Config(initial_peers=addresses), tmp_path / str(node_id)
        storage, machine = LmdbStorage.create(folder, config), Blobs(folder / "state.sqlite")
        return Raft.bootstrap(node_id, addresses[node_id], storage, machine, config)

    async with AsyncExitStack() as stack:
        stack.callback(shutil.rmtree, tmp_path)
        one, two = [await stack.enter_async_context(node(node_id)) for node_id in (1, 2)]
        async with node(3) as three:
            for _ in range(100):
                await one.propose(Insert(GB // 100), timeout=60)
            for raft in (one, two, three):
                await raft.read_index(timeout=60)
                await raft.admin.make_snapshot(timeout=120)
            snapshot = three.metrics().snapshot

        # In the second round, each disk has space for little more than the next snapshot.
        usage = shutil.disk_usage(tmp_path)
        for rows, free in (200_100, usage.free), (400_100, 3 * GB // 2):
            monkeypatch.setattr(shutil, "disk_usage", lambda _, n=free: usage._replace(free=n))
            for _ in range(200):
                await one.propose_many([Insert(10)] * 1000, timeout=60)
            async with node(3) as three:
                assert await three.read(Blobs.count, timeout=120) == rows
                assert three.metrics().snapshot == snapshot
