"""`RocksEnvironment`, a RocksDB database with the same interface as an LMDB file.

`RecordStorage` needs two databases, numbered transactions and cursors. This module builds them from
RocksDB's single key space, its iterators and its write batches:

- The keys of `log` begin with "l", and those of `meta` with "m". The record "c" has the number of
  the last transaction and the number of blocks in `log`, which LMDB keeps itself.
- A transaction reads through a RocksDB iterator, which sees the database as it was when the
  iterator was created. The snapshots of rocksdict cannot be used for this: their iterators see
  later writes.
- A write transaction collects its changes in memory, and its own reads see them. The commit writes
  them as one batch, and then syncs RocksDB's write-ahead log.

RocksDB shows a batch to new iterators before the sync. For example, transaction 8 is written, and a
reader begins during its sync. The reader gets `_before_write`, an iterator that was created before
the write, and so it sees transaction 7.

The module also measures the space, and converts the errors of RocksDB to StorageErrors. Unlike
LMDB, RocksDB has no size limit.

Invariants:

- A read transaction sees only synced transactions.
- After a failed commit, all writes of this object fail, and readers see the state before that
  commit. The commit may still be on the disk, and then appears when the database is opened again.
- A database that has lost synced transactions does not open for writing (`last_synced.py`).
- Only one read transaction is open at a time, because readers can share `_before_write`.
"""

from __future__ import annotations

import contextlib
import struct
import threading
from bisect import bisect_left, insort
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Self

import rocksdict

from raftify.errors import StorageCorrupted, StorageError, StorageFull, StorageLocked
from raftify.storage.backend import RECOVERY_HINT, StorageSpace, disk_space
from raftify.storage.key_value.last_synced import LastSynced
from raftify.storage.records import format as schema

_LOG_PREFIX: Final = b"l"
_META_PREFIX: Final = b"m"
#: Record with two numbers: the last transaction, and the blocks in `log`.
_COUNTS_KEY: Final = b"c"
_COUNTS: Final = struct.Struct("<QQ")
#: Limits for RocksDB's diagnostic log. By default it keeps 1,000 files of unlimited size.
_INFO_LOG_FILES: Final = 2
_INFO_LOG_BYTES: Final = 1 << 20


class RocksEnvironment:
    """An `Environment` in a RocksDB database.

    A write transaction is one RocksDB write batch, which is synced to its write-ahead log. If that
    fails, the batch may still be stored (completely). This is known only when the database is
    opened again, so all further writes fail until then.
    """

    def __init__(
        self, path: Path, *, create: bool = False, readonly_at: Path | None = None
    ) -> None:
        """Open the database in the directory `path`.

        Args:
            path: directory of the database.
            create: create a new database.
            readonly_at: open the database read-only in this directory, which contains links to the
                files in `path`.
        """
        self.path = path
        self.log_db = _LOG_PREFIX
        self.meta_db = _META_PREFIX
        #: Held during each read transaction. `close` waits for it.
        self._read_lock = threading.Lock()
        #: An iterator with the state before the current commit. It is set from the start of a
        #: commit until its sync has succeeded, so it stays set after a failure.
        self._before_write: rocksdict.RdictIter | None = None
        #: None if the database is read-only.
        self._last_synced: LastSynced | None = None
        with self._translate_errors("open"), contextlib.ExitStack() as on_error:
            self._db = rocksdict.Rdict(
                str(path if readonly_at is None else readonly_at),
                _options(create=create),
                access_type=(
                    rocksdict.AccessType.read_write()
                    if readonly_at is None
                    else rocksdict.AccessType.read_only()
                ),
            )
            on_error.callback(self._db.close)
            self._txn_id, self._block_count = _unpack_counts(self._db.get(_COUNTS_KEY), path)
            if readonly_at is None:
                self._last_synced = LastSynced(path)
                on_error.callback(self._last_synced.close)
                self._last_synced.check(self._txn_id)
            on_error.pop_all()

    @contextlib.contextmanager
    def reading(self) -> Iterator[ReadTransaction]:
        with (
            self._read_lock,
            self._translate_errors("read"),
            contextlib.closing(ReadTransaction(self._synced_state())) as transaction,
        ):
            counts = _unpack_counts(transaction.get_key(_COUNTS_KEY), self.path)
            transaction.begin(*counts, counted_db=self.log_db)
            yield transaction

    def _synced_state(self) -> rocksdict.RdictIter:
        """Return an iterator that sees only synced transactions."""
        # The iterator is created before `_before_write` is read. In the other order, a commit could
        # begin between the two steps, and the iterator would see its batch before the sync.
        current = self._db.iter()
        return self._before_write or current

    @contextlib.contextmanager
    def writing(self) -> Iterator[WriteTransaction]:
        if self._before_write is not None:
            raise StorageError(
                f"an earlier write to {self.path} failed, and it is unknown whether it was stored: "
                "check the disk and its free space, then restart the node"
            )
        with (
            self._translate_errors("read"),
            contextlib.closing(WriteTransaction(self._db.iter())) as transaction,
        ):
            transaction.begin(self._txn_id + 1, self._block_count, counted_db=self.log_db)
            yield transaction
        self._commit(transaction)

    def _commit(self, transaction: WriteTransaction) -> None:
        txn_id, block_count = transaction.id(), transaction.count
        batch = rocksdict.WriteBatch(raw_mode=True)
        for prefix in transaction.dropped:
            batch.delete_range(prefix, _prefix_end(prefix))
        for key, value in transaction.changes.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        batch.put(_COUNTS_KEY, schema.pack_record(_COUNTS_KEY, _COUNTS.pack(txn_id, block_count)))
        self._before_write = self._db.iter()
        with self._translate_errors("write to"):
            # The sync is a separate call: with the option `sync`, `write` would hold the GIL while
            # it waits for the disk.
            self._db.write(batch)
            self._db.flush_wal(sync=True)
        self._before_write = None
        self._txn_id, self._block_count = txn_id, block_count
        if self._last_synced is not None:
            self._last_synced.record(txn_id)

    def last_txn_id(self) -> int:
        return self._txn_id

    def space(self) -> StorageSpace:
        # The tables in memory have about the size of the write-ahead log.
        names = ("rocksdb.total-sst-files-size", "rocksdb.cur-size-all-mem-tables")
        with self._read_lock, self._translate_errors("read"):
            log = sum(self._db.property_int_value(name) or 0 for name in names)
        return StorageSpace(*disk_space(self.path), log)

    def reclaim_space(self) -> None:
        with self._translate_errors("compact"):
            self._db.compact_range(None, None)

    def is_more_than_half_full(self) -> bool:
        """Return False, because RocksDB has no size limit and frees space in the background."""
        return False

    @contextlib.contextmanager
    def reserved_space(self) -> Iterator[None]:
        """Do nothing, because RocksDB has no size limit."""
        yield

    def reader_check(self) -> None:
        """Do nothing, because no other process reads the database."""

    def close(self) -> None:
        """Close the database, after a read transaction on another thread has ended."""
        with self._read_lock, self._translate_errors("close"):
            self._before_write = None
            if self._last_synced is not None:
                self._last_synced.close()
            self._db.close()

    @contextlib.contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except (rocksdict.DbClosedError, OSError) as error:
            raise StorageError(f"cannot {action} {self.path}: {error}") from error
        except Exception as error:
            # rocksdict raises plain Exceptions with the message of RocksDB.
            if type(error) is not Exception:
                raise
            raise self._translate(str(error), action) from error

    def _translate(self, message: str, action: str) -> StorageError:
        """Return the error for a message of RocksDB. rocksdict provides no error codes."""
        # The message contains paths, and the user's path can contain any word.
        words = message.replace(str(self.path), "")
        if "No space left" in words or "quota exceeded" in words:
            return StorageFull(f"cannot {action} {self.path}: {message}. Free some disk space")
        if "lock hold by" in words or "While lock file" in words:
            return StorageLocked(f"{self.path} is already open: {message}")
        if "Corruption" in words or "Invalid argument" in words:
            return StorageCorrupted(f"cannot {action} {self.path}: {message}. {RECOVERY_HINT}")
        return StorageError(f"cannot {action} {self.path}: {message}")


def _prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys that begin with `prefix`, which is one byte."""
    return bytes((prefix[0] + 1,))


class ReadTransaction:
    """A read-only `Transaction`."""

    def __init__(self, iterator: rocksdict.RdictIter) -> None:
        self._iterator = iterator
        self._id = 0
        self._counted_db = b""
        #: Number of records in the database `counted_db`.
        self.count = 0

    def begin(self, txn_id: int, count: int, *, counted_db: bytes) -> None:
        """Set the number of this transaction, and the number of records in `counted_db`."""
        self._id, self.count, self._counted_db = txn_id, count, counted_db

    def close(self) -> None:
        """Release the iterator.

        An iterator keeps the database locked, even after the database was closed. A traceback can
        keep this object and the local variables of its methods alive. So the attribute is deleted,
        and no method may store the iterator in a local variable.
        """
        del self._iterator

    def id(self) -> int:
        return self._id

    def get(self, key: bytes, *, db: bytes) -> bytes | None:
        return self.get_key(db + key)

    def get_key(self, key: bytes) -> bytes | None:
        """Return the value of a key that includes the prefix of its database."""
        found = self.at_or_after(key, key + b"\0")
        return None if found is None else found[1]

    def put(self, key: bytes, value: bytes, *, append: bool = False, db: bytes) -> bool:
        raise TypeError("this transaction is read-only")

    def delete(self, key: bytes, *, db: bytes) -> bool:
        raise TypeError("this transaction is read-only")

    def drop(self, db: bytes, delete: bool = True) -> None:  # noqa: FBT001, FBT002 - LMDB's
        raise TypeError("this transaction is read-only")

    def cursor(self, db: bytes) -> Cursor:
        return Cursor(self, db)

    def stat(self, db: bytes) -> dict[str, int]:
        """Return the number of records. Only supported for the counted database, `log`."""
        if db != self._counted_db:
            raise ValueError(f"the records of {db!r} are not counted")
        return {"entries": self.count}

    def at_or_after(self, key: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the first record with a key in `[key, end)`."""
        self._iterator.seek(key)
        while self._iterator.valid():
            found = self._iterator.key()
            if found >= end:
                return None
            if not self._is_hidden(found):
                return found, self._iterator.value()
            self._iterator.next()
        # The iterator also becomes invalid on a read error, which `status` raises.
        self._iterator.status()
        return None

    def last_before(self, key: bytes, begin: bytes) -> tuple[bytes, bytes] | None:
        """Return the last record with a key in `[begin, key)`."""
        self._iterator.seek_for_prev(key)
        while self._iterator.valid():
            found = self._iterator.key()
            if found < begin:
                return None
            if found != key and not self._is_hidden(found):
                return found, self._iterator.value()
            self._iterator.prev()
        self._iterator.status()
        return None

    def _is_hidden(self, key: bytes) -> bool:
        """Return True if this transaction has changed or deleted the record in the database."""
        return False


class WriteTransaction(ReadTransaction):
    """A `Transaction` that collects its changes in memory until it is committed."""

    def __init__(self, iterator: rocksdict.RdictIter) -> None:
        super().__init__(iterator)
        #: New values by key with prefix. The value of a deleted record is None.
        self.changes: dict[bytes, bytes | None] = {}
        #: The keys of `changes` in sorted order, so that a cursor finds the next changed record.
        self._changed_keys: list[bytes] = []
        #: Databases in which all records are deleted before `changes` are made.
        self.dropped: set[bytes] = set()

    def put(self, key: bytes, value: bytes, *, append: bool = False, db: bytes) -> bool:
        self._change(db, db + key, value)
        return True

    def delete(self, key: bytes, *, db: bytes) -> bool:
        return self._change(db, db + key, None)

    def drop(self, db: bytes, delete: bool = True) -> None:  # noqa: FBT001, FBT002 - LMDB's
        self.dropped.add(db)
        self.changes = {key: value for key, value in self.changes.items() if key[:1] != db}
        self._changed_keys = sorted(self.changes)
        if db == self._counted_db:
            self.count = 0

    def _change(self, db: bytes, key: bytes, value: bytes | None) -> bool:
        """Add a change, and return True if the record existed before."""
        before = self.get_key(key) is not None
        if db == self._counted_db:
            self.count += (value is not None) - before
        if key not in self.changes:
            insort(self._changed_keys, key)
        self.changes[key] = value
        return before

    def _is_hidden(self, key: bytes) -> bool:
        return key in self.changes or key[:1] in self.dropped

    def at_or_after(self, key: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        found = super().at_or_after(key, end)
        keys = self._changed_keys
        for place in range(bisect_left(keys, key), len(keys)):
            changed = keys[place]
            if changed >= end or (found is not None and changed > found[0]):
                break
            value = self.changes[changed]
            if value is not None:
                return changed, value
        return found

    def last_before(self, key: bytes, begin: bytes) -> tuple[bytes, bytes] | None:
        found = super().last_before(key, begin)
        keys = self._changed_keys
        for place in range(bisect_left(keys, key) - 1, -1, -1):
            changed = keys[place]
            if changed < begin or (found is not None and changed < found[0]):
                break
            value = self.changes[changed]
            if value is not None:
                return changed, value
        return found


class Cursor:
    """A cursor over the records of one database, like that of LMDB."""

    def __init__(self, transaction: ReadTransaction, prefix: bytes) -> None:
        self._transaction = transaction
        self._prefix = prefix
        self._end = _prefix_end(prefix)
        self._item = (b"", b"")

    def first(self) -> bool:
        return self.set_range(b"")

    def last(self) -> bool:
        return self._move_to(self._transaction.last_before(self._end, self._prefix))

    def next(self) -> bool:
        return self.set_range(self._item[0] + b"\0")

    def prev(self) -> bool:
        return self._move_to(
            self._transaction.last_before(self._prefix + self._item[0], self._prefix)
        )

    def set_key(self, key: bytes, /) -> bool:
        if self.set_range(key) and self._item[0] == key:
            return True
        return self._move_to(None)

    def set_range(self, key: bytes, /) -> bool:
        return self._move_to(self._transaction.at_or_after(self._prefix + key, self._end))

    def key(self) -> bytes:
        return self._item[0]

    def item(self) -> tuple[bytes, bytes]:
        return self._item

    def delete(self) -> bool:
        key = self._item[0]
        deleted = self._transaction.delete(key, db=self._prefix)
        self.set_range(key)
        return deleted

    def _move_to(self, found: tuple[bytes, bytes] | None) -> bool:
        if found is None:
            self._item = (b"", b"")
            return False
        self._item = (found[0][len(self._prefix) :], found[1])
        return True

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        found = self._item[0] != b""
        while found:
            yield self._item
            found = self.next()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *args: object) -> None:
        """Do nothing, because a cursor has no resources to release."""


def _unpack_counts(record: bytes | None, path: Path) -> tuple[int, int]:
    """Return the number of the last transaction, and the number of blocks in `log`."""
    if record is None:
        return 0, 0
    txn_id, block_count = _COUNTS.unpack(schema.unpack_record(_COUNTS_KEY, record, path))
    return txn_id, block_count


def _options(*, create: bool) -> rocksdict.Options:
    """Return options that make RocksDB detect corruption."""
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(create)
    options.set_error_if_exists(create)
    options.set_paranoid_checks(True)
    # Ignore only an incomplete record at the end of the write-ahead log, which a power failure
    # leaves. RocksDB's default treats any corrupted record as the end, and ignores the rest.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_keep_log_file_num(_INFO_LOG_FILES)
    options.set_max_log_file_size(_INFO_LOG_BYTES)
    return options
