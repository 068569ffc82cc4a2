"""A simulated LMDB environment: tables of records, and the access of one process to them.

`SimulatedEnvironment` has the methods of `LmdbEnvironment`. A write transaction is atomic and
durable, as in LMDB: LMDB writes changed pages to unused places, and activates them at the end by
writing and syncing a meta page.
"""

from __future__ import annotations

import contextlib
import os
import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from raftify.errors import StorageError, StorageFull
from raftify.storage.backend import FULL_ERRORS
from raftify.storage.key_value.cursor import SearchingCursor
from raftify.storage.records.format import LOG_DB, META_DB
from raftify.testing.simulation.disk_files import DiskHandle

#: Number of transactions that can be undone, to simulate a disk that returns old data.
_MAX_UNDO: Final = 64
#: The same value as in `LmdbEnvironment`.
_HEADROOM_BYTES: Final = 16 << 20


class StoredTable:
    """Records sorted by key."""

    __slots__ = ("changes", "keys", "name", "size_bytes", "values")

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.keys: list[bytes] = []
        self.values: dict[bytes, bytes] = {}
        self.size_bytes = 0
        #: The number of calls of `put`.
        self.changes = 0

    def find(self, low: bytes, high: bytes, *, is_last: bool = False) -> tuple[bytes, bytes] | None:
        """Return the first record with a key in `[low, high)`, or the last one."""
        start, end = bisect_left(self.keys, low), bisect_left(self.keys, high)
        if start >= end:
            return None
        key = self.keys[end - 1 if is_last else start]
        return key, self.values[key]

    def put(self, key: bytes, value: bytes | None) -> bytes | None:
        """Store `value`, or remove the record if `value` is None. Return the previous value."""
        self.changes += 1
        before = self.values.get(key)
        if value is None:
            if before is not None:
                del self.values[key]
                del self.keys[bisect_left(self.keys, key)]
                self.size_bytes -= len(key) + len(before)
            return before
        if before is None:
            if not self.keys or self.keys[-1] < key:
                self.keys.append(key)
            else:
                self.keys.insert(bisect_left(self.keys, key), key)
            self.size_bytes += len(key) + len(value)
        else:
            self.size_bytes += len(value) - len(before)
        self.values[key] = value
        return before


@dataclass(slots=True)
class KeyChange:
    """A changed record, with its value `before` the change; None if it did not exist."""

    table: StoredTable
    key: bytes
    before: bytes | None


@dataclass(slots=True, eq=False)
class Commit:
    """A committed transaction, with the data to undo it.

    Attributes:
        number: the id of the transaction. A write to the tail file has that of the next one.
        folder: the snapshot files before the transaction, see `StoredFolder.image`.
    """

    number: int
    changes: list[KeyChange]
    folder: Any = None


@dataclass(slots=True)
class Tables:
    """The committed records, and the last transactions.

    Attributes:
        tail: the pages of the tail file by their offset; see `SimulatedTailFile`.
        last_txn_id: id of the last committed transaction.
        peak_bytes: maximum size so far. The file of an LMDB environment never shrinks.
    """

    log: StoredTable = field(default_factory=lambda: StoredTable(LOG_DB))
    meta: StoredTable = field(default_factory=lambda: StoredTable(META_DB))
    tail: StoredTable = field(default_factory=lambda: StoredTable(b"tail"))
    last_txn_id: int = 0
    peak_bytes: int = 0
    commits: deque[Commit] = field(default_factory=lambda: deque(maxlen=_MAX_UNDO))

    @property
    def size_bytes(self) -> int:
        return self.log.size_bytes + self.meta.size_bytes

    def all_records(self) -> list[tuple[StoredTable, bytes]]:
        """Return the table and key of every record, in a fixed order."""
        return [(table, key) for table in (self.log, self.meta) for key in table.keys]

    def commit(self, changes: list[KeyChange], folder: object) -> None:
        """Add a transaction whose changes are already in the tables."""
        self.last_txn_id += 1
        self.commits.append(Commit(self.last_txn_id, changes, folder))
        self.peak_bytes = max(self.peak_bytes, self.size_bytes)


def undo(changes: list[KeyChange]) -> None:
    """Revert `changes`, which must be in the order in which they were made."""
    for change in reversed(changes):
        change.table.put(change.key, change.before)


class SimulatedEnvironment:
    """Implements `Environment` for one process.

    A lock excludes concurrent transactions, so that each one sees a consistent state.
    """

    def __init__(
        self,
        path: Path,
        tables: Tables,
        handle: DiskHandle,
        map_size: int,
        folder_image: Callable[[], object],
    ) -> None:
        """Open `tables`. `folder_image` returns the current snapshot files, for `Commit.folder`."""
        self.path = path
        self._folder_image = folder_image
        self.log_db = tables.log
        self.meta_db = tables.meta
        self._tables = tables
        self._handle = handle
        self._map_size = map_size
        self._headroom = 0
        self._lock = threading.RLock()
        self._open = True

    @contextlib.contextmanager
    def reading(self) -> Iterator[SimulatedTransaction]:
        """Begin a read transaction."""
        with self._lock:
            self._check_open()
            self._check_error(self._handle.read_error(), "read")
            yield SimulatedTransaction(self._tables.last_txn_id, None)

    @contextlib.contextmanager
    def writing(self) -> Iterator[SimulatedTransaction]:
        """Begin a write transaction. It is durable at the end of the block. An error undoes it."""
        with self._lock:
            self._check_open()
            self._handle.check_alive()
            tables = self._tables
            image = self._folder_image()
            changes: list[KeyChange] = []
            try:
                yield SimulatedTransaction(tables.last_txn_id + 1, changes)
                self._check_room()
                growth = tables.size_bytes - tables.peak_bytes
                number = self._handle.write_error(_written_bytes(changes), growth)
                self._check_error(number, "write to")
            except BaseException:
                undo(changes)
                raise
            self._handle.write(
                keep=lambda: self._commit(changes, image), drop=lambda: undo(changes)
            )

    def _commit(self, changes: list[KeyChange], image: object) -> None:
        self._tables.commit(changes, image)
        self._handle.on_persisted(
            f"{len(changes)} changes", [part for c in changes for part in _after(c)]
        )

    def last_txn_id(self) -> int:
        """Return the id of the last committed transaction."""
        return self._tables.last_txn_id

    def is_more_than_half_full(self) -> bool:
        """Return True if the data has ever used more than half of the map size."""
        return self._tables.peak_bytes > self._map_size // 2

    @contextlib.contextmanager
    def reserved_space(self) -> Iterator[None]:
        """Allow transactions to exceed the map size, so that a full log can delete records."""
        self._headroom = _HEADROOM_BYTES
        try:
            yield
        finally:
            self._headroom = 0

    def reader_check(self) -> None:
        """Do nothing: the readers of a dead process leave no locks here."""

    def close(self) -> None:
        with self._lock:
            self._open = False

    def _check_open(self) -> None:
        if not self._open:
            raise StorageError(f"{self.path} is closed")

    def _check_error(self, number: int, doing: str) -> None:
        """Raise the error for `number`, an errno. Do nothing if it is 0."""
        if number in FULL_ERRORS:
            raise StorageFull(
                f"cannot {doing} {self.path}: {os.strerror(number)}. Free space on the disk. "
                "Nothing was written"
            )
        if number:
            raise StorageError(f"cannot {doing} {self.path}: {os.strerror(number)}")

    def _check_room(self) -> None:
        if self._tables.size_bytes > self._map_size + self._headroom:
            raise StorageFull(
                f"{self.path} has reached its limit of {self._map_size:,} bytes: increase "
                "lmdb_map_size and restart the node, or take snapshots more often. "
                "Nothing was written"
            )


def _written_bytes(changes: list[KeyChange]) -> int:
    """Return the total size of the values that were written."""
    values = [change.table.values.get(change.key) for change in changes]
    return sum(len(value) for value in values if value is not None)


def _after(change: KeyChange) -> tuple[bytes, ...]:
    """Return table, key and value of a changed record. There is no value if it was removed."""
    value = change.table.values.get(change.key)
    record = (change.table.name, change.key)
    return record if value is None else (*record, value)


class SimulatedTransaction:
    """Implements `Transaction`. A write transaction records its changes."""

    __slots__ = ("_changes", "_id")

    def __init__(self, txn_id: int, changes: list[KeyChange] | None) -> None:
        self._id = txn_id
        self._changes = changes

    def id(self) -> int:
        return self._id

    def stat(self, db: StoredTable) -> dict[str, int]:
        return {"entries": len(db.keys)}

    def get(self, key: bytes, *, db: StoredTable) -> bytes | None:
        return db.values.get(key)

    def put(self, key: bytes, value: bytes, *, append: bool = False, db: StoredTable) -> bool:
        if append and db.keys and db.keys[-1] >= key:
            raise StorageError(f"record {key!r} is not after the last one in {db.name!r}")
        self.change(db, key, bytes(value))
        return True

    def delete(self, key: bytes, *, db: StoredTable) -> bool:
        return self.change(db, key, None) is not None

    def drop(self, db: StoredTable, delete: bool = True) -> None:  # noqa: FBT001, FBT002 - LMDB's
        if delete:
            raise StorageError("a simulated database cannot be deleted, only emptied")
        for key in [*reversed(db.keys)]:
            self.change(db, key, None)

    def cursor(self, db: StoredTable) -> SearchingCursor:
        return SearchingCursor(db.find, lambda key, _value: self.change(db, key, None))

    def change(self, table: StoredTable, key: bytes, value: bytes | None) -> bytes | None:
        """Store `value`, or remove the record if it is None. Return the previous value."""
        if self._changes is None:
            raise StorageError("a read transaction cannot write")
        before = table.put(key, value)
        self._changes.append(KeyChange(table, key, before))
        return before
