"""`RecordStorage`, the base class of the storage backends on disk.

`LmdbStorage`, `KeyValueStorage` and the simulator's storage differ only in the `Environment` that
stores their records, and in whether they use a tail file.

The storage thread waits milliseconds for each write. The event loop reads the log meanwhile, and
must neither wait for the write nor see a part of it. So readers use a `_View`: the metadata of the
log and a cache of its last entries. Each change has three steps. A function of `log_state.py`
checks it, the storage writes and syncs it, and then a new view replaces the old one.

A write takes one of two paths. A *plain append* only adds entries, and perhaps raises the commit
index. With LMDB, it goes to the tail file (`tail.py`) if it fits there and into the cache, and
needs one flush instead of two. Each other change is one transaction (`_commit`), which also moves
the entries of the tail file into the database. The start and `close` move them, too. A compaction
hides its entries at once, but deletes only some of their blocks (the records with entries) unless
space is short. The transactions of later writes delete the remaining blocks in small steps, so that
no append waits long.

Entries that are older than the cache are read from the database, which can be newer than the
reader's view. For example, a reader has a view with the entries 1 to 9, and a write then replaces
the entries from 8 on. The new view has a higher `generation`. The reader notices this before it
reads from the database, and begins again with the new view.

The class also stores the node's identity and the snapshots (`snapshot_files.py`), and implements
`raftify-cli recover`. Snapshots and compactions may exceed LMDB's size limit a little, so that a
full log can be compacted. So may some writes (`_may_exceed_limit`). `directory.py` locks and checks
the directory before this class uses it.

Invariants:

- A view shows only synced data. Only the holder of `_write_lock` replaces the view.
- One read returns entries of one generation, never a mix of replaced and new entries.
- The entries that only the tail file has are also in the cache, so reads never use that file.
- If the last write has failed or was interrupted, `close` writes nothing, because the disk can be
  ahead of the view.
"""

from __future__ import annotations

import logging
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path
from typing import BinaryIO, ClassVar, Final, Self, TypeVar

from raftify.concurrency.files import reject_links
from raftify.concurrency.forks import FORK_HINT, forbid_after_fork
from raftify.core.runs import count_entries
from raftify.core.types import (
    INVALID_ID,
    NO_LIMIT,
    Entry,
    EntryType,
    RaftState,
    Snapshot,
    data_size,
)
from raftify.errors import StorageCorrupted, StorageError, StorageFull
from raftify.errors.arguments import user_path
from raftify.errors.text import line_logger
from raftify.settings.config import Config
from raftify.settings.peers import Membership
from raftify.storage.backend import (
    ARCHIVE_NAMES,
    LOG_NAMES,
    UNLIMITED,
    Environment,
    LiveNote,
    StorageSpace,
    open_live_note,
    os_errors,
    restrict,
)
from raftify.storage.interface import (
    StableStorage,
    StoreIdentity,
    WriteBatch,
)
from raftify.storage.log_state import (
    MAX_RECOVERED_TERM,
    LogChange,
    LogState,
    bootstrap_state,
    check_can_initialize,
    decode_descriptor,
    plan_compaction,
    plan_recovery,
    plan_saved_snapshot,
    plan_write,
    recovered_peer,
)
from raftify.storage.records import entries as entry_blocks
from raftify.storage.records import format as schema
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import LogDirectory, existing_origins
from raftify.storage.records.entries import EntryCache
from raftify.storage.records.tail import Tail
from raftify.storage.snapshot_files import (
    FINISHED_SUFFIX,
    RestartFiles,
    check_file,
    name_of,
)
from raftify.wire.codec import encode_entries
from raftify.wire.records import SnapshotSink

_T = TypeVar("_T")

#: A compaction, and the transaction of each later write, delete at most this number of compacted
#: blocks. LMDB reads a page of each block, which takes milliseconds if the page is not in memory.
#: Appends wait meanwhile.
BLOCKS_PER_WRITE: Final = 64
#: LMDB reuses a page only after it was free for two transactions.
_TRANSACTIONS_UNTIL_REUSE: Final = 2
#: Seconds that a reader waits for `_publish` after a commit. This normally takes microseconds, but
#: the operating system can suspend the writer in between.
_PUBLISH_TIMEOUT: Final = 10.0

#: Maximum bytes of the entries that are read at once.
_BATCH_BYTES: Final = 16 << 20
_ADVICE: Final = "Recover another node or restore a backup. To use this data anyway, add --force"


class RecordStorage(StableStorage):
    """Stores the log of one node in an `Environment`, and its snapshots in files.

    Reads use an immutable view of the last synced state, so they do not wait for the sync of a
    write.

    Every write is synced, also with `must_sync` False. No environment can skip the sync of a single
    transaction without losing the order in which transactions reach the disk.
    """

    stores_runs = True
    #: True if plain appends go to the tail file, because a transaction needs two flushes.
    _uses_tail: ClassVar[bool] = False
    #: The number of blocks for each transaction of `_free_pages`, which deletes all compacted
    #: blocks because space is short.
    _blocks_for_space: ClassVar[int] = 1024

    def __init__(self, directory: LogDirectory, config: Config, logger: logging.Logger) -> None:
        """Create the storage from an open directory, which `close` closes."""
        self.path = directory.path
        self._origin = directory.origin
        self._was_copied = directory.was_copied
        self._lock = directory.lock
        self._env = directory.environment
        self._files = directory.files
        self._file_identity = directory.file_identity
        self._logger = logger
        self.config = config
        self._cache_bytes = config.entry_cache_bytes
        self._reserve_bytes = config.storage_reserve_bytes
        self._write_lock = threading.Lock()
        #: Notified when a transaction or `close` has replaced `_view`.
        self._view_changed = threading.Condition()
        contents = directory.contents
        self._format_version = contents.format_version
        self._identity = contents.identity
        self._store_ids = contents.store_ids
        #: The checksums in the record `state`. The next transaction continues from them.
        self._checksums = contents.checksums
        #: The generation of a view, and the last block that was read from the database for that
        #: view. It is kept because the core often asks for the terms of neighbouring entries one by
        #: one.
        self._last_block = (0, contents.last_block)
        #: True if the database may still have blocks of compacted entries. An earlier process can
        #: have left some.
        self._has_garbage = contents.state.last_index > 0
        #: True during a write, and after a write has failed or was interrupted. The disk can then
        #: be ahead of `_view`, so a transaction in `close` could corrupt the log.
        self._is_write_unfinished = False
        self._tail = tail = Tail(directory.tail_file, contents.tail, directory.tail)
        cache = EntryCache(contents.state.last_index + 1)
        # The cache must keep all entries of the tail file, even if they exceed its limit.
        if tail.entries:
            cache = cache.extended(tail.entries, _sizes_of(tail.entries), UNLIMITED)
        #: None after `close`.
        self._view: _View | None = _View(directory.tail.state, cache, 0, contents.txn_id)
        if directory.tail.damaged_copies:
            logger.warning("%s has a damaged copy of a record: check the disk", tail.file.path)
        forbid_after_fork(self, StorageError(f"the log in {self.path} is not open: {FORK_HINT}"))
        try:
            self._end_earlier_tail()
        except BaseException:
            self._release()
            raise

    def _end_earlier_tail(self) -> None:
        """Move the entries of the tail file that an earlier process has left into the database.

        If there is no space, the node still starts, and the next transaction moves the entries.
        """
        try:
            self._end_tail()
        except StorageFull:
            # The earlier process can have died between a write and its flush. This node may
            # acknowledge the entries of that write, so they must be durable.
            if self._tail.entries:
                with os_errors(self._tail.file.path, "sync"):
                    self._tail.file.sync()

    @classmethod
    def _open(
        cls,
        name: str,
        open_environment: Callable[[Path, Config], Environment],
        log_dir: str | Path | None,
        config: Config | None,
        logger: logging.Logger | None,
    ) -> Self:
        """Implement `create` of the subclasses: check the arguments and open the log `name`."""
        config = Config() if config is None else config
        if not isinstance(config, Config):
            raise TypeError(f"config must be a Config, not {type(config).__name__}")
        if logger is not None and not isinstance(logger, logging.Logger | logging.LoggerAdapter):
            raise TypeError(f"logger must be a logging.Logger, not {type(logger).__name__}")
        logger = line_logger(logger or logging.getLogger("raftify.storage"))
        path = user_path("log_dir", config.log_dir if log_dir is None else log_dir)
        if config.compacted_log_dir is not None:
            reject_links(Path(config.compacted_log_dir), ARCHIVE_NAMES)
        directory = LogDirectory.open(path / name, lambda: open_environment(path / name, config))
        storage = cls(directory, config, logger)
        restrict(path, LOG_NAMES, logger)
        if config.compacted_log_dir is not None:
            restrict(Path(config.compacted_log_dir), ARCHIVE_NAMES, logger)
        state = storage._state()
        logger.info(
            "opened log in %s: first index %d, last index %d, term %d, commit index %d",
            path,
            state.compacted_index + 1,
            state.last_index,
            state.hard_state.term,
            state.hard_state.commit,
        )
        return storage

    # -- reads ------------------------------------------------------------------------------

    def identity(self) -> StoreIdentity | None:
        self._current()
        return self._identity

    def membership(self) -> Membership:
        return self._state().membership

    def initial_state(self) -> RaftState:
        return self._state().raft_state()

    def first_index(self) -> int:
        return (self._view or self._current()).state.compacted_index + 1

    def last_index(self) -> int:
        return (self._view or self._current()).state.last_index

    def term(self, index: int) -> int:
        view = self._view or self._current()
        if (
            view.state.compacted_index < index <= view.state.last_index
            and index >= view.cache.first
        ):
            return view.cache.term(index)
        return self._retry_on_stale_view(lambda view: self._term_in(view, index))

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        view = self._current()
        view.state.check_range(low, high)
        if low >= high:
            return []
        if low >= view.cache.first:
            return view.cache.entries(low, high, max_size_bytes)
        return self._retry_on_stale_view(
            lambda view: self._entries_in(view, low, high, max_size_bytes)
        )

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        return self._state().snapshot_for(request_index, to)

    def latest_snapshot(self) -> Snapshot:
        return self._state().snapshot

    def open_snapshot(self, snapshot: Snapshot) -> BinaryIO:
        self._current()
        return self._files.open_for_reading(decode_descriptor(snapshot))

    def known_store_ids(self) -> dict[int, str]:
        self._current()
        return dict(self._store_ids)

    def directory_check(self) -> Callable[[], None] | None:
        if (identity := self._file_identity) is None:
            return None

        def check() -> None:
            identity.check()
            self._tail.file.check()
            self._files.check_latest()

        return check

    def space_check(self) -> Callable[[], StorageSpace] | None:
        if (measure := self._env.space) is None:
            return None

        def check() -> StorageSpace:
            size_bytes, space = self._tail.size_bytes, measure()
            return replace(space, log_bytes=space.log_bytes + size_bytes)

        return check

    def snapshot_time(self) -> float | None:
        file_id = decode_descriptor(self.latest_snapshot()).file_id
        try:
            return self._files.path_of(file_id).stat().st_mtime if file_id else None
        except OSError:
            return None

    def was_copied(self) -> bool:
        return self._was_copied

    def restart_files(self) -> RestartFiles:
        return RestartFiles(self._files.directory)

    def live_note(self, cluster_uid: str) -> LiveNote | None:
        # A copy of the directory has the same store id.
        store_id = self._identity.store_id if self._identity else ""
        return open_live_note(f"{store_id} {cluster_uid} {self._env.path.absolute()}")

    def create_snapshot_sink(self, file_id: str = "") -> SnapshotSink:
        self._current()
        return self._files.create_sink(file_id)

    # -- changes ----------------------------------------------------------------------------

    def initialize(self, identity: StoreIdentity, membership: Membership) -> None:
        with self._write_lock:
            view = self._current()
            check_can_initialize(view.state, self._identity, identity)
            change = LogChange(bootstrap_state(membership), discard_all=True)
            self._commit(change, {schema.IDENTITY_KEY: schema.encode_identity(identity)})
            self._identity = identity

    def write(self, batch: WriteBatch) -> None:
        try:
            self._write(batch)
        except StorageFull:
            if not self._may_exceed_limit(batch):
                raise
            with self._env.reserved_space():
                self._write(batch)

    def _may_exceed_limit(self, batch: WriteBatch) -> bool:
        """Return True if `batch` may exceed the size limit of the database, which has refused it.

        A failed write stops the node, so the limit is exceeded in two cases if the storage quota is
        on:

        - The proposals in `batch` fit according to the quota. LMDB can still refuse them, because a
          large entry needs consecutive pages, and the free pages can be scattered.
        - `batch` has no data of proposals. Votes and raftify's own entries must be stored even if
          an operator has reduced the limit below the size of the log.
        """
        check = self.space_check()
        if check is None or not self._reserve_bytes:
            return False
        space = check()
        size = data_size([each for each in batch.entries if each.entry_type is EntryType.NORMAL])
        limit = space.max_log_bytes - space.reserve(self._reserve_bytes) // 2
        return space.max_log_bytes < UNLIMITED and (not size or space.log_bytes + size <= limit)

    def _write(self, batch: WriteBatch) -> None:
        with self._write_lock:
            view = self._initialized()
            change = plan_write(view.state, batch, self.term)
            if self._uses_tail and _is_plain_append(view.state, change):
                if self._append_to_tail(view, change):
                    return
                assert self._identity is not None
                # There may be no tail file yet. Create it for the next appends: the transaction
                # below records that the file is in use.
                self._tail.start(self._identity.store_id, view.txn_id)
            if change.state.snapshot is not view.state.snapshot:
                self._files.check(decode_descriptor(change.state.snapshot))
            self._commit(change, garbage_blocks=BLOCKS_PER_WRITE)
            if change.state.snapshot is not view.state.snapshot:
                self._files.set_latest(decode_descriptor(change.state.snapshot))

    def _append_to_tail(self, view: _View, change: LogChange) -> bool:
        """Store `change` in the tail file. Return False if it needs a transaction instead.

        The cache must be able to keep all entries of the file, because reads never use the file.
        """
        tail = self._tail
        sizes = _sizes_of(change.entries)
        count = count_entries(tail.entries) + count_entries(change.entries)
        size_bytes = tail.size_bytes + sum(sizes)
        if not EntryCache.can_keep(count, size_bytes, self._cache_bytes):
            return False
        self._is_write_unfinished = True
        if not tail.append(change, sum(sizes), view.txn_id):
            return False
        cache = view.cache.extended(change.entries, sizes, self._cache_bytes)
        self._view = _View(change.state, cache, view.generation, view.txn_id)
        self._is_write_unfinished = False
        return True

    def save_snapshot(self, snapshot: Snapshot) -> None:
        with self._write_lock:
            state = plan_saved_snapshot(self._initialized().state, snapshot, self.term)
            descriptor = decode_descriptor(snapshot)
            self._files.check(descriptor)
            # This must also work in a full store: only a snapshot allows to compact the log.
            with self._env.reserved_space():
                self._commit(LogChange(state))
            self._files.set_latest(descriptor)

    def discard_snapshot_file(self, file_id: str) -> None:
        with self._write_lock:
            self._current()
            self._files.discard(file_id)

    def compact(self, first_index: int) -> None:
        with self._write_lock:
            view = self._initialized()
            state = plan_compaction(view.state, first_index, self.term)
            self._env.reader_check()
            with self._env.reserved_space():
                self._commit(LogChange(state), garbage_blocks=BLOCKS_PER_WRITE)
                if self._env.is_more_than_half_full():
                    self._free_pages(state)
            # If a full disk has prevented the use of a tail file, there may be space now.
            self._tail.may_start = True

    def reclaim_space(self) -> None:
        with self._write_lock, self._env.reserved_space():
            self._free_pages(self._initialized().state)

    def save_peer_store_id(self, node_id: int, store_id: str) -> None:
        with self._write_lock:
            view = self._initialized()
            store_ids = dict(self._store_ids)
            if store_ids.pop(node_id, "") == store_id:
                return
            if store_id:
                store_ids[node_id] = store_id
            # None deletes the record.
            meta = {schema.store_id_key(node_id): store_id.encode() or None}
            self._commit(LogChange(view.state), meta)
            self._store_ids = store_ids

    def check_recoverable(self) -> None:
        """Raise if the data is damaged, so that `recover` would refuse it.

        All machines that join the recovered cluster receive the state of this node, and the
        operator then discards the other directories. So a damaged state must be found while the
        others exist. This method reads the latest snapshot and the entries after it, and checks the
        files beside them.

        Raises:
            StorageCorrupted: the snapshot or an entry is damaged.
            StorageError: the directory has a snapshot that can be newer than the log. The next
                start would delete that snapshot.
        """
        directory = self._files.directory
        snapshot = self.latest_snapshot()
        descriptor = decode_descriptor(snapshot)
        finished = {name for name in directory.names() if name.endswith(FINISHED_SUFFIX)}
        has_other = self._was_copied and finished - {name_of(descriptor.file_id)}
        stop_snapshot = self.restart_files().stop_snapshot()
        if has_other or (stop_snapshot and stop_snapshot[0] > self.last_index()):
            raise StorageError(
                f"{directory.path} has a snapshot that does not belong to the log. If an old log "
                "was copied over a newer one, it can be the last copy of the newer data, and the "
                "next start would delete it. Copy the directory to another place, and then add "
                "--force"
            )
        try:
            if descriptor.file_id:
                check_file(directory, descriptor)
            index = snapshot.metadata.index
            while index < self.last_index():
                index = self.entries(index + 1, self.last_index() + 1, _BATCH_BYTES)[-1].end - 1
        except StorageCorrupted as error:
            raise StorageCorrupted(f"{error}. {_ADVICE}") from error

    def recover(self, address: str = "", *, force: bool = False, now: float | None = None) -> None:
        """Continue the cluster with this node as its only member, in one transaction.

        Use it after the permanent loss of the majority, or after an attack has raised the term. The
        log must not be empty. The node keeps its id and its name. All entries are kept and count as
        committed. The cluster gets a new unique id, so that the old members cannot take part. A
        copied store gets a new store id, and no longer counts as a copy.

        This method contacts no node; `raftify-cli recover` does. If the old cluster still works,
        the recovered node finds it at its start, and does not lead.

        Args:
            address: new `host:port` of the node; by default the address in the membership.
            force: do not check the data, which becomes the only copy; see `check_recoverable`.
            now: the Unix time in seconds for the new term; by default that of this machine.

        Raises:
            StorageError: the membership does not contain this node, and `address` is empty. Or the
                data is damaged, and `force` is False.
        """
        with self._write_lock:
            view = self._initialized()
            identity = self._identity
            assert identity is not None
            if self._was_copied:
                identity = replace(identity, store_id=self._files.make_id(16))
            if not force:
                self.check_recoverable()
            own = recovered_peer(view.state.membership, identity, address)
            last_term = self.term(view.state.last_index)
            entries = self._entries_with_high_terms()
            cluster_uid = self._files.make_id(16)
            now = time.time() if now is None else now
            change = plan_recovery(view.state, own, cluster_uid, last_term, entries, now=now)
            meta: dict[bytes, bytes | None] = {
                schema.IDENTITY_KEY: schema.encode_identity(identity),
                schema.ORIGIN_KEY: schema.encode_origins(existing_origins(self._origin)),
                # The value None deletes the proofs of the old members.
                **dict.fromkeys(map(schema.store_id_key, self._store_ids)),
            }
            # The tail records contain a hash of the store id, which can change here.
            self._tail.stop()
            with self._env.reserved_space():
                self._commit(change, meta)
            self._identity = identity
            self._store_ids = {}
            self._was_copied = False
            # This log now defines a new cluster, so the reasons against its start are gone.
            self.restart_files().set_conflict("")
            self.restart_files().set_replaced("")

    def _entries_with_high_terms(self) -> list[Entry]:
        """Return the entries with a term above `MAX_RECOVERED_TERM`.

        Terms never decrease, so these entries are at the end of the log, and a binary search finds
        the first one.
        """
        indexes = range(self.first_index(), self.last_index() + 1)
        low = indexes.start + bisect_right(indexes, MAX_RECOVERED_TERM, key=self.term)
        return self.entries(low, indexes.stop)

    def final_write(self) -> Callable[[], None] | None:
        return self._write_before_close if self._tail.stored_mark.is_open else None

    def _write_before_close(self) -> None:
        """Move the entries of the tail file into the database.

        A failure causes only a warning: the entries are durable in the file, and the next start
        moves them.
        """
        with self._write_lock:
            if self._view is None or self._is_write_unfinished:
                return
            try:
                self._end_tail()
            except StorageError as error:
                self._logger.warning("the last entries stay in %s: %s", self._tail.file.path, error)

    def close(self) -> None:
        try:
            self._write_before_close()
        finally:
            with self._write_lock:
                if self._view is not None:
                    self._release()

    def _end_tail(self) -> None:
        """Move the entries of the tail file into the database, and remove the file."""
        self._tail.stop()
        if self._tail.mark() != self._tail.stored_mark:
            with self._env.reserved_space():
                self._commit(LogChange(self._state()))

    def _release(self) -> None:
        """Close the files without a write, and release the lock of the directory."""
        with self._view_changed:
            self._view = None
            self._view_changed.notify_all()
        self._tail.file.close()
        try:
            self._env.close()
        finally:
            self._lock.release()

    # -- helpers for changes ----------------------------------------------------------------

    def _current(self) -> _View:
        """Return the current view. Raises StorageError if the storage is closed."""
        view = self._view
        if view is None:
            raise StorageError(f"the log in {self._env.path.parent} is closed")
        return view

    def _state(self) -> LogState:
        return self._current().state

    def _initialized(self) -> _View:
        view = self._current()
        if self._identity is None or self._identity.node_id == INVALID_ID:
            raise StorageError(
                f"the log in {self._env.path.parent} is not initialized for a node: call "
                "`initialize` first"
            )
        return view

    def _commit(
        self,
        change: LogChange,
        meta: Mapping[bytes, bytes | None] | None = None,
        *,
        garbage_blocks: int = 0,
    ) -> None:
        """Store the entries of the tail file, `change` and `meta` in one transaction.

        Args:
            change: a change that was checked against the current view.
            meta: data to write to the database `meta`, by key. The value None deletes a record.
            garbage_blocks: delete up to this number of compacted blocks.
        """
        view = self._current()
        env = self._env
        tail = self._tail
        state = change.state
        has_garbage = self._has_garbage or state.compacted_index > view.state.compacted_index
        meta = {**(meta or {})}
        mark = tail.mark()
        if mark != tail.stored_mark:
            meta[schema.TAIL_KEY] = schema.encode_tail_mark(mark)
        # A store of an earlier format keeps its number until the log changes. So a node that was
        # upgraded alone, and finds no member of its release, can return to the previous one.
        version = self._format_version
        if version != state.membership.feature_level and (change.entries or state != view.state):
            version = state.membership.feature_level
        self._is_write_unfinished = True
        with env.writing() as txn:
            if version != self._format_version:
                records.put_version(env, txn, version)
            checksums = entry_blocks.change_log(env, txn, tail.merged(change), self._checksums)
            if has_garbage and garbage_blocks:
                has_garbage = entry_blocks.delete_compacted(
                    env, txn, state, max_blocks=garbage_blocks
                )
            for key, data in meta.items():
                checksums = records.put_record(env, txn, checksums, key, data)
            checksums = records.put_state(env, txn, view.state, state, checksums)
        self._format_version = version
        self._has_garbage = has_garbage
        self._checksums = checksums
        self._publish(view, change)
        tail.on_stored(mark)
        self._is_write_unfinished = False

    def _publish(self, view: _View, change: LogChange) -> None:
        """Make the last committed transaction visible to readers. `view` is the one before it."""
        cache, generation = view.cache, view.generation
        if change.discard_all:
            cache = EntryCache(change.state.compacted_index + 1)
            generation += 1
        elif change.discard_from is not None:
            cache = cache.without_from(change.discard_from)
            generation += 1
        if change.entries:
            cache = cache.extended(change.entries, _sizes_of(change.entries), self._cache_bytes)
        view = _View(change.state, cache, generation, self._env.last_txn_id())
        with self._view_changed:
            self._view = view
            self._view_changed.notify_all()

    def _free_pages(self, state: LogState) -> None:
        """Delete all compacted entries, and make their pages available for the next write."""
        while self._has_garbage:
            self._commit(LogChange(state), garbage_blocks=self._blocks_for_space)
        for _ in range(_TRANSACTIONS_UNTIL_REUSE):
            self._commit(LogChange(state))

    # -- helpers for reads ------------------------------------------------------------------

    def _retry_on_stale_view(self, read: Callable[[_View], _T]) -> _T:
        """Call `read` with the current view, again if a write replaces the view meanwhile."""
        while True:
            try:
                return read(self._current())
            except _StaleView:
                continue

    def _term_in(self, view: _View, index: int) -> int:
        """Return the term of the entry at `index` in `view`. Can raise _StaleView."""
        if index == view.state.compacted_index:
            return view.state.compacted_term
        view.state.check_range(index, index + 1)
        if index >= view.cache.first:
            return view.cache.term(index)
        generation, block = self._last_block
        if generation != view.generation or not block.first_index <= index < block.end:
            block = self._read_blocks(view, index, index + 1, 0)[0]
        return block.term(index, self._env.path)

    def _entries_in(
        self, view: _View, low: int, high: int, max_size_bytes: int | None
    ) -> list[Entry]:
        """Return the result of `entries` for `view`: first from the database, then from the cache.

        Raises _StaleView like `_read_blocks`.
        """
        view.state.check_range(low, high)
        limit = NO_LIMIT if max_size_bytes is None else max_size_bytes
        taken: list[Entry] = []
        size = 0
        while (at := low + count_entries(taken)) < high and (not taken or size < limit):
            if at >= view.cache.first:
                parts: Iterable[list[Entry]] = [view.cache.entries(at, high, max_size_bytes)]
            else:
                parts = self._entries_on_disk(view, at, high, limit - size)
            for part in parts:
                # Take the entries that fit into the limit. The first entry of the result is taken
                # even if it is larger.
                sums = list(accumulate(_sizes_of(part), initial=size))
                taken += part[: max(bisect_right(sums, limit) - 1, 0 if taken else 1)]
                if (size := sums[-1]) > limit:
                    break
        return taken

    def _entries_on_disk(
        self, view: _View, low: int, high: int, max_bytes: int
    ) -> Iterator[list[Entry]]:
        """Yield the entries from `low` on, block by block. May end before `high`."""
        generation, block = self._last_block
        if generation == view.generation and block.first_index <= low < block.end:
            blocks = [block]
        else:
            blocks = self._read_blocks(view, low, high, min(max_bytes, entry_blocks.READ_BYTES))
        for block in blocks:
            # At most this number of entries fits into `max_bytes`. With a small limit, the rest of
            # the block need not be decoded.
            most = max_bytes // (min(map(len, block.encoded)) or 1) + 1
            end = min(high, max(low, block.first_index) + most)
            yield block.entries(low, end, self._env.path)

    def _read_blocks(
        self, view: _View, low: int, high: int, max_bytes: int
    ) -> list[schema.EntryBlock]:
        """Read the blocks that contain `[low, high)`, as `entry_blocks.read_blocks` does.

        Raises:
            _StaleView: entries of `view` were replaced, or `low` was compacted.
        """
        while True:
            current = self._current()
            if current.generation != view.generation or low <= current.state.compacted_index:
                raise _StaleView
            with self._env.reading() as txn:
                # A read transaction can see a commit before `_publish` has replaced the view. That
                # commit may have replaced entries, so wait for its view and check again.
                if txn.id() == current.txn_id:
                    blocks = entry_blocks.read_blocks(self._env, txn, low, high, max_bytes)
                    self._last_block = (view.generation, blocks[-1])
                    return blocks
            self._wait_for_next_view(current)

    def _wait_for_next_view(self, view: _View) -> None:
        """Wait until the writer, which has already committed, has replaced `view`.

        If no new view comes, the commit was not one of this object. Raises StorageError then.
        """
        with self._view_changed:
            if not self._view_changed.wait_for(lambda: self._view is not view, _PUBLISH_TIMEOUT):
                raise StorageError(
                    f"{self._env.path} was modified by another program: stop that program and "
                    "restart the node"
                )


def _sizes_of(entries: Sequence[Entry]) -> list[int]:
    return [*map(len, encode_entries(entries))]


def _is_plain_append(before: LogState, change: LogChange) -> bool:
    """Return True if `change` only adds entries, and perhaps raises the commit index."""
    after, old, new = change.state, before.hard_state, change.state.hard_state
    return (
        bool(change.entries)
        and change.discard_from is None
        and after.snapshot is before.snapshot
        and after.membership is before.membership
        and (old.term, old.vote) == (new.term, new.vote)
    )


@dataclass(slots=True)
class _View:
    """The committed state that readers see. Each write replaces it as a whole."""

    state: LogState
    cache: EntryCache
    #: Increases each time a write deletes entries that were not compacted. Views of one generation
    #: have the same entry at each index that both contain.
    generation: int
    #: Number of the last transaction of the database. An append to the tail file keeps it.
    txn_id: int


class _StaleView(Exception):
    """A write has replaced or compacted the entries to read. The reader must use the new view."""
