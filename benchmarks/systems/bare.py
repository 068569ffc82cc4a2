"""Replication with grpc.aio, protobuf and LMDB, but without Raft: the cost of these libraries.

The first node is always the leader. An entry is committed when two of three nodes have synced it.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import lmdb
from google.protobuf import descriptor_pb2, message_factory, text_format

from benchmarks.process import Setup, run_process, serve

_SCHEMA = """
name: "bare.proto"
message_type {
  name: "Append"
  field { name: "commit" number: 1 type: TYPE_UINT64 label: LABEL_OPTIONAL }
  field { name: "entries" number: 2 type: TYPE_BYTES label: LABEL_REPEATED }
}
"""
_FILE = text_format.Parse(_SCHEMA, descriptor_pb2.FileDescriptorProto())
Append: Any = message_factory.GetMessages([_FILE])["Append"]
#: Term, index and type of an entry.
_HEADER = struct.Struct("<QQB")
_MAX_MESSAGE_ENTRIES = 2000


class Node:
    """The leader or a follower."""

    def __init__(self, setup: Setup) -> None:
        self._is_leader = setup.index == 0
        self._loop = asyncio.get_running_loop()
        self._environment = lmdb.open(setup.directory, map_size=1 << 36)
        self._storage_thread = ThreadPoolExecutor(1)
        self._log: list[bytes] = []
        self._commit = 0
        self._unwritten: list[bytes] = []
        self._has_unwritten = asyncio.Event()
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._matched = [0, 0, 0]
        self._must_send = {1: asyncio.Event(), 2: asyncio.Event()}

    async def state(self) -> dict[str, object]:
        return {"leader": self._is_leader, "term": 1, "writes": min(self._commit, len(self._log))}

    def propose(self, data: bytes) -> asyncio.Future[None]:
        future = self._loop.create_future()
        self._waiters.append(future)
        self._unwritten.append(_HEADER.pack(1, self._commit + len(self._waiters), 0) + data)
        self._has_unwritten.set()
        return future

    async def _write_batch(self) -> None:
        await self._has_unwritten.wait()
        self._has_unwritten.clear()
        start, batch, self._unwritten = len(self._log), self._unwritten, []
        self._log += batch
        self._wake_senders()
        await self._loop.run_in_executor(self._storage_thread, self._put, start, batch)

    def _put(self, start: int, batch: list[bytes]) -> None:
        records = [(index.to_bytes(8), entry) for index, entry in enumerate(batch, start)]
        with self._environment.begin(write=True) as transaction:
            transaction.cursor().putmulti(records, append=True)

    def _wake_senders(self) -> None:
        for event in self._must_send.values():
            event.set()

    def _on_synced(self, node: int, index: int) -> None:
        self._matched[node] = index
        commit = sorted(self._matched)[1]
        for _ in range(commit - self._commit):
            self._waiters.popleft().set_result(None)
        self._commit = commit

    async def write_log(self) -> None:
        while True:
            await self._write_batch()
            self._on_synced(0, len(self._log))

    async def broadcast_commit(self) -> None:
        """Send the commit index regularly. Under load, the appends contain it."""
        while True:
            await asyncio.sleep(0.05)
            self._wake_senders()

    async def _appends(self, node: int) -> AsyncIterator[bytes]:
        sent = commit = 0
        while await self._must_send[node].wait():
            self._must_send[node].clear()
            while sent < len(self._log) or commit < self._commit:
                entries = self._log[sent : sent + _MAX_MESSAGE_ENTRIES]
                sent, commit = sent + len(entries), self._commit
                yield Append(commit=commit, entries=entries).SerializeToString()

    async def replicate(self, node: int, address: str) -> None:
        options = [("grpc.initial_reconnect_backoff_ms", 100)]
        async with grpc.aio.insecure_channel(address, options) as channel:
            call: Any = channel.stream_stream("/Bare/Follow")
            async for response in call(self._appends(node), wait_for_ready=True):
                self._on_synced(node, int.from_bytes(response))

    async def follow(self, requests: AsyncIterator[bytes], context: Any) -> None:
        async def write_and_respond() -> None:
            while True:
                await self._write_batch()
                await context.write(len(self._log).to_bytes(8))

        async with asyncio.TaskGroup() as group:
            group.create_task(write_and_respond())
            async for request in requests:
                append = Append.FromString(request)
                self._commit = append.commit
                if append.entries:
                    self._unwritten.extend(append.entries)
                    self._has_unwritten.set()


async def run_node(setup: Setup) -> None:
    node = Node(setup)
    async with asyncio.TaskGroup() as group:
        if setup.index == 0:
            group.create_task(node.write_log())
            group.create_task(node.broadcast_commit())
            for index in (1, 2):
                group.create_task(node.replicate(index, setup.addresses[index]))
        else:
            methods: Any = {"Follow": grpc.stream_stream_rpc_method_handler(node.follow)}
            server = grpc.aio.server(
                handlers=[grpc.method_handlers_generic_handler("Bare", methods)]
            )
            server.add_insecure_port(setup.addresses[setup.index])
            await server.start()
        await serve(node.propose, node.state)


if __name__ == "__main__":
    run_process(run_node)
