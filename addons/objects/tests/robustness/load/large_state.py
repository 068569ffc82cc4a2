"""A node or a client for test_large_state.py."""

from __future__ import annotations

import asyncio
from random import randrange
from time import perf_counter

from benchmarks.process import Setup, run_process, serve
from raftify import Config
from raftify_objects import Client, Node, State, Table, command

_BATCH = 10_000


class Archive(State):
    documents: Table[int, bytes]
    writes: int = 0

    @command(time_limit=60)
    def fill(self, start: int, stop: int) -> None:
        documents = self.documents
        for number in range(start, stop):
            documents[number] = b"%0100d" % number

    @command
    def write(self, number: int) -> None:
        self.writes += 1
        self.documents[number] = b"%0100d" % self.writes

    @command
    def clear(self) -> None:
        self.documents.clear()


async def run_node(setup: Setup) -> None:
    async def state() -> dict[str, object]:
        writes = await node.with_options(stale=True).read(lambda archive: archive.writes)
        return {"leader": node.raft.is_leader(), "term": node.raft.metrics().term, "writes": writes}

    async def count() -> int:
        await node.ready()
        return await node.read(lambda archive: len(archive.documents))

    async def snapshot() -> None:
        await node.raft.admin.make_snapshot(timeout=600)

    async with Node(
        Archive,
        address=setup.addresses[setup.index],
        cluster=setup.addresses,
        data_dir=setup.directory,
    ) as node:
        await serve(lambda _: node.call(Archive.write, 0), state, count, snapshot)


async def run_client(setup: Setup) -> None:
    ended = asyncio.Event()

    async def fill(records: int) -> None:
        starts = iter(range(0, records, _BATCH))

        async def send() -> None:
            for start in starts:
                await client.call(Archive.fill, start, min(start + _BATCH, records))

        await asyncio.gather(send(), send())

    async def write_until_end(records: int) -> tuple[int, float]:
        """Change one record at a time. Return the number of calls, and the slowest in seconds."""
        calls, slowest = 0, 0.0
        while not (calls and ended.is_set()):
            start = perf_counter()
            await client.call(Archive.write, randrange(records))
            calls, slowest = calls + 1, max(slowest, perf_counter() - start)
        ended.clear()
        return calls, slowest

    async def end() -> None:
        ended.set()

    async def clear() -> None:
        await client.call(Archive.clear)

    config = Config(proposal_timeout=120)
    async with Client(Archive, cluster=setup.addresses, config=config) as client:
        commands = fill, write_until_end, end, clear
        await serve(lambda _: client.call(Archive.write, 0), *commands)


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
