"""`MemStorage`, a storage in memory for tests and temporary clusters.

It implements `StableStorage`, and gives `SnapshotFiles` a directory in memory. All data is lost
with the object. It checks each change with `log_state.py`, so it enforces the same rules of Raft as
the storages on disk. It has no storage quota, and keeps no files for a restart. Readers take no
lock: each change of the log publishes a new `_View` with the metadata and the entries, and a reader
uses one view for its whole call.
"""

from __future__ import annotations

import errno
import io
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from raftify.core.types import INVALID_ID, Entry, RaftState, Snapshot, limit_size
from raftify.errors import StorageError
from raftify.settings.peers import Membership
from raftify.storage.interface import StableStorage, StoreIdentity, WriteBatch
from raftify.storage.log_state import (
    LogState,
    bootstrap_state,
    check_can_initialize,
    decode_descriptor,
    plan_compaction,
    plan_saved_snapshot,
    plan_write,
)
from raftify.storage.snapshot_files import SnapshotFiles
from raftify.wire.records import SnapshotSink


class MemStorage(StableStorage):
    """Implements StableStorage in memory. All data is lost when the process ends.

    Use it only for tests and for clusters that are deleted as a whole. A node that lost its storage
    must not restart with the same id, because its votes are lost.
    """

    def __init__(self) -> None:
        self._identity: StoreIdentity | None = None
        self._store_ids: dict[int, str] = {}
        self._files = SnapshotFiles(_MemoryDirectory({}))
        self._write_lock = threading.Lock()
        #: None after `close`.
        self._view: _View | None = _View(LogState(), [], 1)

    @classmethod
    def create(cls) -> MemStorage:
        """Return a new, empty storage."""
        return cls()

    # -- reads ------------------------------------------------------------------------------

    def identity(self) -> StoreIdentity | None:
        self._current()
        return self._identity

    def membership(self) -> Membership:
        return self._current().state.membership

    def initial_state(self) -> RaftState:
        return self._current().state.raft_state()

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        view = self._current()
        view.state.check_range(low, high)
        return limit_size(view.entries[low - view.first : high - view.first], max_size_bytes)

    def term(self, index: int) -> int:
        return self._current().term(index)

    def first_index(self) -> int:
        return self._current().state.compacted_index + 1

    def last_index(self) -> int:
        return self._current().state.last_index

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        return self._current().state.snapshot_for(request_index, to)

    def latest_snapshot(self) -> Snapshot:
        return self._current().state.snapshot

    def open_snapshot(self, snapshot: Snapshot) -> BinaryIO:
        self._current()
        return self._files.open_for_reading(decode_descriptor(snapshot))

    def known_store_ids(self) -> dict[int, str]:
        self._current()
        return dict(self._store_ids)

    # -- changes ----------------------------------------------------------------------------

    def initialize(self, identity: StoreIdentity, membership: Membership) -> None:
        with self._write_lock:
            view = self._current()
            check_can_initialize(view.state, self._identity, identity)
            state = bootstrap_state(membership)
            self._identity = identity
            self._view = _View(state, [], state.last_index + 1)

    def write(self, batch: WriteBatch) -> None:
        with self._write_lock:
            view = self._initialized()
            change = plan_write(view.state, batch, view.term)
            descriptor = decode_descriptor(change.state.snapshot)
            self._files.check(descriptor)
            entries, first = view.entries, view.first
            if change.discard_all:
                entries, first = [], change.state.compacted_index + 1
            else:
                entries, first = _trimmed(entries, first, change.state.compacted_index)
                if change.discard_from is not None:
                    entries = entries[: change.discard_from - first]
            # This can extend the list of the old view. Its readers stop at their `last_index`.
            entries += change.entries
            self._view = _View(change.state, entries, first)
            if change.state.snapshot is not view.state.snapshot:
                self._files.set_latest(descriptor)

    def create_snapshot_sink(self, file_id: str = "") -> SnapshotSink:
        self._current()
        return self._files.create_sink(file_id)

    def save_snapshot(self, snapshot: Snapshot) -> None:
        with self._write_lock:
            view = self._initialized()
            state = plan_saved_snapshot(view.state, snapshot, view.term)
            descriptor = decode_descriptor(snapshot)
            self._files.check(descriptor)
            self._view = _View(state, view.entries, view.first)
            self._files.set_latest(descriptor)

    def discard_snapshot_file(self, file_id: str) -> None:
        with self._write_lock:
            self._current()
            self._files.discard(file_id)

    def compact(self, first_index: int) -> None:
        with self._write_lock:
            view = self._initialized()
            state = plan_compaction(view.state, first_index, view.term)
            self._view = _View(state, *_trimmed(view.entries, view.first, state.compacted_index))

    def save_peer_store_id(self, node_id: int, store_id: str) -> None:
        with self._write_lock:
            self._initialized()
            store_ids = {i: text for i, text in self._store_ids.items() if i != node_id}
            if store_id:
                store_ids[node_id] = store_id
            self._store_ids = store_ids

    def close(self) -> None:
        with self._write_lock:
            self._view = None

    # -- helpers ----------------------------------------------------------------------------

    def _current(self) -> _View:
        """Return the current view. Raises StorageError if the storage is closed."""
        view = self._view
        if view is None:
            raise StorageError("the storage is closed")
        return view

    def _initialized(self) -> _View:
        view = self._current()
        if self._identity is None or self._identity.node_id == INVALID_ID:
            raise StorageError("the storage is not initialized for a node: call `initialize` first")
        return view


@dataclass(frozen=True, slots=True)
class _View:
    """The state that readers see. Each change replaces it as a whole.

    The list of entries is never modified, except that entries are appended after `last_index`.
    """

    state: LogState
    entries: list[Entry]
    #: Index of the first element of `entries`.
    first: int

    def term(self, index: int) -> int:
        if index == self.state.compacted_index:
            return self.state.compacted_term
        self.state.check_range(index, index + 1)
        return self.entries[index - self.first].term


def _trimmed(entries: list[Entry], first: int, compacted_index: int) -> tuple[list[Entry], int]:
    """Return the entries after `compacted_index`, and the index of the first of them."""
    if compacted_index < first:
        return entries, first
    return entries[compacted_index + 1 - first :], compacted_index + 1


class _MemoryDirectory:
    """A `Directory` whose files are the items of a dictionary."""

    path = Path("(memory)")

    def __init__(self, files: dict[str, bytes | bytearray]) -> None:
        self._files = files

    def make(self) -> None:
        """Do nothing, because the dictionary exists."""

    def names(self) -> list[str]:
        return list(self._files)

    def size(self, name: str) -> int:
        return len(self._data(name))

    def create(self, name: str) -> _NewFile:
        data = self._files[name] = bytearray()
        return _NewFile(data)

    def open(self, name: str) -> _OpenFile:
        return _OpenFile(self._data(name))

    def rename(self, name: str, new_name: str) -> None:
        # Readers share `bytes`, but each would copy a `bytearray`.
        self._files[new_name] = bytes(self._files.pop(name))

    def remove(self, name: str) -> None:
        self._files.pop(name, None)

    def sync(self) -> None:
        """Do nothing, because there is no disk."""

    def _data(self, name: str) -> bytes | bytearray:
        if (data := self._files.get(name)) is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        return data


@dataclass(frozen=True, slots=True)
class _NewFile:
    data: bytearray

    def write(self, data: bytes, /) -> None:
        self.data.extend(data)

    def sync(self) -> None:
        """Do nothing, because there is no disk."""

    def close(self) -> None:
        """Do nothing, because the directory has the data already."""


class _OpenFile(io.BytesIO):
    def readall(self) -> bytes:
        return self.read()
