"""The client with real nodes: changes of the leader do not repeat proposals."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from raftify.errors import OutcomeUnknown
from raftify.raft.api.raft import Raft
from raftify.raft.client import RaftServiceClient, create_client
from raftify.raft.config import Config
from raftify.raft.peers import Peers
from raftify.raft.state_machine import AbstractStateMachine
from raftify.raft.storage import MemStorage
from tests.support.ports import free_ports

pytestmark = pytest.mark.real


class EntryList(AbstractStateMachine):
    """Records all entries in the order in which they were applied."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []

    async def apply(self, data: bytes) -> bytes:
        self.entries.append(data)
        return data

    async def snapshot(self) -> bytes:
        return b"\n".join(self.entries)

    async def restore(self, data: bytes) -> None:
        self.entries = data.split(b"\n") if data else []


@asynccontextmanager
async def three_nodes() -> AsyncIterator[dict[int, Raft[EntryList]]]:
    peers = Peers({i: f"127.0.0.1:{port}" for i, port in enumerate(free_ports(3), start=1)})
    async with AsyncExitStack() as stack:
        nodes = {}
        for node_id, peer in peers.items():
            config = Config(initial_peers=peers, tick_interval=0.05)
            nodes[node_id] = Raft.bootstrap(
                node_id,
                peer.address,
                MemStorage.create(),
                EntryList(),
                config,
                logging.getLogger("tests.raft.client"),
            )
        for node in nodes.values():
            await stack.enter_async_context(node)
        yield nodes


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
                assert await self._client.propose(entry, timeout=20) == entry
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


def check(writers: Writers, machine: EntryList) -> None:
    applied = Counter(machine.entries)
    assert {entry: applied[entry] for entry in writers.acknowledged if applied[entry] != 1} == {}
    assert {entry: applied[entry] for entry in writers.unknown if applied[entry] > 1} == {}


async def test_no_write_is_lost_or_repeated_during_leader_transfers() -> None:
    async with (
        three_nodes() as nodes,
        # `await` is the form of raftify for Rust.
        await create_client(nodes[1].get_peers()[1].address) as client,
    ):
        await client.propose(b"first")
        writers = Writers(client, 32)
        for _ in range(3):
            await writers.wait_for(200)
            leader_id = await nodes[1].wait_for_leader()
            await client.transfer_leader(leader_id % 3 + 1)
        await writers.wait_for(200)
        await writers.stop()
        await nodes[1].read_index()
        check(writers, nodes[1].state_machine())


async def test_no_write_is_lost_or_repeated_when_the_leader_leaves() -> None:
    async with three_nodes() as nodes, create_client(nodes[1].get_peers()[1].address) as client:
        await client.propose(b"first")
        writers = Writers(client, 32)
        await writers.wait_for(200)
        leader_id = await nodes[1].wait_for_leader()
        await nodes[leader_id].quit()
        await writers.wait_for(200)
        await writers.stop()
        survivor = nodes[leader_id % 3 + 1]
        await survivor.read_index()
        check(writers, survivor.state_machine())
        assert len(writers.unknown) <= 32
