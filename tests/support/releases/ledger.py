"""A ledger with several releases, in several styles, and the oracle that judges its results.

The result of an entry is its booked amount and the total so far. So a final state fits only one
result for each entry. By default, `apply` has a bug: it raises KeyError for a key that begins with
"bad", after it has changed the state.

| Release  | Version | Change |
|----------|---------|--------|
| old      | 1       | |
| declared | 2       | a fee, a limit, cents, other snapshots and digests, and the class `Book2` |
| cleanup  | 3       | follows "declared", without `Book` and without the code of version 1 |
| skipping | 3       | like "declared", with two steps of `migrate` |
| forgot   | 1       | the fee and the limit, without a version |
| harmless | 1       | the class `Book2`, and another digest |
"""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from typing import Any

from raftify import AbstractLogEntry, AbstractStateMachine, RejectEntry
from raftify.state_machine.entries import EntryType


@dataclass
class Book(AbstractLogEntry[list[int]]):
    key: str
    amount: int


@dataclass
class Book2(AbstractLogEntry[list[int]]):
    """The successor of `Book`, with a renamed field."""

    key: str
    quantity: int


#: By release: its entry classes, its lowest version and its version.
RELEASES: dict[str, tuple[EntryType, int, int]] = {
    "old": (Book, 1, 1),
    "declared": (Book | Book2, 1, 2),
    "cleanup": (Book2, 2, 3),
    "skipping": (Book | Book2, 1, 3),
    "forgot": (Book, 1, 1),
    "harmless": (Book | Book2, 1, 1),
}


class Ledger(AbstractStateMachine):
    """The base of the styles. It has a plain `apply` and no digest."""

    def __init__(self, release: str) -> None:
        self.release = release
        self.entry_type, self.min_machine_version, self.machine_version = RELEASES[release]
        self._rows: dict[str, int] = {}
        #: Returns True if `apply` raises for a key.
        self.fails: Callable[[str], bool] = lambda key: key.startswith("bad")
        #: The version for which `migrate` raises, or 0.
        self.broken_version = 0
        #: The number of calls of `restore` and of `migrate`.
        self.calls = Counter[str]()

    @property
    def unit(self) -> int:
        """The stored value of one euro."""
        return 100 if self.cluster_version >= 2 else 1

    def book(self, key: str, amount: int) -> list[int]:
        if self.cluster_version >= 2 or self.release == "forgot":
            if amount > 80:
                raise RejectEntry("too much")
            amount -= 1
        self.add_row(key, amount * self.unit)
        if self.fails(key):
            raise KeyError(key)
        return [amount, sum(self.rows().values()) // self.unit]

    def apply(self, entry: Any) -> Any:
        return self.book(*astuple(entry))

    def migrate(self) -> Any:
        self.calls["migrate"] += 1
        if self.cluster_version == 2:
            self.set_rows({key: 100 * value for key, value in self.rows().items()})
        if self.cluster_version == self.broken_version:
            raise ZeroDivisionError

    def snapshot(self) -> bytes:
        return json.dumps({f"in 1/{self.unit} euro": self.rows()}).encode()

    def restore(self, data: bytes) -> None:
        self.calls["restore"] += 1
        self.set_rows(json.loads(data)[f"in 1/{self.unit} euro"])

    def euros(self) -> dict[str, float]:
        return {key: value / self.unit for key, value in self.rows().items()}

    def rows(self) -> dict[str, int]:
        """Return the stored values, in the order of the log."""
        return self._rows

    def add_row(self, key: str, value: int) -> None:
        self._rows[key] = value

    def set_rows(self, rows: dict[str, int]) -> None:
        self._rows = rows


class AsyncLedger(Ledger):
    async def apply(self, entry: Any) -> Any:
        return super().apply(entry)


class CheckedLedger(Ledger):
    def digest(self) -> bytes:
        is_indented = self.cluster_version >= 2 or self.release == "harmless"
        return json.dumps(self.rows(), indent=1 if is_indented else None).encode()


class BytesLedger(CheckedLedger):
    def __init__(self, release: str) -> None:
        super().__init__(release)
        self.entry_type = None

    def apply(self, entry: bytes) -> bytes:
        return json.dumps(self.book(*json.loads(entry))).encode()


class StoredLedger(CheckedLedger):
    """Has its state in `database`, which survives a simulated crash."""

    def __init__(self, release: str, database: sqlite3.Connection) -> None:
        super().__init__(release)
        self.database = database
        database.rollback()
        database.execute("CREATE TABLE IF NOT EXISTS rows (key, value)")

    @contextmanager
    def batch(self) -> Iterator[None]:
        with self.database:
            self.database.execute("BEGIN")
            yield
            self.database.execute(f"PRAGMA user_version = {self.entry_index}")

    def applied_index(self) -> int:
        return int(self.database.execute("PRAGMA user_version").fetchone()[0])

    def restore(self, data: bytes) -> None:
        with self.batch():
            super().restore(data)

    def rows(self) -> dict[str, int]:
        return dict(self.database.execute("SELECT key, value FROM rows ORDER BY rowid"))

    def add_row(self, key: str, value: int) -> None:
        self.database.execute("INSERT INTO rows VALUES (?, ?)", (key, value))

    def set_rows(self, rows: dict[str, int]) -> None:
        self.database.execute("DELETE FROM rows")
        self.database.executemany("INSERT INTO rows VALUES (?, ?)", rows.items())


class AtomicLedger(StoredLedger):
    """Undoes a failed entry itself."""

    has_atomic_apply = True

    def apply(self, entry: Any) -> Any:
        self.database.execute("SAVEPOINT entry")
        try:
            return super().apply(entry)
        except KeyError:
            self.database.execute("ROLLBACK TO entry")
            raise
        finally:
            self.database.execute("RELEASE entry")


def contradictions(results: Mapping[str, list[int] | None], ledger: Ledger) -> list[str]:
    """Return the keys whose acknowledged result does not fit `ledger`. None is a rejection."""
    expected = {}
    total = 0.0
    for key, value in ledger.euros().items():
        total += value
        expected[key] = [value, total]
    return [key for key, result in results.items() if expected.get(key) != result]
