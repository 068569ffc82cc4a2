"""`MemStorage`, a storage in memory for tests and temporary clusters.

It implements `StableStorage`, and also keeps the snapshot files in memory. All data is lost with
the object. It checks each change with `log_state.py`, so it enforces the same rules of Raft as the
storages on disk. It has no storage quota, and keeps no files for a restart. Readers take no lock:
each change of the log publishes a new `_View` with the metadata and the entries, and a reader uses
one view for its whole call.
"""

from __future__ import annotations

import io
import secrets
import threading
import zlib
from dataclasses import dataclass
from typing import BinaryIO

from raftify.core.types import INVALID_ID, Entry, RaftState, Snapshot, limit_size
from raftify.errors import SnapshotOutOfDate, StorageCorrupted, StorageError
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
from raftify.storage.snapshot_files import PendingSnapshots
from raftify.wire.records import SnapshotDescriptor, SnapshotSink


class MemStorage(StableStorage):
    """Implements StableStorage in memory. All data is lost when the process ends.

    Use it only for tests and for clusters that are deleted as a whole. A node that lost its storage
    must not restart with the same id, because its votes are lost.
    """

    def __init__(self) -> None:
        self._identity: StoreIdentity | None = None
        self._store_ids: dict[int, str] = {}
        #: The data of the finished snapshot files, by file id.
        self._files: dict[str, bytes] = {}
        self._pending = PendingSnapshots()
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
        file_id = decode_descriptor(snapshot).file_id
        if not file_id:
            return io.BytesIO()
        try:
            return io.BytesIO(self._files[file_id])
        except KeyError:
            raise SnapshotOutOfDate(
                f"snapshot file {file_id} was deleted: a newer snapshot replaced it"
            ) from None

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
            self._check_file(change.state.snapshot)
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
                self._set_latest(view.state.snapshot, change.state.snapshot)

    def create_snapshot_sink(self, file_id: str = "") -> SnapshotSink:
        self._current()
        return _MemorySink(self, file_id or secrets.token_hex(16))

    def save_snapshot(self, snapshot: Snapshot) -> None:
        with self._write_lock:
            view = self._initialized()
            state = plan_saved_snapshot(view.state, snapshot, view.term)
            self._check_file(snapshot)
            self._view = _View(state, view.entries, view.first)
            self._set_latest(view.state.snapshot, snapshot)

    def discard_snapshot_file(self, file_id: str) -> None:
        with self._write_lock:
            if file_id != decode_descriptor(self._current().state.snapshot).file_id:
                self._pending.discard(file_id, self._remove_file)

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

    def add_finished_file(self, file_id: str, data: bytes) -> None:
        """Store the data of a finished snapshot file. Called by its sink, from any thread."""
        view = self._view
        latest = SnapshotDescriptor() if view is None else decode_descriptor(view.state.snapshot)
        if file_id == latest.file_id:
            if data != self._files[file_id]:
                raise StorageError(
                    f"snapshot file {file_id} is the latest one and cannot be overwritten with "
                    "other data"
                )
            return

        def put() -> None:
            self._files[file_id] = data

        self._pending.add(file_id, len(data), zlib.crc32(data), put)

    def _check_file(self, snapshot: Snapshot) -> None:
        descriptor = decode_descriptor(snapshot)
        if not descriptor.file_id:
            return
        data = self._files.get(descriptor.file_id)
        if data is None:
            raise StorageCorrupted(f"snapshot file {descriptor.file_id} is missing")
        if (len(data), zlib.crc32(data)) != (descriptor.size_bytes, descriptor.crc32):
            raise StorageCorrupted(
                f"snapshot file {descriptor.file_id} has {len(data)} bytes and checksum "
                f"{zlib.crc32(data):08x} instead of {descriptor.size_bytes} bytes and "
                f"{descriptor.crc32:08x}"
            )

    def _set_latest(self, before: Snapshot, after: Snapshot) -> None:
        """Delete the files that are not needed now that `after` has replaced `before`."""
        old, new = decode_descriptor(before).file_id, decode_descriptor(after).file_id
        self._pending.mark_latest(new, self._remove_file)
        if old != new:
            self._remove_file(old)

    def _remove_file(self, file_id: str) -> None:
        self._files.pop(file_id, None)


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


class _MemorySink:
    """A SnapshotSink that collects the data in memory."""

    def __init__(self, storage: MemStorage, file_id: str) -> None:
        self._storage = storage
        self._file_id = file_id
        self._data: bytearray | None = bytearray()

    def write(self, data: bytes, /) -> int:
        self._unfinished().extend(data)
        return len(data)

    def finish(self) -> tuple[str, int, int]:
        data = bytes(self._unfinished())
        self._storage.add_finished_file(self._file_id, data)
        self._data = None
        return self._file_id, len(data), zlib.crc32(data)

    def abort(self) -> None:
        self._data = None

    def _unfinished(self) -> bytearray:
        if self._data is None:
            raise StorageError(f"snapshot file {self._file_id} is already finished or aborted")
        return self._data
