"""State machines and entries with the basic features.

Each module of state machines has two tables. `MACHINES` creates a state machine for a data
directory. `ENTRIES` creates an entry or a query from a running number.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from random import Random
from typing import Any

from benchmarks.load import KEYS
from benchmarks.node import Counter
from raftify import (
    AbstractLogEntry,
    AbstractStateMachine,
    DataclassStateMachine,
    RejectEntry,
    SqliteStateMachine,
)

SCHEMA = "CREATE TABLE items (key TEXT PRIMARY KEY, value TEXT NOT NULL)"
UPSERT = "INSERT INTO items VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
SELECT = "SELECT value FROM items WHERE key = ?"
_RANDOM_BYTES = Random(0).randbytes(100_000)


@dataclass
class Put(AbstractLogEntry[None]):
    key: str
    value: str
    ttl: int = 0


@dataclass
class Blob(AbstractLogEntry[None]):
    value: bytes


@dataclass
class Line:
    product: str
    price: Decimal
    note: str = ""


@dataclass
class Order(AbstractLogEntry[None]):
    """It has a default in a nested class."""

    lines: list[Line]


@dataclass
class Refuse(AbstractLogEntry[None]):
    key: str


@dataclass
class Get(AbstractLogEntry[bool]):
    key: str


@dataclass
class Store(DataclassStateMachine):
    """Its methods run on the event loop."""

    entry_type = Put | Blob | Order | Refuse
    query_type = Get
    items: dict[str, Put] = field(default_factory=dict)

    async def apply(self, entry: object) -> None:
        _change(self.items, entry)

    async def query(self, query: Get) -> bool:
        return self.has(query.key)

    def has(self, key: str) -> bool:
        return key in self.items


@dataclass
class ThreadStore(DataclassStateMachine):
    """The same with plain functions, which run on the thread of the state machine."""

    entry_type = Put | Blob | Order | Refuse
    query_type = Get
    items: dict[str, Put] = field(default_factory=dict)

    def apply(self, entry: object) -> None:
        _change(self.items, entry)

    def query(self, query: Get) -> bool:
        return self.has(query.key)

    def has(self, key: str) -> bool:
        return key in self.items


def _change(items: dict[str, Put], entry: object) -> None:
    if isinstance(entry, Put):
        items[entry.key] = entry
    elif isinstance(entry, Refuse):
        raise RejectEntry("sold out")


class SqlStore(SqliteStateMachine):
    entry_type = Put
    query_type = Get
    schema = SCHEMA

    def apply(self, entry: Put) -> None:
        self.db.execute(UPSERT, (entry.key, entry.value))

    def query(self, query: Get) -> bool:
        return self.has(query.key)

    def has(self, key: str) -> bool:
        return self.db.execute(SELECT, (key,)).fetchone() is not None


def key_of(number: int) -> str:
    return KEYS[number % len(KEYS)]


def put(number: int, size: int = 100) -> Put:
    """Return a write whose value changes, because SQLite does not write an unchanged page."""
    return Put(key_of(number), str(number).ljust(size, "v"))


def order(lines: int) -> Order:
    return Order([Line(f"product {number}", Decimal("9.95")) for number in range(lines)])


_SMALL_ORDER, _LARGE_ORDER = order(3), order(300)

MACHINES: dict[str, Callable[[str], AbstractStateMachine]] = {
    "bytes": lambda _: Counter(),
    "async": lambda _: Store(),
    "def": lambda _: ThreadStore(),
    "sqlite": lambda directory: SqlStore(f"{directory}.sqlite"),
}
ENTRIES: dict[str, Callable[[int], Any]] = {
    "100 raw bytes": lambda _: _RANDOM_BYTES[:100],
    "100 kB of raw bytes": lambda _: _RANDOM_BYTES,
    "small": put,
    "100 kB of text": lambda number: put(number, 100_000),
    "100 kB of bytes": lambda _: Blob(_RANDOM_BYTES),
    "3 nested objects": lambda _: _SMALL_ORDER,
    "300 nested objects": lambda _: _LARGE_ORDER,
    "rejected": lambda number: Refuse(key_of(number)),
    "get": lambda number: Get(key_of(number)),
}
