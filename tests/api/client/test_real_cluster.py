"""The client with real nodes: changes of the leader do not repeat proposals."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify.api.client.client import RaftServiceClient, create_client
from raftify.errors import OutcomeUnknown
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally

pytestmark = [pytest.mark.slow, pytest.mark.real]


class Writers:
    """Concurrent writers, each with one proposal at a time, until `stop` is called."""

    def __init__(self, client: RaftServiceClient, count: int) -> None:
        self.acknowledged: list[bytes] = []
        self.unknown: list[bytes] = []
        self._client = client
        self._stopping = False
        self._progress = asyncio.Event()
        self._tasks = [asyncio.create_task(self._write(i)) for i in range(count)]

    async def _write(self, writer: int) -> None:
        sequence = 0
        while not self._stopping:
            entry = b"%d/%d" % (writer, sequence)
            sequence += 1
            try:
                assert await self._client.propose(entry, timeout=20) == entry + b":1"
                self.acknowledged.append(entry)
            except OutcomeUnknown:
                self.unknown.append(entry)
            self._progress.set()

    async def wait_for(self, count: int) -> None:
        """Wait until `count` more entries have been acknowledged."""
        wanted = len(self.acknowledged) + count
        while len(self.acknowledged) < wanted:
            self._progress.clear()
            await self._progress.wait()

    async def stop(self) -> None:
        self._stopping = True
        await asyncio.gather(*self._tasks)


def check(writers: Writers, machine: Tally) -> None:
    assert {entry.decode() for entry in writers.acknowledged} <= set(machine.order)
    assert machine.twice() == []


async def test_no_write_is_lost_or_repeated_during_leader_transfers(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node, _ = await cluster.leader_and_follower()
        # `await` is the form of raftify for Rust.
        async with await create_client(node.address) as client:
            writers = Writers(client, 32)
            for _transfer in range(3):
                await writers.wait_for(200)
                await client.admin.transfer_leader(await node.raft.wait_for_leader() % 3 + 1)
            await writers.wait_for(200)
            await writers.stop()
        await node.raft.read_index()
        check(writers, node.machine)


async def test_no_write_is_lost_or_repeated_when_the_leader_leaves(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, survivor = await cluster.leader_and_follower()
        async with create_client(leader.address) as client:
            writers = Writers(client, 32)
            await writers.wait_for(200)
            await cluster.stop(leader)
            await writers.wait_for(200)
            await writers.stop()
        await survivor.raft.read_index()
        check(writers, survivor.machine)
        assert len(writers.unknown) <= 32
