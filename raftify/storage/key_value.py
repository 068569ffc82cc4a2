"""The log in a database of the program's choice: `KeyValueStore` and `KeyValueStorage`.

A program implements the four methods of `KeyValueStore`. `RecordStorage` (`records/store.py`) has
the reads and writes of the log, but needs a database like LMDB. This module builds one from those
methods. Each class uses the later ones:

    KeyValueStorage       opens the store for a node; `KeyValueView` opens it for `LogReader`
    KeyValueEnvironment   commits a transaction with one `write`, and hides it until it is synced
    KeyValueTransaction   collects the changes in memory
    SearchingCursor       moves through the keys with `first` and `last`
    CheckedStore          makes each call of the program's class, and checks its result
    LastSynced            reveals that the database has lost synced transactions

The store is in the directory `log.store`. A new store is created under a temporary name, and is
renamed when it is complete. So an empty store in `log.store` always means that data was lost.

A new store is tested before it gets the log. The usual mistakes in its class then fail the first
start of the node, and not its first vote.
"""

from __future__ import annotations

import inspect
import logging
import shutil
import struct
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol, Self, TypeAlias

from raftify.concurrency.files import private_opener
from raftify.errors import ConfigError, StorageCorrupted, StorageError, StorageFull
from raftify.errors.arguments import signature_of
from raftify.settings.config import Config
from raftify.storage.backend import (
    DIRECTORY_MODE,
    FULL_ERRORS,
    MIN_FREE_BYTES,
    RECOVERY_HINT,
    StorageSpace,
    disk_space,
    os_errors,
    sync_directory,
)
from raftify.storage.records import format as schema
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import (
    LOCK_FILE,
    NEW_SUFFIX,
    STORE_NAME,
    DirectoryLock,
    check_empty,
)
from raftify.storage.records.format import END_KEY
from raftify.storage.records.store import BLOCKS_PER_WRITE, RecordStorage

#: A key and its value.
Item: TypeAlias = tuple[bytes, bytes]

LOG_PREFIX: Final = b"l"
META_PREFIX: Final = b"m"
#: By prefix: the lowest key after the database.
END_KEYS: Final = {LOG_PREFIX: b"m", META_PREFIX: b"n"}

COUNTS_KEY: Final = b"c"
_COUNTS: Final = struct.Struct("<QQQ")

_NAME: Final = "LAST_SYNCED"
_KEY: Final = _NAME.encode()
_NUMBER: Final = struct.Struct("<Q")


class KeyValueStore(ABC):
    """A database for the log of one node. Keys and values are bytes, and keys sort bytewise.

    raftify checks the rules of Raft, adds checksums, caches recent entries, and keeps the snapshots
    in files. Pass the class as `backend` to `Raft.open`, and test it with
    `raftify.testing.KeyValueStoreSuite`.

    Opening:
        The constructor gets one argument: the `Path` of an existing directory for the files of the
        store. raftify closes and opens a new store twice to check it. It can rename the directory
        while the store is closed, so do not store the path.

        The data must belong to this directory, and an empty directory must give an empty store.
        With a database server, create a table with a random name, and keep the name in a synced
        file in the directory. The node still needs the directory for its snapshots.

    Threads:
        No method is a coroutine. Each one can be called from any thread, so a connection must not
        be bound to the thread that has created it.

        - Only one call of `first` or `last` runs at a time. The event loop makes some of these
          calls, so they should not wait for a write.
        - Only one call of `write` runs at a time. A read can run during it, and may see any part
          of its changes. A read that begins after it must see all of them.
        - `close` is the last call, and no other call runs during it.

    Exceptions:
        A method can raise any exception. It becomes the cause of a StorageError, and the node
        stops. The error is StorageFull if the disk with the directory is full. After a failed
        `write`, raftify does not write again until the store is reopened.
    """

    @abstractmethod
    def first(self, low: bytes, high: bytes) -> tuple[bytes, bytes] | None:
        """Return `(key, value)` for the lowest key with `low <= key < high`, or None."""

    @abstractmethod
    def last(self, low: bytes, high: bytes) -> tuple[bytes, bytes] | None:
        """Return `(key, value)` for the highest key with `low <= key < high`, or None."""

    @abstractmethod
    def write(
        self, deletions: Sequence[tuple[bytes, bytes]], items: Sequence[tuple[bytes, bytes]]
    ) -> None:
        """Delete ranges of keys, and then insert or replace items, in one synced transaction.

        A crash must keep all of these changes or none. Return only when they are on the disk,
        because the node then sends its votes and acknowledgements.

        Args:
            deletions: pairs `(low, high)`. Delete each key with `low <= key < high`.
            items: pairs `(key, value)` with different keys. A key can be in a deleted range.
        """

    @abstractmethod
    def close(self) -> None:
        """Release the connections and the files."""


#: Opens the store in a directory. It is usually a subclass of `KeyValueStore`.
Backend: TypeAlias = Callable[[Path], KeyValueStore]


class KeyValueStorage(RecordStorage):
    """Stores the log of one node in a `KeyValueStore`, and its snapshots in files.

    Each node needs its own directory. Each change is one call of the store's `write`.
    """

    _env: KeyValueEnvironment
    # A transaction keeps the blocks that it deletes in memory.
    _blocks_for_space = BLOCKS_PER_WRITE

    @classmethod
    def create(
        cls,
        backend: Backend,
        log_dir: str | Path,
        config: Config | None = None,
        logger: logging.Logger | None = None,
    ) -> Self:
        """Open the log in the directory `log_dir`, or create an empty one there.

        Args:
            backend: a subclass of `KeyValueStore`, or a function that takes a directory and
                returns a store.
            config: `entry_cache_bytes` limits the memory for recent entries.
            logger: the logger `raftify.storage` if not given.

        Raises:
            StorageLocked: this process or another one has the directory open.
            StorageError: the store failed, or a newer version of raftify wrote the log.
            StorageCorrupted: the log is corrupted, or the store has lost writes.
            StorageFull: the disk is full.
            ConfigError: an argument or the class of the store is invalid, or the directory has a
                log in LMDB.
        """
        check_backend(backend)
        open_environment = partial(_open_environment, backend)
        return cls._open(STORE_NAME, open_environment, log_dir, config, logger)

    @property
    def backend(self) -> Backend:
        """The argument of `create`."""
        return self._env.backend


def _open_environment(backend: Backend, path: Path, _config: Config) -> KeyValueEnvironment:
    if not path.exists():
        check_empty(path.parent, STORE_NAME)
        temporary = path.with_name(path.name + NEW_SUFFIX)
        if temporary.exists():
            shutil.rmtree(temporary)
        temporary.mkdir(DIRECTORY_MODE)
        _create_store(backend, temporary)
        sync_directory(temporary)
        temporary.rename(path)
        sync_directory(path.parent)
    return KeyValueEnvironment(backend, path)


def _create_store(backend: Backend, path: Path) -> None:
    """Check the store of the empty directory `path`, and write an empty log to it."""
    with closing(CheckedStore(backend, path)) as store:
        if store.find(LOG_PREFIX, END_KEYS[META_PREFIX]):
            raise ConfigError(
                f"{path.parent} is new, but {store.name} already has a log, which can belong to "
                "another node: give each directory its own table, as KeyValueStore describes"
            )
        _try_calls(store)
        _try_calls_on_another_thread(store)
    with closing(CheckedStore(backend, path)) as store:
        if store.get(COUNTS_KEY) is None:
            raise ConfigError(
                f"{store.name} has lost a write when it was closed and opened again: `write` must "
                "commit its changes to the disk"
            )
    with closing(KeyValueEnvironment(backend, path)) as environment:
        records.put_format(environment)


def _try_calls(store: CheckedStore) -> None:
    """Write the counts of an empty store, and read them with both methods."""
    store.write([], [counts_item(Version(txn_id=0, block_count=0, log_bytes=0, overlay={}))])
    store.find(COUNTS_KEY, LOG_PREFIX)
    store.find(COUNTS_KEY, LOG_PREFIX, is_last=True)


def _try_calls_on_another_thread(store: CheckedStore) -> None:
    try:
        with ThreadPoolExecutor(1, "raftify-store-check") as thread:
            thread.submit(_try_calls, store).result()
    except StorageFull:
        raise
    except StorageError as error:
        raise ConfigError(
            f"{store.name} works on the thread that has opened it, but not on another one. Use "
            "connections that all threads can share; with sqlite3, pass check_same_thread=False. "
            f"{error}"
        ) from error


class KeyValueView:
    """The log of a stopped node, open for `LogReader`.

    It locks the log directory, because a store cannot show one state to a second process.
    """

    is_registered_reader = True

    def __init__(self, backend: Backend, path: Path) -> None:
        """Open the store in the directory `path`. Raises the exceptions of `LogReader.open`."""
        with ExitStack() as opened:
            opened.enter_context(DirectoryLock(path.parent / LOCK_FILE))
            self.environment = KeyValueEnvironment(backend, path)
            opened.callback(self.environment.close)
            self._opened = opened.pop_all()

    def check_pages(self) -> None:
        """Do nothing, because only the store knows the structure of its files."""

    def close(self) -> None:
        self._opened.close()


class KeyValueEnvironment:
    """An `Environment` in a `KeyValueStore`.

    A commit is one call of `write`. It also stores the record "c", with the numbers that LMDB keeps
    itself: the last transaction, the number of blocks in `log`, and their size.

    The store has no read transactions, and can show a write before it is synced. So during a write,
    the overlay of the readers has the old value of each key that the write changes. For example, a
    write deletes block 9 and adds block 12. A reader still finds block 9 and skips block 12,
    whatever the store returns. A write that deletes the whole log makes the readers wait instead,
    because the old values may not fit into the memory. Only a snapshot of the leader causes it.

    Invariants:

    - A read transaction sees only synced transactions.
    - A read transaction holds the store's `read_lock`, and `_version` is replaced only with that
      lock.
    - After a failed commit, all writes fail, because the store may contain that commit or not.
    - A store that has lost synced transactions does not open (`LastSynced`).
    """

    log_db = LOG_PREFIX
    meta_db = META_PREFIX

    def __init__(self, backend: Backend, path: Path) -> None:
        """Open the existing store in the directory `path`. Raises ConfigError and StorageError."""
        self.backend = backend
        self.path = path
        #: The class of the error of a failed commit; None if no commit has failed.
        self._failure: type[StorageError] | None = None
        with os_errors(path, "open"), ExitStack() as opened:
            self._store = CheckedStore(backend, path)
            opened.callback(self._store.close)
            self._version = self._read_version()
            self._last_synced = LastSynced(path)
            opened.callback(self._last_synced.close)
            self._last_synced.check(self._version.txn_id)
            self._opened = opened.pop_all()

    def _read_version(self) -> Version:
        record = self._store.get(COUNTS_KEY)
        if record is None:
            raise StorageCorrupted(
                f"{self._store.name} has no log in {self.path}. If another class has written the "
                f"log, pass that class as the backend. Otherwise the data is lost. {RECOVERY_HINT}"
            )
        counts = schema.unpack_record(COUNTS_KEY, record, self.path)
        txn_id, block_count, log_bytes = _COUNTS.unpack(counts)
        meta = {}
        low = META_PREFIX
        while item := self._store.find(low, END_KEYS[META_PREFIX]):
            key, value = item
            meta[key] = value
            low = successor(key)
        return Version(txn_id, block_count, log_bytes, meta)

    @contextmanager
    def reading(self) -> Iterator[KeyValueTransaction]:
        with self._store.read_lock:
            yield KeyValueTransaction(self._store, self._version, self._version.txn_id)

    @contextmanager
    def writing(self) -> Iterator[KeyValueTransaction]:
        if self._failure is not None:
            raise self._failure(
                f"an earlier write to {self.path} failed, and it is unknown whether it was stored: "
                "check the disk and its free space, then restart the node"
            )
        txn = KeyValueTransaction(self._store, self._version, self._version.txn_id + 1)
        yield txn
        try:
            with self._store.read_lock if txn.is_log_dropped else nullcontext():
                self._commit(txn)
        except BaseException as error:
            self._failure = StorageFull if isinstance(error, StorageFull) else StorageError
            raise
        self._last_synced.record(txn.id())

    def _commit(self, txn: KeyValueTransaction) -> None:
        before = self._version
        after = txn.result()
        deletions = [(LOG_PREFIX, END_KEYS[LOG_PREFIX])] if txn.is_log_dropped else []
        items = [counts_item(after)]
        for key, value in txn.changes.items():
            if value is None:
                deletions.append((key, successor(key)))
            else:
                items.append((key, value))
        with self._store.read_lock:
            self._version = replace(before, overlay={**before.overlay, **txn.old_values})
        self._store.write(deletions, items)
        with self._store.read_lock:
            self._version = after

    def last_txn_id(self) -> int:
        return self._version.txn_id

    def space(self) -> StorageSpace:
        """Report the size of the blocks, and not that of the store's files.

        Many databases never shrink their files. A compaction would then not reduce the size, and
        the quota would refuse all entries from then on. Unused space in these files does not count
        as free either, because raftify cannot know whether the store uses it again.
        """
        return StorageSpace(*disk_space(self.path), self._version.log_bytes)

    def is_more_than_half_full(self) -> bool:
        """Return False, because only the disk limits the size."""
        return False

    def reserved_space(self) -> AbstractContextManager[None]:
        """Do nothing, because only the disk limits the size."""
        return nullcontext()

    def reader_check(self) -> None:
        """Do nothing, because no other process reads the store."""

    def close(self) -> None:
        try:
            self._opened.close()
        except StorageError:
            # A store can repeat the error of a failed write here, which would hide the first one.
            if self._failure is None:
                raise


@dataclass(frozen=True, slots=True)
class Version:
    """The state of the store after one transaction."""

    txn_id: int
    #: The number of blocks in `log`, and the size of their values.
    block_count: int
    log_bytes: int
    overlay: Mapping[bytes, bytes | None]


def counts_item(version: Version) -> Item:
    """Return the record "c" with the numbers of `version`."""
    counts = _COUNTS.pack(version.txn_id, version.block_count, version.log_bytes)
    return COUNTS_KEY, schema.pack_record(COUNTS_KEY, counts)


class KeyValueTransaction:
    """A `Transaction` that begins with `version`. A database is identified by its prefix.

    A transaction reads the store through an *overlay*: a dictionary whose keys hide those of the
    store. The value None means that the key does not exist. For example, a transaction deletes
    block 9. The overlay then has None for it, and a cursor skips the block, although the store
    still has it. No change reaches the store until `KeyValueEnvironment` commits the transaction.

    The two databases share the keys of the store. Those of `log` begin with "l", and those of
    `meta` with "m". `meta` is small, and is completely in the overlay. So an append reads nothing.
    """

    def __init__(self, store: CheckedStore, version: Version, txn_id: int) -> None:
        self._store = store
        self._id = txn_id
        self._block_count = version.block_count
        self._log_bytes = version.log_bytes
        self._overlay = dict(version.overlay)
        #: The new value of each changed key.
        self.changes: dict[bytes, bytes | None] = {}
        #: The value that each changed key had before this transaction.
        self.old_values: dict[bytes, bytes | None] = {}
        self.is_log_dropped = False

    def result(self) -> Version:
        """Return the state of the store after the commit."""
        meta = dict(self._overlay_items(META_PREFIX, END_KEYS[META_PREFIX]))
        return Version(self._id, self._block_count, self._log_bytes, meta)

    def id(self) -> int:
        return self._id

    def get(self, key: bytes, *, db: bytes) -> bytes | None:
        item = self._find(db, key, successor(key))
        return None if item is None else item[1]

    def put(self, key: bytes, value: bytes, *, append: bool = False, db: bytes) -> bool:
        old = None if append else self.get(key, db=db)
        self._change(db, key, old, value)
        return True

    def delete(self, key: bytes, *, db: bytes) -> bool:
        old = self.get(key, db=db)
        self._change(db, key, old, None)
        return old is not None

    def drop(self, db: bytes, delete: bool = True) -> None:  # noqa: FBT001, FBT002 - LMDB's
        assert db == LOG_PREFIX
        assert not self.changes
        self.is_log_dropped = True
        self._block_count = 0
        self._log_bytes = 0

    def stat(self, db: bytes) -> dict[str, int]:
        assert db == LOG_PREFIX
        return {"entries": self._block_count}

    def cursor(self, db: bytes) -> SearchingCursor:
        return SearchingCursor(partial(self._find, db), partial(self._change, db, new=None))

    def _change(self, db: bytes, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Replace the current value `old` of a key by `new`."""
        self._overlay[db + key] = new
        self.changes[db + key] = new
        self.old_values.setdefault(db + key, old)
        if db == LOG_PREFIX:
            self._block_count += (new is not None) - (old is not None)
            self._log_bytes += len(new or b"") - len(old or b"")

    def _find(self, db: bytes, low: bytes, high: bytes, *, is_last: bool = False) -> Item | None:
        """Return the first item of `db` with a key in `[low, high)`, or the last one."""
        low, high = db + low, db + high
        found = self._overlay_items(low, high)
        while db == LOG_PREFIX and not self.is_log_dropped and low < high:
            item = self._store.find(low, high, is_last=is_last)
            if item is None:
                break
            key = item[0]
            if key not in self._overlay:
                found.append(item)
                break
            # The overlay hides this item, so continue the search behind it.
            low, high = (low, key) if is_last else (successor(key), high)
        if not found:
            return None
        key, value = max(found) if is_last else min(found)
        return key.removeprefix(db), value

    def _overlay_items(self, low: bytes, high: bytes) -> list[Item]:
        items = self._overlay.items()
        return [(key, value) for key, value in items if value is not None and low <= key < high]


class Find(Protocol):
    """Returns the first item with a key in `[low, high)`, or the last one."""

    def __call__(self, low: bytes, high: bytes, *, is_last: bool = False) -> Item | None: ...


def successor(key: bytes) -> bytes:
    """Return the lowest key after `key`."""
    return key + b"\0"


class SearchingCursor:
    """A `Cursor` for a database that can only search for a key. Each move is one search.

    `delete` gets the key and the value of the item to delete. The simulator uses this cursor, too.
    """

    def __init__(self, find: Find, delete: Callable[[bytes, bytes], object]) -> None:
        self._find = find
        self._delete = delete
        self._item = (b"", b"")

    def first(self) -> bool:
        return self.set_range(b"")

    def last(self) -> bool:
        return self._move(self._find(b"", END_KEY, is_last=True))

    def next(self) -> bool:
        return self.set_range(successor(self.key()))

    def prev(self) -> bool:
        return self._move(self._find(b"", self.key(), is_last=True))

    def set_range(self, key: bytes, /) -> bool:
        return self._move(self._find(key, END_KEY))

    def key(self) -> bytes:
        return self._item[0]

    def item(self) -> Item:
        return self._item

    def delete(self) -> bool:
        self._delete(*self._item)
        self.next()
        return True

    def _move(self, item: Item | None) -> bool:
        self._item = item or (b"", b"")
        return item is not None

    def __iter__(self) -> Iterator[Item]:
        while self.key():
            yield self._item
            self.next()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *args: object) -> None:
        """Do nothing, because a cursor has no resources."""


def check_backend(backend: object) -> None:
    """Raise TypeError or ConfigError unless `backend` makes a store from a directory."""
    if not callable(backend):
        raise TypeError(
            f"backend must be a subclass of KeyValueStore, not an instance of "
            f"{type(backend).__name__}: pass the class, which raftify calls with a directory"
        )
    if inspect.isabstract(backend):
        missing = ", ".join(sorted(getattr(backend, "__abstractmethods__")))  # noqa: B009 - for mypy
        raise ConfigError(f"the backend {backend!r} lacks methods: implement {missing}")
    try:
        signature_of(backend).bind(Path())
    except ValueError:
        pass  # a class of an extension module can have no signature
    except TypeError as error:
        raise ConfigError(
            f"the backend {backend!r} cannot be called with a directory ({error}): define "
            "`__init__(self, directory)`, and bind further arguments with functools.partial"
        ) from None


class CheckedStore:
    """An open `KeyValueStore`. Its methods raise only StorageError and its subclasses.

    The store is code of the user, so it can have a wrong form, return wrong values, or raise any
    exception. A wrong form is a ConfigError. All other problems are StorageErrors that name the
    method.

    Each database reports a full disk with another exception, and some only with a text. So this
    class measures the disk after a failure. If the write could not have fitted, the error is
    StorageFull.
    """

    def __init__(self, backend: Backend, path: Path) -> None:
        """Open the store in the directory `path`. Raises ConfigError and StorageError."""
        self.path = path
        #: Held during each read. A caller can also hold it for several reads.
        self.read_lock = threading.RLock()
        self._is_closed = False
        with self._translate_errors(f"the backend {backend!r}"):
            self._store = backend(path)
        self.name = type(self._store).__name__
        store: object = self._store
        if not isinstance(store, KeyValueStore):
            raise ConfigError(
                f"{self.name} is no KeyValueStore: derive the backend from that class"
            )
        for method in sorted(KeyValueStore.__abstractmethods__):
            if inspect.iscoroutinefunction(getattr(store, method)):
                raise ConfigError(
                    f"{self.name}.{method} is a coroutine function, but threads without an event "
                    "loop call it: remove `async`, and use a blocking driver"
                )

    def get(self, key: bytes) -> bytes | None:
        item = self.find(key, successor(key))
        return None if item is None else item[1]

    def find(self, low: bytes, high: bytes, *, is_last: bool = False) -> Item | None:
        """Return the first item with a key in `[low, high)`, or the last one."""
        read = self._store.last if is_last else self._store.first
        method = f"{self.name}.{'last' if is_last else 'first'}"
        with self.read_lock, self._translate_errors(method):
            if self._is_closed:
                raise StorageError(f"{self.path} is closed")
            item: object = read(low, high)
        match item:
            case None:
                return None
            case tuple((bytes(key), bytes(value))):
                if low <= key < high:
                    return key, value
                raise StorageError(
                    f"{method}({low!r}, {high!r}) returned the key {key!r}: return only keys with "
                    "low <= key < high, and compare them bytewise"
                )
        # The message has only the types, because a value can contain the secret store id.
        parts = item if isinstance(item, tuple) else [item]
        types = ", ".join(type(part).__name__ for part in parts)
        raise StorageError(
            f"{method} returned ({types}): return None, or the tuple (bytes(key), bytes(value))"
        )

    def write(self, deletions: Sequence[tuple[bytes, bytes]], items: Sequence[Item]) -> None:
        size_bytes = sum(len(value) for _, value in items)
        with self._translate_errors(f"{self.name}.write", size_bytes):
            self._store.write(deletions, items)

    def close(self) -> None:
        """Close the store, after a read on another thread has ended."""
        with self.read_lock, self._translate_errors(f"{self.name}.close"):
            self._is_closed = True
            self._store.close()

    @contextmanager
    def _translate_errors(self, method: str, size_bytes: int = 0) -> Iterator[None]:
        """Convert the exceptions of a call that writes `size_bytes`."""
        try:
            yield
        except StorageError:
            raise
        except Exception as error:
            text = f"{method} failed in {self.path} with {type(error).__name__}: {error}"
            _, free_bytes = disk_space(self.path)
            # The database may have removed the part of the write that fitted.
            is_full = free_bytes < MIN_FREE_BYTES + size_bytes
            if is_full or (isinstance(error, OSError) and error.errno in FULL_ERRORS):
                raise StorageFull(f"{text}. Free some disk space, and restart the node") from error
            raise StorageError(text) from error


class LastSynced:
    """A file that reveals the loss of synced transactions. Only the database's writer uses it.

    A database accepts a write-ahead log that ends early, because a power failure during a write
    leaves such a log. So it also accepts one that was truncated or deleted, and returns to an older
    state. A database server can be restored from a backup. The node would then forget votes and
    acknowledged entries.

    The file `LAST_SYNCED` has the number of the last synced transaction. For example, it says 8,
    and the database is at transaction 5 when it is opened. Three transactions are lost, and the
    opening fails.

    The file itself is never synced, so a write still needs one flush. After a power failure it can
    have an older number, or none. A loss of the transactions after that number is then not
    detected.

    Invariants:

    - A number is written only after the sync of its transaction. So no crash causes a false alarm.
    - The number does not change if the check fails. So each further opening fails, too.
    """

    def __init__(self, database: Path) -> None:
        """Open or create the file. Raises OSError."""
        self._path = database / _NAME
        mode = "r+b" if self._path.exists() else "w+b"
        self._file = open(self._path, mode, buffering=0, opener=private_opener)  # noqa: SIM115

    def check(self, txn_id: int) -> None:
        """Raise StorageCorrupted if a transaction after `txn_id` was synced. Raises OSError."""
        try:
            data = schema.unpack_record(_KEY, self._file.read(), self._path)
        except StorageCorrupted:
            return  # the file is new, or a power failure has interrupted its write
        lost = int.from_bytes(data, "little") - txn_id
        if lost > 0:
            raise StorageCorrupted(
                f"the store in {self._path.parent} has lost its last {lost} writes: its files were "
                f"damaged or replaced, or its `write` does not sync. {RECOVERY_HINT}. If no other "
                f"node has the data, delete {self._path} and run `raftify-cli recover`"
            )

    def record(self, txn_id: int) -> None:
        """Store the number of a transaction that is synced."""
        # The transaction has succeeded, so it must not fail here. An older number is still true.
        with suppress(OSError):
            self._file.seek(0)
            self._file.write(schema.pack_record(_KEY, _NUMBER.pack(txn_id)))

    def close(self) -> None:
        self._file.close()
