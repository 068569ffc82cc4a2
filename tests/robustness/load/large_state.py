"""A node or a client for `benchmarks.records`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from random import randrange
from time import perf_counter

from benchmarks.process import Setup, run_process, serve
from raftify import Client, Config, Node, State, Table, command

_BATCH = 10_000
_INVOICE_BATCH = 2500


@dataclass
class Invoice:
    customer: str
    total: Decimal
    issued: datetime
    lines: list[dict[str, int]]
    note: str


class Archive(State):
    documents: Table[int, bytes]
    invoices: Table[int, Invoice]
    writes: int = 0

    @command(time_limit=60)
    def fill(self, start: int, stop: int) -> None:
        documents = self.documents
        for number in range(start, stop):
            documents[number] = b"%0100d" % number

    @command(time_limit=60)
    def add_invoices(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            issued = datetime.fromtimestamp(1_800_000_000 + number, UTC)
            lines = [{"item": number % 997, "count": 1}, {"item": number % 991, "count": 2}]
            total = Decimal(number % 10_000).scaleb(-2)
            self.invoices[number] = Invoice(f"c{number % 5000}", total, issued, lines, "n" * 200)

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
        await node.raft.make_snapshot(timeout=600)

    async with Node(
        Archive,
        address=setup.addresses[setup.index],
        cluster=setup.addresses,
        data_dir=setup.directory,
        config=Config(**setup.options),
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

    async def add_invoices(records: int) -> None:
        for start in range(0, records, _INVOICE_BATCH):
            await client.call(Archive.add_invoices, start, min(start + _INVOICE_BATCH, records))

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
        commands = fill, add_invoices, write_until_end, end, clear
        await serve(lambda _: client.call(Archive.write, 0), *commands)


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
