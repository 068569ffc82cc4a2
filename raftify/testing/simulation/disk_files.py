"""What a simulated disk stores, and the access of one process to it.

The classes `Stored...` and `Tables` have the data, which outlives a process. The classes
`Simulated...` implement the interfaces of the real storage for one process. Its `DiskHandle`
decides whether an operation fails or crashes. There are three kinds of data:

- Files. The content of a file is durable after a sync of the file, its name after a sync of the
  folder. A power failure loses the rest completely or partly: bytes at the end of a file are
  missing or zero, and each unsynced creation, renaming or removal of a file has either happened or
  not.
- The records of LMDB. A write transaction is atomic and durable, as in LMDB: LMDB writes changed
  pages to unused places, and activates them at the end by writing and syncing a meta page.
- The tail file. A crash tears its write at sector boundaries.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import threading
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final

from raftify.errors import StorageError, StorageFull
from raftify.storage.backend import FULL_ERRORS, UNLIMITED, StorageSpace, os_errors
from raftify.storage.key_value import SearchingCursor
from raftify.storage.records.format import LOG_DB, META_DB, pack_key
from raftify.storage.records.tail import PAGE_BYTES

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

#: Called with a description and the content of each durable write.
OnPersisted = Callable[[str, Sequence[bytes]], None]

#: Number of transactions that can be undone, to simulate a disk that returns old data.
_MAX_UNDO: Final = 64
#: The same value as in `LmdbEnvironment`.
_HEADROOM_BYTES: Final = 16 << 20
_SECTOR_BYTES: Final = 512
_ZEROS: Final = bytes(PAGE_BYTES)


class ProcessIsDead(StorageError):
    """The process that uses this storage has crashed. Its storage rejects all calls."""


@dataclass(slots=True)
class DiskHealth:
    """The current faults of a disk.

    Attributes:
        room_bytes: bytes that can be written until the disk is full; None for no limit.
        fail_reads, fail_writes: True if all reads or writes fail.
        free_bytes: returns the unused part of `SimulatedDisk.size_bytes`.
    """

    room_bytes: int | None = None
    fail_reads: bool = False
    fail_writes: bool = False
    free_bytes: Callable[[], int] = lambda: UNLIMITED


class DiskHandle:
    """The access of one process to a disk, until its storage is closed or the process crashes."""

    def __init__(self, health: DiskHealth, random: Random, on_persisted: OnPersisted) -> None:
        self.alive = True
        self.on_persisted = on_persisted
        self._health = health
        self._random = random
        self._operations_left = -1
        self._crash: Callable[[], None] = self.check_alive

    def crash_after(self, operations: int, crash: Callable[[], None]) -> None:
        """Call `crash` during a write, after `operations` more writes. -1 cancels this."""
        self._operations_left = operations
        self._crash = crash

    @property
    def crash_is_set(self) -> bool:
        return self._operations_left >= 0

    def check_alive(self) -> None:
        if not self.alive:
            raise ProcessIsDead("this process has crashed: open the disk again")

    def read_error(self) -> int:
        """Return the errno of a read at this moment; 0 if it succeeds."""
        self.check_alive()
        return errno.EIO if self._health.fail_reads else 0

    def write_error(self, size_bytes: int, growth_bytes: int = 0) -> int:
        """Return the errno of a write of `size_bytes` at this moment; 0 if it succeeds.

        The write enlarges its file by `growth_bytes`.
        """
        self.check_alive()
        health = self._health
        if health.fail_writes:
            return errno.EIO
        if growth_bytes > health.free_bytes():
            return errno.ENOSPC
        if health.room_bytes is not None:
            if size_bytes >= health.room_bytes:
                return errno.ENOSPC
            health.room_bytes -= size_bytes
        return 0

    def write(self, *, keep: Callable[[], None], drop: Callable[[], None]) -> None:
        """Execute a write by calling `keep`.

        If a crash is scheduled for this write, call either `keep` or `drop` at random, then crash.

        Raises:
            ProcessIsDead: the process has crashed, during this write or earlier.
        """
        self.check_alive()
        if self._operations_left != 0:
            self._operations_left -= 1
            return keep()
        (keep if self._random.random() < 0.5 else drop)()
        self._operations_left = -1
        self._crash()
        return self.check_alive()


# -- files -----------------------------------------------------------------------------------


class StoredFile:
    """The content of a file."""

    __slots__ = ("data", "synced_bytes")

    def __init__(self) -> None:
        self.data = bytearray()
        self.synced_bytes = 0

    def lose_power(self, random: Random) -> None:
        """Keep the synced data. Keep a random part of the rest."""
        lost_from = random.randint(self.synced_bytes, len(self.data))
        if random.random() < 0.5:
            del self.data[lost_from:]
        else:
            # The new size has reached the disk, the data has not.
            self.data[lost_from:] = bytes(len(self.data) - lost_from)
        self.synced_bytes = len(self.data)


@dataclass(frozen=True, slots=True)
class _Renaming:
    """Renames a file. Creates it if `before` is empty, and removes it if `name` is empty."""

    before: str
    name: str
    file: StoredFile | None

    def apply(self, names: dict[str, StoredFile]) -> None:
        if self.before:
            names.pop(self.before, None)
        if self.name and self.file is not None:
            names[self.name] = self.file


class StoredFolder:
    """The files of a folder by name: the current ones, and those after a power failure."""

    def __init__(self) -> None:
        self.names: dict[str, StoredFile] = {}
        self._durable: dict[str, StoredFile] = {}
        self._unsynced: list[_Renaming] = []

    def change(self, change: _Renaming) -> None:
        change.apply(self.names)
        self._unsynced.append(change)

    def sync(self) -> None:
        """Make all file names durable."""
        self._unsynced.clear()
        self._durable = dict(self.names)

    def image(self) -> Mapping[str, StoredFile]:
        """Return the durable files by name. The mapping is never modified, only replaced."""
        return self._durable

    def restore(self, image: Mapping[str, StoredFile]) -> None:
        """Replace all file names by those of `image`, durably."""
        self.names = dict(image)
        self.sync()

    def lose_power(self, random: Random) -> None:
        """Keep the synced files and names. Keep each other change of a name at random."""
        names = dict(self._durable)
        for change in self._unsynced:
            if random.random() < 0.5:
                change.apply(names)
        for file in names.values():
            file.lose_power(random)
        self.restore(names)


class SimulatedFolder:
    """Implements `Directory` for one process."""

    def __init__(self, path: Path, stored: StoredFolder, handle: DiskHandle) -> None:
        self.path = path
        self._stored = stored
        self._handle = handle

    def make(self) -> None:
        self._handle.check_alive()

    def names(self) -> list[str]:
        _check(self._handle.read_error())
        return [*self._stored.names]

    def size(self, name: str) -> int:
        _check(self._handle.read_error())
        return len(self._find(name).data)

    def create(self, name: str) -> SimulatedFile:
        _check(self._handle.write_error(0))
        if name in self._stored.names:
            raise _os_error(errno.EEXIST)
        file = StoredFile()
        self._change(_Renaming("", name, file))
        return SimulatedFile(file, self._handle)

    def open(self, name: str) -> SimulatedReader:
        _check(self._handle.read_error())
        return SimulatedReader(self._find(name), self._handle)

    def rename(self, name: str, new_name: str) -> None:
        _check(self._handle.write_error(0))
        self._change(_Renaming(name, new_name, self._find(name)))

    def remove(self, name: str) -> None:
        # Removing files is possible on a full disk.
        self._handle.check_alive()
        if name in self._stored.names:
            self._change(_Renaming(name, "", None))

    def sync(self) -> None:
        with os_errors(self.path, "sync the directory"):
            _check(self._handle.write_error(0))

        def keep() -> None:
            self._stored.sync()
            self._handle.on_persisted(
                "names synced", [name.encode() for name in self._stored.names]
            )

        self._handle.write(keep=keep, drop=_do_nothing)

    def _change(self, change: _Renaming) -> None:
        self._handle.write(keep=lambda: self._stored.change(change), drop=_do_nothing)

    def _find(self, name: str) -> StoredFile:
        try:
            return self._stored.names[name]
        except KeyError:
            raise _os_error(errno.ENOENT) from None


class SimulatedFile:
    """Implements `NewFile`."""

    def __init__(self, file: StoredFile, handle: DiskHandle) -> None:
        self._file = file
        self._handle = handle

    def write(self, data: bytes, /) -> int:
        _check(self._handle.write_error(len(data), len(data)))
        self._handle.write(keep=lambda: self._file.data.extend(data), drop=_do_nothing)
        return len(data)

    def sync(self) -> None:
        _check(self._handle.write_error(0))

        def keep() -> None:
            size, synced = len(self._file.data), self._file.synced_bytes
            self._file.synced_bytes = size
            self._handle.on_persisted(
                f"file of {size} bytes synced", [bytes(self._file.data[synced:])]
            )

        self._handle.write(keep=keep, drop=_do_nothing)

    def close(self) -> None:
        """Do nothing: closing a file does not sync it."""


class SimulatedReader:
    """Implements `OpenFile`. It remains readable after its name was removed."""

    def __init__(self, file: StoredFile, handle: DiskHandle) -> None:
        self._bytes = io.BytesIO(file.data)
        self._handle = handle
        self.seek = self._bytes.seek
        self.tell = self._bytes.tell
        self.fileno = self._bytes.fileno
        self.close = self._bytes.close

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        _check(self._handle.read_error())
        return self._bytes.readinto(buffer)

    def readall(self) -> bytes:
        _check(self._handle.read_error())
        return self._bytes.read()


def _check(number: int) -> None:
    if number:
        raise _os_error(number)


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _do_nothing() -> None:
    """Drop a write."""


# -- the LMDB environment --------------------------------------------------------------------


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
        if before is not None:
            self.size_bytes -= len(key) + len(before)
        if value is not None:
            self.size_bytes += len(key) + len(value)
            self.values[key] = value
            if before is None:
                insort(self.keys, key)
        elif before is not None:
            del self.values[key]
            del self.keys[bisect_left(self.keys, key)]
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

    space: Callable[[], StorageSpace] | None = None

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


# -- the tail file ---------------------------------------------------------------------------


class SimulatedTailFile:
    """Implements `TailFile` for one process. The table has no pages that were never written."""

    #: Smaller than on a real disk, so that short runs also reach the end of the file.
    size_bytes = 32 * PAGE_BYTES

    def __init__(
        self,
        path: Path,
        tables: Tables,
        handle: DiskHandle | None = None,
        random: Random | None = None,
        folder_image: Callable[[], object] = dict,
    ) -> None:
        """Without `handle`, only `read` works, and no fault affects it."""
        self.path = path
        self._tables, self._handle, self._folder_image = tables, handle, folder_image
        self._random = random or Random(0)

    def read(self) -> bytes:
        if self._handle is not None:
            _check(self._handle.read_error())
        pages = self._tables.tail
        keys = _page_keys(self.size_bytes if pages.keys else 0)
        return b"".join([pages.values.get(key, _ZEROS) for key in keys])

    def create(self, data: bytes) -> None:
        self.remove()
        starts = range(0, len(data), PAGE_BYTES)
        self._write({at: page for at in starts if (page := data[at : at + PAGE_BYTES]) != _ZEROS})

    def write(self, offsets: tuple[int, int], data: bytes) -> None:
        self._write(dict.fromkeys(offsets, data))

    def _write(self, parts: Mapping[int, bytes]) -> None:
        assert self._handle is not None
        pages = {
            pack_key(offset + at): data[at : at + PAGE_BYTES]
            for offset, data in parts.items()
            for at in range(0, len(data), PAGE_BYTES)
        }
        without_padding = sum(len(page.rstrip(b"\0")) for page in pages.values())
        _check(self._handle.write_error(without_padding))

        def tear() -> None:
            self._store({key: self._torn(key, page) for key, page in pages.items()})

        self._handle.write(keep=lambda: self._store(pages), drop=tear)

    def _torn(self, key: bytes, new: bytes) -> bytes:
        """Return a page in which each sector is old, new or garbage."""
        old, random = self._tables.tail.values.get(key, _ZEROS), self._random
        return b"".join(
            random.choice((old, new, random.randbytes(PAGE_BYTES)))[at : at + _SECTOR_BYTES]
            for at in range(0, PAGE_BYTES, _SECTOR_BYTES)
        )

    def _store(self, pages: Mapping[bytes, bytes | None]) -> None:
        assert self._handle is not None
        tables, table = self._tables, self._tables.tail
        changes = [KeyChange(table, key, table.put(key, page)) for key, page in pages.items()]
        tables.commits.append(Commit(tables.last_txn_id + 1, changes, self._folder_image()))
        self._handle.on_persisted(f"{len(pages)} tail pages", [p or b"" for p in pages.values()])

    def sync(self) -> None:
        """Do nothing: a write that a crash has not torn is durable."""

    def check(self) -> None:
        """Do nothing: no other program changes a simulated disk."""

    def remove(self) -> None:
        assert self._handle is not None
        if pages := dict.fromkeys(self._tables.tail.keys):
            self._handle.write(keep=lambda: self._store(pages), drop=_do_nothing)

    def close(self) -> None:
        """Do nothing: closing a file does not change it."""


@cache
def _page_keys(size_bytes: int) -> list[bytes]:
    return [pack_key(at) for at in range(0, size_bytes, PAGE_BYTES)]
