"""`LogReader`, read-only access to a log directory for tools, also while its node is running.

The reader provides the entries, the file of the latest snapshot, and the metadata, such as the hard
state and the membership. The metadata is that of the opening or of the last `refresh`. `verify`
checks the database, all entries and the snapshot file, and yields each problem.

A tool must not disturb the node. So with LMDB, the reader does not lock the directory. It also
reads the entries in many short transactions, because LMDB cannot reuse the pages that an open
transaction sees. The newest entries can be in the tail file (`records/tail.py`). The reader returns
them after those of the database. A `KeyValueStore` can be read only while its node is stopped.

The node can change the log between two transactions. For example, the reader has returned entry 8
with term 2, and a new leader then replaces the entries from 8 on. Before the reader continues, it
checks that entry 8 still has term 2. The term differs, so the reader knows that entry 9 belongs to
another history. `entries` continues with the new entry 9. `verify`, which checks that terms do not
decrease, does not compare the terms of these two entries. If the node has compacted the next entry,
`entries` raises Compacted, and `verify` continues at the new first index.

Invariants:

- The reader changes no data in the directory. With LMDB, it only registers in the table of readers.
- No transaction is open while the caller's code runs.
- `entries` returns consecutive indices, and only entries whose checksums are valid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Self, TypeVar

from raftify.concurrency.files import reject_links
from raftify.core.runs import singles
from raftify.core.types import Entry, HardState, Snapshot
from raftify.errors import (
    Compacted,
    NotALogDirectory,
    SnapshotOutOfDate,
    StorageCorrupted,
    StorageError,
)
from raftify.errors.arguments import user_path, whole_number
from raftify.settings.peers import Membership
from raftify.storage.backend import (
    LOG_NAMES,
    Environment,
    LocalDirectory,
    Transaction,
    os_errors,
)
from raftify.storage.interface import StoreIdentity
from raftify.storage.key_value import Backend, KeyValueView, check_backend
from raftify.storage.lmdb import ConcurrentWrite, LmdbView, retry_on_concurrent_write
from raftify.storage.log_state import LogState, decode_descriptor
from raftify.storage.records import entries as entry_blocks
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import (
    DATA_FILE,
    SNAPSHOT_DIRECTORY,
    STORE_NAME,
    LocalTailFile,
    check_database,
)
from raftify.storage.records.format import EntryBlock
from raftify.storage.records.tail import TailContents
from raftify.storage.snapshot_files import SnapshotFiles, check_file

T = TypeVar("T")


class LogReader:
    """Reads a log directory without modifying the log.

    The properties show the state when the reader was opened or last refreshed. Entries are read on
    demand. No transaction stays open between calls, so a running node can reuse its disk space.
    """

    def __init__(self, path: Path, backend: Backend | None) -> None:
        """Use `open` instead, which also checks the argument."""
        self._path = path
        self._view = _open_view(path, backend)
        self._env: Environment = self._view.environment
        try:
            self._contents = self._read_contents()
        except BaseException:
            self._view.close()
            raise

    @classmethod
    def open(cls, path: str | Path, backend: Backend | None = None) -> LogReader:
        """Open the log directory at `path`.

        Args:
            backend: as for `Raft.open`. With a `KeyValueStore`, the node must be stopped, and the
                reader locks the directory.

        Raises:
            ConfigError: `path` is an invalid path, or the log has another backend.
            NotALogDirectory: the directory has no log.
            StorageCorrupted: the log is corrupted.
            StorageLocked: this process already has the log open. LMDB does not support to open it
                twice. With `backend`, also if another process has it open.
            StorageError: a newer version of raftify wrote the log; or a node is running and this
                process may not write LMDB's reader table; or the store failed.
        """
        return cls(user_path("the log directory", path), backend)

    def refresh(self) -> None:
        """Read the current state of the log directory."""
        self._contents = self._read_contents()

    def _read_contents(self) -> records.Contents:
        """Return the contents of the database, with the state of the log after the tail file."""

        def read(env: Environment, txn: Transaction) -> records.Contents:
            contents = records.read_contents(env, txn)
            return replace(contents, state=self._read_tail(contents).state)

        return self._in_transaction(read)

    def _read_tail(self, contents: records.Contents) -> TailContents:
        try:
            return contents.read_tail(LocalTailFile(self._path))
        except StorageCorrupted as error:
            # The transaction does not cover the tail file. If the node has committed meanwhile, the
            # file can be newer than `contents`, which looks like corruption.
            if self._env.last_txn_id() != contents.txn_id:
                raise ConcurrentWrite from error
            raise

    @property
    def is_registered_reader(self) -> bool:
        """True if a node can use the log directory while this reader is open.

        False only for an LMDB log if this process may not write LMDB's reader table. A node that is
        started then could overwrite pages that the reader uses. A copy of a log without a reader
        table is not used by a node, so the value is True for it.
        """
        return self._view.is_registered_reader

    @property
    def path(self) -> Path:
        return self._path

    @property
    def identity(self) -> StoreIdentity | None:
        """The node that the log belongs to, or None if it is not initialized."""
        return self._contents.identity

    @property
    def hard_state(self) -> HardState:
        return self._contents.state.hard_state

    @property
    def membership(self) -> Membership:
        return self._contents.state.membership

    @property
    def snapshot(self) -> Snapshot:
        """The latest snapshot, or an empty one if there is none."""
        return self._contents.state.snapshot

    @property
    def known_store_ids(self) -> dict[int, str]:
        return dict(self._contents.store_ids)

    @property
    def first_index(self) -> int:
        return self._contents.state.compacted_index + 1

    @property
    def last_index(self) -> int:
        return self._contents.state.last_index

    def entries(self, low: int | None = None, high: int | None = None) -> Iterator[Entry]:
        """Return an iterator over the entries `[low, high)`, by default over the whole log.

        If the node is running, it can replace the last entries of its log during the iteration
        (Raft paper, section 5.3). The iterator then continues with the new entries, and stops early
        if the new log is shorter.

        Raises:
            TypeError: `low` or `high` is not an index.
            Compacted, Unavailable: the log does not contain all of the range.
            StorageCorrupted: an entry is corrupted. The message contains its index.
        """
        low = self.first_index if low is None else whole_number("low", low)
        high = self.last_index + 1 if high is None else whole_number("high", high)
        self._contents.state.check_range(low, high)
        return self._iterate(low, high)

    def open_snapshot(self) -> BinaryIO:
        """Open the file of the latest snapshot. Its checksum is verified at the end of the file.

        Raises:
            StorageCorrupted: the file is missing. Reading raises it if the data is corrupted.
            SnapshotOutOfDate: the running node has just replaced the snapshot. Try again.
        """
        descriptor = decode_descriptor(self.snapshot)
        files = SnapshotFiles(LocalDirectory(self._path / SNAPSHOT_DIRECTORY))
        try:
            return files.open_for_reading(descriptor)
        except SnapshotOutOfDate:
            self.refresh()
            if decode_descriptor(self.snapshot) != descriptor:
                raise
            raise StorageCorrupted(
                f"snapshot file {files.path_of(descriptor.file_id)} is missing"
            ) from None

    def verify(self) -> Iterator[StorageCorrupted]:
        """Read and check all pages, all entries and the snapshot file. Yield each problem found.

        This takes about a second for a million entries. Entries that a running node replaces after
        they were checked are not checked again.
        """
        try:
            self._view.check_pages()
        except StorageCorrupted as error:
            # Reading entries from corrupted pages could crash the process.
            yield error
            return
        yield from self._verify_entries()
        yield from self._verify_snapshot()

    def close(self) -> None:
        """Close the log. Further calls have no effect."""
        self._view.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _in_transaction(self, read: Callable[[Environment, Transaction], T]) -> T:
        """Call `read` in a new transaction, and again if a write of the node has disturbed it."""

        def attempt() -> T:
            with self._env.reading() as txn:
                return read(self._env, txn)

        return retry_on_concurrent_write(attempt)

    def _iterate(self, low: int, high: int) -> Iterator[Entry]:
        """Yield the entries like `_read`, but continue after the node has replaced entries."""
        while True:
            try:
                for entry in self._read(low, high):
                    yield entry
                    low = entry.index + 1
            except _EntriesReplaced:
                continue
            return

    def _read(self, low: int, high: int) -> Iterator[Entry]:
        """Yield the entries of `[low, high)`, or fewer if the log has become shorter.

        Each step uses a new transaction, so that a running node can reuse its disk space.

        Raises:
            Compacted: the node compacted the next entry.
            StorageCorrupted: the next entry is corrupted.
            _EntriesReplaced: the node replaced the entry that was yielded last.
        """
        last: Entry | None = None
        last_txn_id = 0
        is_end = False

        def read(env: Environment, txn: Transaction) -> tuple[Sequence[EntryBlock], int, bool]:
            """Return the next blocks, the id of `txn`, and True if the log ends with them."""
            state = records.read_state(env, txn).state
            if low <= state.compacted_index:
                raise Compacted(
                    f"entry {low} was compacted while it was being read: the log now starts at "
                    f"{state.compacted_index + 1}"
                )
            if last is not None and txn.id() != last_txn_id:
                self._check_not_replaced(txn, state, last)
            # The database has no more entries. The rest of the log is in the tail file.
            if low > state.last_index:
                return self._read_tail(records.read_contents(env, txn)).blocks, txn.id(), True
            blocks = entry_blocks.read_blocks(env, txn, low, high, entry_blocks.READ_BYTES)
            return blocks, txn.id(), False

        while low < high and not is_end:
            blocks, last_txn_id, is_end = self._in_transaction(read)
            for block in blocks:
                for entry in singles(block.entries(low, high, self._env.path)):
                    last = entry
                    yield entry
                low = max(low, block.end)

    def _check_not_replaced(self, txn: Transaction, state: LogState, entry: Entry) -> None:
        """Raise _EntriesReplaced if the log no longer contains `entry`.

        It is enough to compare the term: two entries with the same index and term are identical,
        and so are all entries before them (Log Matching Property, Raft paper, section 5.3).
        """
        index = entry.index
        if index == state.compacted_index:
            term = state.compacted_term
        elif index <= state.last_index:
            [block, *_] = entry_blocks.read_blocks(self._env, txn, index, index + 1, 0)
            term = block.term(index, self._env.path)
        else:
            raise _EntriesReplaced
        if term != entry.term:
            raise _EntriesReplaced

    def _verify_entries(self) -> Iterator[StorageCorrupted]:
        """Yield an error for each corrupted block, and for each term that decreases."""
        low, end = self.first_index, self.last_index + 1
        term = self._contents.state.compacted_term
        reported = ""
        while low < end:
            try:
                for entry in self._read(low, end):
                    low = entry.index + 1
                    if entry.term < term:
                        yield StorageCorrupted(
                            f"{self._env.path}: the term decreases from {term} to {entry.term} at "
                            f"index {entry.index}"
                        )
                    term = entry.term
            except Compacted:
                self.refresh()
                low, term = self.first_index, self._contents.state.compacted_term
            except _EntriesReplaced:
                # The next entries can have lower terms than the replaced ones.
                term = 0
            except StorageCorrupted as error:
                # A corrupted block raises the same error twice: first when the block before it is
                # read, which cannot be verified without it. Report the error only once.
                if str(error) != reported:
                    yield error
                reported = str(error)
                # The number of entries in a corrupted block is unknown. Continue with the next one.
                with self._env.reading() as txn:
                    low = entry_blocks.next_block_index(self._env, txn, low) or end
            else:
                return

    def _verify_snapshot(self) -> Iterator[StorageCorrupted]:
        descriptor = decode_descriptor(self.snapshot)
        while descriptor.file_id:
            try:
                return check_file(LocalDirectory(self._path / SNAPSHOT_DIRECTORY), descriptor)
            except StorageError as error:
                checked = descriptor
                # The node may have replaced the snapshot. Then check the new one.
                self.refresh()
                descriptor = decode_descriptor(self.snapshot)
                if descriptor == checked:
                    yield (
                        error
                        if isinstance(error, StorageCorrupted)
                        else StorageCorrupted(str(error))
                    )
                    return None
        return None


class _EntriesReplaced(Exception):
    """The running node replaced entries that were already read, because they conflicted."""


def _open_view(path: Path, backend: Backend | None) -> LmdbView | KeyValueView:
    if backend is not None:
        check_backend(backend)
    reject_links(path, LOG_NAMES)
    with os_errors(path, "open the log in"):
        check_database(path, DATA_FILE if backend is None else STORE_NAME)
    if backend is not None and (path / STORE_NAME).is_dir():
        return KeyValueView(backend, path / STORE_NAME)
    if (path / DATA_FILE).is_file():
        return LmdbView(path / DATA_FILE)
    raise NotALogDirectory(
        f"{path} is not a log directory: it has no {DATA_FILE} and no {STORE_NAME}"
    )
