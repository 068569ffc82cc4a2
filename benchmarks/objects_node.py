"""A node for `benchmarks.objects`. The option `machine` selects the implementation."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import astuple, dataclass, field
from random import randrange
from time import perf_counter
from typing import Any

from benchmarks.load import Round, run_round
from benchmarks.process import Setup, create_node, raft_config, run_process, serve
from raftify import AbstractStateMachine, Config, Raft, State, Table, command, query

#: Seconds for which a busy program computes in each iteration of its event loop.
BUSY_SECONDS = 0.001
_FILL_STEP = 5000

Call = Callable[..., Awaitable[object]]


@dataclass(slots=True)
class Account:
    balance: int
    owner: str = ""
    currency: str = "EUR"
    is_active: bool = True
    tags: list[str] = field(default_factory=list)


class Bank(State):
    accounts: Table[str, Account]
    jobs: Table[int, int]
    count: int = 0

    @command
    def fill(self, start: int, stop: int) -> None:
        for number in range(start, stop):
            self.accounts[f"account-{number:07}"] = Account(100, f"owner {number}")
            self.jobs[-number] = number

    @command
    def counter(self) -> int:
        self.count += 1
        return self.count

    @command
    def transfer(self, source: str, target: str, amount: int) -> int:
        self.accounts[source].balance -= amount
        self.accounts[target].balance += amount
        self.count += 1
        return self.count

    @command
    def queue(self) -> int:
        self.count += 1
        self.jobs[self.count] = 0
        return self.jobs.pop(next(iter(self.jobs)))

    @query
    def balance(self, name: str) -> int:
        return self.accounts[name].balance


class HandWrittenBank(AbstractStateMachine):
    """The same commands on objects in memory, with JSON, and without sessions or a rollback."""

    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}
        self.jobs: dict[int, int] = {}
        self.count = 0

    def apply(self, data: bytes) -> bytes:
        name, *arguments = json.loads(data)
        return json.dumps(getattr(Bank, name).__wrapped__(self, *arguments)).encode()

    def query(self, data: bytes) -> bytes:
        return self.apply(data)

    def snapshot(self) -> bytes:
        accounts = {name: astuple(account) for name, account in self.accounts.items()}
        return json.dumps([accounts, self.count]).encode()

    def restore(self, data: bytes) -> None:
        accounts, self.count = json.loads(data)
        self.accounts = {name: Account(*values) for name, values in accounts.items()}


async def keep_busy() -> None:
    while True:
        end = perf_counter() + BUSY_SECONDS
        while perf_counter() < end:
            pass
        await asyncio.sleep(0)


async def serve_node(
    raft: Raft, call: Call, read: Call, count: Callable[[], Awaitable[int]]
) -> None:
    size = 0

    def pick() -> str:
        return f"account-{randrange(size):07}"

    async def fill(accounts: int) -> None:
        nonlocal size
        while size < accounts:
            start, size = size, min(size + _FILL_STEP, accounts)
            await call("fill", start, size)

    async def write_named(in_flight: int, seconds: float, name: str, is_busy: bool) -> Round:  # noqa: FBT001 - from JSON
        def request(_: None) -> Awaitable[object]:
            return call(name, pick(), pick(), 1) if name == "transfer" else call(name)

        busy = asyncio.create_task(keep_busy() if is_busy else asyncio.sleep(0))
        try:
            return await run_round(request, None, in_flight, seconds)
        finally:
            busy.cancel()

    async def read_named(in_flight: int, seconds: float, name: str) -> Round:
        return await run_round(lambda _: read(name, pick()), None, in_flight, seconds)

    async def state() -> dict[str, object]:
        return {"leader": raft.is_leader(), "term": raft.metrics().term, "writes": await count()}

    await serve(lambda _: call("counter"), fill, write_named, read_named, state)


async def run_node(setup: Setup) -> None:
    kind = setup.options["machine"]
    place: dict[str, Any] = {
        "address": setup.addresses[setup.index],
        "cluster": setup.addresses,
        "data_dir": setup.directory,
        "config": Config(raft_config=raft_config()),
    }
    if kind == "hand-written":
        async with Raft.open(machine := HandWrittenBank(), **place) as raft:
            await serve_node(
                raft,
                lambda *call: raft.propose(json.dumps(call).encode()),
                lambda *call: raft.query(json.dumps(call).encode()),
                lambda: asyncio.sleep(0, machine.count),
            )
        return
    async with create_node(Bank, setup, is_served=kind == "served") as node:
        await serve_node(
            node.raft,
            lambda name, *arguments: node.call(getattr(Bank, name), *arguments),
            lambda name, *arguments: node.read(getattr(Bank, name), *arguments),
            lambda: node.with_options(stale=True).read(lambda bank: bank.count),
        )


if __name__ == "__main__":
    run_process(run_node)
