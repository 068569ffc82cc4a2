"""A node or a client for `benchmarks.model`. The option `machine` selects the implementation."""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from time import perf_counter
from typing import Any

from benchmarks.process import Setup, run_process, serve
from raftify import AbstractStateMachine, Client, Config, Node, Raft, RejectEntry, State, command


@dataclass(slots=True)
class Customer:
    name: str
    number: int


class Bank(State):
    accounts: dict[str, int] = field(default_factory=dict)
    customers: dict[int, Customer] = field(default_factory=dict)

    @command
    def transfer(self, source: str, target: str, amount: int) -> int:
        self.accounts[source] = self.accounts.get(source, 0) - amount
        self.accounts[target] = self.accounts.get(target, 0) + amount
        return self.accounts[source]

    @command
    def add_customers(self, count: int) -> None:
        for number in range(len(self.customers), len(self.customers) + count):
            self.customers[number] = Customer(f"{number:0100}", number)


class HandWrittenBank(AbstractStateMachine):
    """The same operation with JSON, without exactly-once semantics and change notifications."""

    def __init__(self) -> None:
        self.accounts: dict[str, int] = {}

    def apply(self, data: bytes) -> bytes:
        match json.loads(data):
            case ["transfer", str(source), str(target), int(amount)]:
                self.accounts[source] = self.accounts.get(source, 0) - amount
                self.accounts[target] = self.accounts.get(target, 0) + amount
                return b"%d" % self.accounts[source]
        raise RejectEntry("not a transfer")

    def snapshot(self) -> bytes:
        return json.dumps(self.accounts).encode()

    def restore(self, data: bytes) -> None:
        self.accounts = json.loads(data)


class MinimalBank(HandWrittenBank):
    """A lower bound: no codec, and no check of the entry."""

    def apply(self, data: bytes) -> bytes:
        source, target, text = data.decode().split()
        self.accounts[source] = self.accounts.get(source, 0) - (amount := int(text))
        self.accounts[target] = self.accounts.get(target, 0) + amount
        return b"%d" % self.accounts[source]


async def run_node(setup: Setup) -> None:
    kind = setup.options["machine"]
    place: dict[str, Any] = {
        "address": setup.addresses[setup.index],
        "cluster": setup.addresses,
        "data_dir": setup.directory,
        "config": Config(**setup.options.get("config", {})),
    }
    machine = HandWrittenBank() if kind == "JSON" else MinimalBank()

    async def transfer(_: bytes) -> int:
        if kind == "State":
            return await node.call(Bank.transfer, "ann", "bob", 1)
        text = json.dumps(["transfer", "ann", "bob", 1]) if kind == "JSON" else "ann bob 1"
        return int(await raft.propose(text.encode()))

    async def state() -> dict[str, object]:
        bank = node.raft.state_machine().state if kind == "State" else machine
        metrics = raft.metrics()
        writes = bank.accounts.get("bob", 0)
        return {
            "leader": raft.is_leader(),
            "term": metrics.term,
            "writes": writes,
            "snapshot": metrics.snapshot,
        }

    async with AsyncExitStack() as stack:
        raft: Raft
        if kind == "State":
            node = await stack.enter_async_context(Node(Bank, **place))
            raft = node.raft
        else:
            raft = await stack.enter_async_context(Raft.open(machine, **place))
        await serve(transfer, state)


async def run_client(setup: Setup) -> None:
    async def transfer(_: bytes = b"") -> int:
        return await client.call(Bank.transfer, "ann", "bob", 1)

    async def add_customers(count: int) -> None:
        await client.call(Bank.add_customers, count)

    async def slowest_of(count: int) -> float:
        """Make `count` calls, one at a time. Return the seconds of the slowest."""
        slowest = 0.0
        for _ in range(count):
            start = perf_counter()
            await transfer()
            slowest = max(slowest, perf_counter() - start)
        return slowest

    async with Client(Bank, cluster=setup.addresses) as client:
        await serve(transfer, add_customers, slowest_of)


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
