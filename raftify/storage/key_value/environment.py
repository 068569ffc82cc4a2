"""`KeyValueEnvironment`, a `KeyValueStore` with the same interface as an LMDB file.

A commit is one call of `write`. It also stores the record "c", with the numbers that LMDB keeps
itself: the last transaction, the number of blocks in `log`, and their size.

The store has no read transactions, and can show a write before it is synced. So during a write,
the overlay of the readers (`transaction.py`) has the old value of each key that the write changes.
For example, a write deletes block 9 and adds block 12. A reader still finds block 9 and skips block
12, whatever the store returns. A write that deletes the whole log makes the readers wait instead,
because the old values may not fit into the memory. Only a snapshot of the leader causes it.

Invariants:

- A read transaction sees only synced transactions.
- A read transaction holds the store's `read_lock`, and `_version` is replaced only with that lock.
- After a failed commit, all writes fail, because the store may contain that commit or not.
- A store that has lost synced transactions does not open (`last_synced.py`).
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from raftify.errors import StorageCorrupted, StorageError, StorageFull
from raftify.storage.backend import RECOVERY_HINT, StorageSpace, disk_space, os_errors
from raftify.storage.key_value.checked import CheckedStore
from raftify.storage.key_value.cursor import successor
from raftify.storage.key_value.interface import Backend, Item
from raftify.storage.key_value.last_synced import LastSynced
from raftify.storage.key_value.transaction import (
    END_KEYS,
    LOG_PREFIX,
    META_PREFIX,
    KeyValueTransaction,
    Version,
)
from raftify.storage.records import format as schema

COUNTS_KEY: Final = b"c"
_COUNTS: Final = struct.Struct("<QQQ")


def counts_item(version: Version) -> Item:
    """Return the record "c" with the numbers of `version`."""
    counts = _COUNTS.pack(version.txn_id, version.block_count, version.log_bytes)
    return COUNTS_KEY, schema.pack_record(COUNTS_KEY, counts)


class KeyValueEnvironment:
    """An `Environment` in a `KeyValueStore`."""

    log_db = LOG_PREFIX
    meta_db = META_PREFIX

    def __init__(self, backend: Backend, path: Path) -> None:
        """Open the existing store in the directory `path`. Raises ConfigError and StorageError."""
        self.backend = backend
        self.path = path
        #: The class of the error of a failed commit; None if no commit has failed.
        self._failure: type[StorageError] | None = None
        with os_errors(path, "open"), contextlib.ExitStack() as opened:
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

    @contextlib.contextmanager
    def reading(self) -> Iterator[KeyValueTransaction]:
        with self._store.read_lock:
            yield KeyValueTransaction(self._store, self._version, self._version.txn_id)

    @contextlib.contextmanager
    def writing(self) -> Iterator[KeyValueTransaction]:
        if self._failure is not None:
            raise self._failure(
                f"an earlier write to {self.path} failed, and it is unknown whether it was stored: "
                "check the disk and its free space, then restart the node"
            )
        txn = KeyValueTransaction(self._store, self._version, self._version.txn_id + 1)
        yield txn
        try:
            with self._store.read_lock if txn.is_log_dropped else contextlib.nullcontext():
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

    def reserved_space(self) -> contextlib.AbstractContextManager[None]:
        """Do nothing, because only the disk limits the size."""
        return contextlib.nullcontext()

    def reader_check(self) -> None:
        """Do nothing, because no other process reads the store."""

    def close(self) -> None:
        try:
            self._opened.close()
        except StorageError:
            # A store can repeat the error of a failed write here, which would hide the first one.
            if self._failure is None:
                raise
