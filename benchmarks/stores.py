"""A node or a client of a key-value store with typed entries.

`benchmarks.process` has the protocol. The argument "sqlite" selects the store in SQLite. Both
stores also count the applied entries, because the driver checks that number.
"""

from __future__ import annotations

import itertools
import json
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from benchmarks.load import KEYS, PAYLOAD
from benchmarks.node import create_node
from benchmarks.process import Setup, run_process, serve, state_of
from raftify import AbstractLogEntry, AbstractStateMachine, create_client

_VALUE = "v" * len(PAYLOAD)
_TABLES = """
CREATE TABLE items (key TEXT PRIMARY KEY, value TEXT NOT NULL);
CREATE TABLE applied (entry_index INTEGER);
INSERT INTO applied VALUES (0);
"""
_SET = "INSERT INTO items VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"


@dataclass
class SetCommand(AbstractLogEntry[str]):
    key: str
    value: str


class HashStore(AbstractStateMachine):
    """The store of the README."""

    entry_type = SetCommand

    def __init__(self) -> None:
        self.applied = 0
        self.values: dict[str, str] = {}

    async def apply(self, entry: SetCommand) -> str:
        self.applied += 1
        self.values[entry.key] = entry.value
        return entry.value

    async def snapshot(self) -> bytes:
        return json.dumps([self.applied, self.values]).encode()

    async def restore(self, data: bytes) -> None:
        self.applied, self.values = json.loads(data)


class SqliteStore(AbstractStateMachine):
    """The same store in a new file, with the settings of examples/sqlite_counters.py."""

    entry_type = SetCommand

    def __init__(self, path: str) -> None:
        self.applied = 0
        self._database = sqlite3.connect(path, check_same_thread=False)
        self._database.execute("PRAGMA journal_mode = WAL")
        self._database.execute("PRAGMA synchronous = NORMAL")
        self._database.executescript(_TABLES)

    @contextmanager
    def batch(self) -> Iterator[None]:
        with self._database:
            yield
            self._database.execute("UPDATE applied SET entry_index = ?", (self.entry_index,))

    def apply(self, entry: SetCommand) -> str:
        self.applied += 1
        self._database.execute(_SET, (entry.key, entry.value))
        return entry.value

    def applied_index(self) -> int:
        return int(self._database.execute("SELECT entry_index FROM applied").fetchone()[0])

    def snapshot(self) -> bytes:
        items = self._database.execute("SELECT key, value FROM items").fetchall()
        return json.dumps([self.applied, items]).encode()

    def restore(self, data: bytes) -> None:
        self.applied, items = json.loads(data)
        with self.batch():
            self._database.execute("DELETE FROM items")
            self._database.executemany(_SET, items)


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
