"""A node or a client of a key-value store with typed entries.

`benchmarks.process` has the protocol. The argument "sqlite" selects the store in SQLite. Both
stores also count the applied entries, because the driver checks that number.
"""

from __future__ import annotations

import itertools
import sys
from dataclasses import dataclass, field

from benchmarks.load import KEYS, PAYLOAD
from benchmarks.node import create_node
from benchmarks.process import Setup, run_process, serve, state_of
from raftify import AbstractLogEntry, DataclassStateMachine, SqliteStateMachine, create_client

_VALUE = "v" * len(PAYLOAD)
_SET = "INSERT INTO items VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"


@dataclass
class SetCommand(AbstractLogEntry[str]):
    key: str
    value: str


@dataclass
class HashStore(DataclassStateMachine):
    """The store of the README."""

    entry_type = SetCommand
    applied: int = 0
    values: dict[str, str] = field(default_factory=dict)

    async def apply(self, entry: SetCommand) -> str:
        self.applied += 1
        self.values[entry.key] = entry.value
        return entry.value


class SqliteStore(SqliteStateMachine):
    """The same store in SQLite. Its counter is only in memory, because no node restarts."""

    entry_type = SetCommand
    schema = "CREATE TABLE items (key TEXT PRIMARY KEY, value TEXT NOT NULL)"
    applied = 0

    def apply(self, entry: SetCommand) -> str:
        self.applied += 1
        self.db.execute(_SET, (entry.key, entry.value))
        return entry.value


async def run_node(setup: Setup) -> None:
    async def state() -> dict[str, object]:
        return state_of(raft, store.applied)

    store = SqliteStore(f"{setup.directory}.sqlite") if "sqlite" in sys.argv else HashStore()
    keys = itertools.cycle(KEYS)
    async with create_node(setup, store) as raft:
        await serve(lambda _: raft.propose(SetCommand(next(keys), _VALUE)), state)


async def run_client(setup: Setup) -> None:
    keys = itertools.cycle(KEYS)
    async with create_client(setup.addresses) as client:
        await serve(lambda _: client.propose(SetCommand(next(keys), _VALUE)))


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
