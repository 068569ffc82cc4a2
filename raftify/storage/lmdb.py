"""`LmdbStorage`, the default storage backend, and `LmdbView`, which reads its log.

`RecordStorage` (`records/store.py`) implements the reads and writes. `LmdbStorage` only opens the
file `log.mdb` for it as an `LmdbEnvironment`, and enables the tail file for appends
(`records/tail.py`). It checks the pages of the file before LMDB uses them (`check_pages`). A
missing file is created under a temporary name and then renamed, so a crash leaves no incomplete
log. That is refused if the directory has the remains of another log.

`LmdbView` opens the file read-only for `LogReader`, usually in another process than the node. It
registers in LMDB's table of readers, so that the node does not reuse the pages that it reads.
Without write permission for this table, it opens the log only if no node has it open.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final, Self, TypeVar

import lmdb
from lmdb.verify import VerifyError, verify

from raftify.concurrency.files import (
    FILE_MODE,
    LOCK_SUFFIX,
    LmdbLocks,
    limit_advice,
    private_opener,
)
from raftify.errors import (
    NotALogDirectory,
    StorageCorrupted,
    StorageError,
    StorageFull,
    StorageLocked,
)
from raftify.settings.config import Config
from raftify.storage.backend import (
    FULL_ERRORS,
    MIN_FREE_BYTES,
    RECOVERY_HINT,
    StorageSpace,
    Transaction,
    disk_space,
    from_os_error,
    os_errors,
    sync_directory,
)
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import (
    DATA_FILE,
    LOCK_FILE,
    NEW_SUFFIX,
    check_empty,
    is_possibly_locked,
)
from raftify.storage.records.format import LOG_DB, META_DB
from raftify.storage.records.store import RecordStorage

T = TypeVar("T")

#: The free bytes of the map that `reserved_space` provides, also if the map is full.
_RESERVED_BYTES: Final = 16 << 20

#: Size of the file with the suffix "-lock".
_LOCK_FILE_BYTES: Final = 8192

_CORRUPTION_ERRORS = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.IncompatibleError,
)

#: Files that are open in this process. LMDB uses POSIX locks, which belong to the process: if a
#: file is open twice, closing it once releases the locks of both.
_open_files: set[Path] = set()
_open_files_lock = threading.Lock()

#: From MDB_meta in `mdb.c`: magic number, format version, page size, the flags of the two
#: built-in databases, last page and transaction number. Only the last two fields ever change.
_META: Final = struct.Struct("=II16xIH46xH42xQQ")
#: The end of a page header: its flags, and the number of pages if the page begins a large record.
_HEADER_END: Final = struct.Struct("=HI")
#: P_OVERFLOW, the flag of the first page of a large record.
_OVERFLOW: Final = 4
_MAGIC: Final = struct.pack("=I", 0xBEEFC0DE)
_MAX_PAGE_BYTES: Final = 1 << 16
#: `lmdb.verify` and `_META` know only the files of 64-bit machines.
_IS_SUPPORTED: Final = sys.maxsize > 1 << 32
#: Messages of `lmdb.verify` 3.0 that also occur for a valid file; see `_damage_in`.
_PAGES_OF_RECORD: Final = re.compile(r"mp_pages (\d+) != OVPAGES\(\d+\)=(\d+)")
_UNUSED_PAGES: Final = re.compile(r"(\d+) page\(s\) are neither reachable nor in the freeDB")
_STATISTIC: Final = re.compile(r"walked \d+ overflow pages")

#: How often an operation is tried if the node keeps writing during it.
_MAX_ATTEMPTS: Final = 100
#: StorageCorrupted is raised when this number of attempts have found corruption.
_CORRUPTION_ATTEMPTS: Final = 3


class LmdbStorage(RecordStorage):
    """Stores the log of one node in an LMDB file, and its snapshots in files beside it.

    Each node needs its own directory. Reads can come from any thread and never wait for a write.
    Every write is synced, also with `must_sync` False. An LMDB transaction needs two flushes, so
    plain appends go to the file `log.tail`, which needs one flush. Their entries are moved to LMDB
    in batches, and at `close`.
    """

    _uses_tail = True

    @classmethod
    def create(
        cls,
        log_dir: str | Path | None = None,
        config: Config | None = None,
        logger: logging.Logger | None = None,
    ) -> Self:
        """Open the log in the directory `log_dir`, or create an empty one there.

        Args:
            log_dir: `config.log_dir` if not given.
            config: `lmdb_map_size` limits the size of the log, `entry_cache_bytes` the memory for
                recent entries.
            logger: the logger `raftify.storage` if not given.

        Raises:
            StorageLocked: this process or another one has the directory open.
            StorageError: a newer version of raftify wrote the log.
            StorageCorrupted: the log is corrupted. Nothing was changed.
            NotALogDirectory: `log.mdb` is not a log.
            StorageFull: the disk is full.
            ConfigError: an argument is invalid, or the log is in a `KeyValueStore`.
        """
        return cls._open(DATA_FILE, _open_environment, log_dir, config, logger)


def _open_environment(data_file: Path, config: Config) -> LmdbEnvironment:
    if not data_file.exists():
        _create_database(data_file.parent, config.lmdb_map_size)
    # LMDB does not check its file. If a page is missing, it crashes the process.
    check_pages(data_file)
    environment = LmdbEnvironment(data_file, map_size=config.lmdb_map_size)
    try:
        environment.open_databases(create=False)
    except BaseException:
        environment.close()
        raise
    return environment


def _create_database(path: Path, map_size: int) -> None:
    """Create an empty store in the directory `path`.

    The file gets its final name only when it is complete. So a crash cannot leave a truncated file
    with that name, and such a file can always be reported as corrupted.
    """
    check_empty(path, DATA_FILE)
    temporary = path / (DATA_FILE + NEW_SUFFIX)
    lock_file = _reader_table(temporary)
    temporary.unlink(missing_ok=True)
    lock_file.unlink(missing_ok=True)
    with contextlib.closing(LmdbEnvironment(temporary, map_size=map_size)) as environment:
        environment.open_databases(create=True)
        records.put_format(environment)
    temporary.replace(path / DATA_FILE)
    lock_file.unlink(missing_ok=True)
    sync_directory(path)


class LmdbView:
    """An LMDB log that is open for reading. Each transaction sees the latest writes."""

    def __init__(self, data_file: Path) -> None:
        """Open `data_file`. Raises the same exceptions as `LogReader.open`."""
        retry_on_concurrent_write(lambda: check_file_ends(data_file))
        can_register = _can_register_reader(data_file)
        self.environment = LmdbEnvironment(data_file, readonly=True, lock=can_register)
        #: See `LogReader.is_registered_reader`.
        self.is_registered_reader = can_register or not _reader_table(data_file).exists()
        try:
            self.check_pages()
            self.environment.open_databases(create=False)
        except BaseException:
            self.environment.close()
            raise

    def check_pages(self) -> None:
        # The check reads the file without LMDB. While this read transaction is open, a running node
        # reuses no page of the current state or of a later state.
        with self.environment.reading():
            retry_on_concurrent_write(lambda: check_pages(self.environment.path))

    def close(self) -> None:
        self.environment.close()


class ConcurrentWrite(Exception):
    """The node wrote to the log between two reads that must see the same state."""


def retry_on_concurrent_write(function: Callable[[], T]) -> T:
    """Call `function` until it succeeds, and return its result.

    `LmdbView` does not lock the log directory, so the node in another process can change the files
    between two reads. `function` then raises `ConcurrentWrite`, and is repeated. After
    `_MAX_ATTEMPTS`, the error is StorageError. A mix of old and new data can also look like
    corruption, so StorageCorrupted is raised only after several attempts.
    """
    attempt = corruptions = 0
    while True:
        attempt += 1
        try:
            return function()
        except ConcurrentWrite as error:
            if attempt >= _MAX_ATTEMPTS:
                raise StorageError(
                    "the log cannot be read because its node writes all the time: try again later"
                ) from error
        except StorageCorrupted:
            corruptions += 1
            if corruptions >= _CORRUPTION_ATTEMPTS:
                raise
        time.sleep(0.001)  # the writer is another process, so there is no event to wait for


def _reader_table(data_file: Path) -> Path:
    """Return the path of LMDB's reader table, in which each reading process must be registered."""
    return data_file.with_name(data_file.name + LOCK_SUFFIX)


def _can_register_reader(data_file: Path) -> bool:
    """Return True if this process can write LMDB's reader table.

    Raises:
        StorageError: it cannot, and a node may be writing to the log.
    """
    table = _reader_table(data_file)
    try:
        os.close(private_opener(table, os.O_RDWR))
    except FileNotFoundError:
        return False  # no node has the log open, and a reader does not create the table
    except OSError as error:
        if is_possibly_locked(data_file.parent / LOCK_FILE):
            raise StorageError(
                f"{data_file.parent} is in use by a node. To read it now, this program needs write "
                f"permission for {table.name} there ({error.strerror}): run it as the node's user, "
                "or stop the node"
            ) from error
        return False
    return True


class LmdbEnvironment:
    """An `Environment` in an LMDB file that is opened with safe settings.

    It has read and write transactions on the databases `log` and `meta`, and the measurement of
    their space. It does not interpret their contents, and does not check the file (see
    `check_pages`). Each commit is synced completely, and the errors of LMDB become StorageErrors
    that say what to do.

    LMDB limits its file to the *map size* (`Config.lmdb_map_size`). A write beyond it raises
    StorageFull. LMDB also copies each page that it changes. So even a deletion needs free pages,
    and a full log could never be compacted. If less than 16 MiB are left, `with reserved_space()`
    therefore raises the map size until the end of the `with` statement. For example, a log has
    filled its map of 1 GiB. The compaction runs with 16 MiB more. Afterwards the configured size
    applies again, or the used size if it is larger.

    Invariants:

    - A file is open at most once in a process (see `_open_files`). A second attempt raises
      StorageLocked.
    - Other processes see that this one uses the file, also if its program copies it (`LmdbLocks`).
    - The map is not resized or closed during a read transaction. `_map_lock` ensures this, and so
      allows only one read transaction at a time. A write transaction does not take this lock.

    A thread must not begin a transaction within another one.
    """

    def __init__(
        self, path: Path, *, map_size: int = 0, readonly: bool = False, lock: bool = True
    ) -> None:
        """Open the file at `path`.

        Args:
            map_size: maximum size of the file in bytes; 0 uses the map size stored in the file.
            lock: register readers in LMDB's reader table. Required if another process may write.
        """
        self.path = path
        self._map_size = map_size
        #: Held during each read transaction, because LMDB can resize the map only without one.
        self._map_lock = threading.Lock()
        self._locks: LmdbLocks | None = None
        self._absolute_path = _register_open_file(path)
        try:
            if lock and not readonly:
                _allocate_lock_file(_reader_table(path))
            self._env = self._open(readonly=readonly, lock=lock)
        except BaseException:
            _open_files.discard(self._absolute_path)
            raise
        try:
            if lock:
                with self.reading(), os_errors(path, "lock"):
                    self._locks = LmdbLocks(path)
            if not readonly:
                self.reader_check()
        except BaseException:
            self.close()
            raise

    def _open(self, *, readonly: bool, lock: bool) -> lmdb.Environment:
        path = self.path
        with self._translate_errors("open"):
            return lmdb.Environment(
                str(path),
                map_size=self._map_size,
                subdir=False,
                readonly=readonly,
                create=not readonly,
                # The safe values, which are also the defaults. See MDB_NOSYNC, MDB_NOMETASYNC and
                # MDB_WRITEMAP in LMDB's documentation.
                sync=True,
                metasync=True,
                writemap=False,
                map_async=False,
                lock=lock,
                # Reads from the disk are sequential: by the applier, or for a slow follower.
                readahead=True,
                meminit=True,
                max_dbs=4,
                max_spare_txns=2,
                mode=FILE_MODE,
            )

    def open_databases(self, *, create: bool) -> None:
        """Open the databases `log` and `meta`.

        Raises:
            NotALogDirectory: they do not exist, and `create` is False.
        """
        with self._translate_errors("open"):
            try:
                self.log_db = self._env.open_db(LOG_DB, create=create)
                self.meta_db = self._env.open_db(META_DB, create=create)
            except lmdb.NotFoundError as error:
                raise NotALogDirectory(
                    f"{self.path} is an LMDB file, but was not written by raftify, or the page "
                    "with the names of its databases is corrupted"
                ) from error

    @contextlib.contextmanager
    def reading(self) -> Iterator[Transaction]:
        with self._map_lock, self._translate_errors("read"):
            try:
                transaction = self._env.begin()
            except lmdb.MapResizedError:
                # Another process has increased the map size.
                self._env.set_mapsize(0)
                transaction = self._env.begin()
            with transaction as txn:
                yield txn

    @contextlib.contextmanager
    def writing(self) -> Iterator[Transaction]:
        with self._translate_errors("write to"), self._env.begin(write=True) as txn:
            yield txn

    def last_txn_id(self) -> int:
        return self._env.info()["last_txnid"]

    def space(self) -> StorageSpace:
        with self.reading() as txn:
            log, meta = (
                stat["psize"] * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"])
                for stat in (txn.stat(self.log_db), txn.stat(self.meta_db))
            )
            reusable = self.used_bytes() - log - meta
        return StorageSpace(*disk_space(self.path), log, self._map_size, reusable)

    def is_more_than_half_full(self) -> bool:
        """Return True if the file has reached more than half of the map size."""
        return self.used_bytes() > self._map_size // 2

    @contextlib.contextmanager
    def reserved_space(self) -> Iterator[None]:
        """Increase the map size during the block if it is almost full."""
        used = self.used_bytes()
        if used + _RESERVED_BYTES <= self._map_size:
            yield
            return
        self._resize(used + _RESERVED_BYTES)
        try:
            yield
        finally:
            self._resize(self._map_size)

    def reader_check(self) -> None:
        with self._translate_errors("check the readers of"):
            self._env.reader_check()

    def close(self) -> None:
        """Close the file, after a read transaction on another thread has ended."""
        with self._map_lock:
            if self._locks is not None:
                self._locks.release()
            self._env.close()
        _open_files.discard(self._absolute_path)

    def used_bytes(self) -> int:
        """Return the size of all pages that were ever used. It never decreases."""
        return (self._env.info()["last_pgno"] + 1) * self._env.stat()["psize"]

    def _resize(self, map_size: int) -> None:
        # If more than `map_size` is in use, LMDB keeps a larger map.
        with self._map_lock, self._translate_errors("resize"):
            self._env.set_mapsize(map_size)

    @contextlib.contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except lmdb.Error as error:
            raise self._translate(error, action) from error

    def _translate(self, error: lmdb.Error, action: str) -> StorageError:
        if isinstance(error, lmdb.MapFullError):
            return StorageFull(
                f"{self.path} has reached its maximum size of {self._map_size:,} bytes, and the "
                "write was rolled back. Increase lmdb_map_size and restart the node, or take "
                "snapshots more often"
            )
        if getattr(error, "code", 0) in FULL_ERRORS or _is_disk_full(error, self.path):
            advice = limit_advice(error) or ". Free some disk space"
            return StorageFull(
                f"cannot {action} {self.path}: {error}. The write was rolled back{advice}"
            )
        if isinstance(error, _CORRUPTION_ERRORS):
            return StorageCorrupted(f"cannot {action} {self.path}: {error}. {RECOVERY_HINT}")
        if isinstance(error, lmdb.PanicError):
            return StorageError(
                f"cannot {action} {self.path}: {error}. The disk failed during an earlier write, "
                "which is either complete or missing. Repair the disk and restart the node"
            )
        if isinstance(error, lmdb.MemoryError):
            return StorageError(
                f"cannot {action} {self.path}: {error}. The process has not enough address space "
                f"for a map of {self._map_size:,} bytes: reduce lmdb_map_size, or increase the "
                "limit `ulimit -v`"
            )
        return StorageError(f"cannot {action} {self.path}: {error}{limit_advice(error)}")


def _allocate_lock_file(path: Path) -> None:
    """Create the lock file of LMDB if it is missing, and write all its bytes.

    LMDB would create a sparse file, and write to it through a memory map. If the disk is full then,
    the kernel ends the process with SIGBUS. A normal write raises an error instead.
    """
    if path.exists():
        return
    try:
        with open(path, "wb", opener=private_opener) as file:
            file.write(bytes(_LOCK_FILE_BYTES))
    except OSError as error:
        with contextlib.suppress(OSError):
            path.unlink(missing_ok=True)
        raise from_os_error(error, path, "create the file") from error


def _register_open_file(path: Path) -> Path:
    """Record that this process has `path` open, and return the absolute path.

    Raises StorageLocked if it is already open.
    """
    absolute = path.resolve()
    with _open_files_lock:
        if absolute in _open_files:
            raise StorageLocked(
                f"{path} is already open in this process: use the existing storage object, or "
                "close it first"
            )
        _open_files.add(absolute)
    return absolute


def _is_disk_full(error: lmdb.Error, path: Path) -> bool:
    """Return True if `error` is an I/O error that a lack of space has caused.

    LMDB reports EIO instead of ENOSPC if the disk accepts only a part of a write. So this function
    checks the free space of the disk, and the process's limit for the size of a file.
    """
    if getattr(error, "code", 0) != errno.EIO:
        return False
    with contextlib.suppress(OSError):
        if sys.platform != "win32":
            import resource  # noqa: PLC0415 - not on Windows

            if path.stat().st_size == resource.getrlimit(resource.RLIMIT_FSIZE)[0]:
                return True
        return disk_space(path)[1] < MIN_FREE_BYTES
    return False


def check_pages(path: Path) -> None:
    """Check all pages of the last transaction. This takes about 2.5 µs for each record.

    LMDB has no checksums and trusts its file. If a page is missing, the process ends with SIGBUS. A
    flipped bit in a page header can make LMDB read or write any other page. `lmdb.verify` finds
    such damage without using LMDB, so that the caller gets StorageCorrupted instead of a crash.
    This function runs it when a node or a tool opens the log. It repairs nothing.

    `lmdb.verify` reports some problems for valid files, which `_damage_in` ignores. It also accepts
    two kinds of damage, which `check_file_ends` finds:

    - Pages 0 and 1 do not match. These meta pages describe the last two transactions, and LMDB uses
      the newer one. For example, they have the transaction numbers 40 and 41, and a flipped bit
      changes 41 to 9. LMDB would continue with transaction 40, and the node could lose a vote.
    - The file ends within a record that has several pages.

    On 32-bit machines, nothing is checked. This function checks the structure of the file, not the
    keys and values in it. These have separate checksums (`records/format.py`).

    No writer may reuse these pages during the check. So the caller must hold a read transaction, or
    know that no other process writes to the file.

    Raises:
        StorageCorrupted: a page is corrupted or missing.
        StorageError: the file cannot be read.
    """
    check_file_ends(path)
    with os_errors(path, "read"):
        try:
            problems = verify(str(path), subdir=False) if _IS_SUPPORTED else []  # type: ignore[no-untyped-call]  # lmdb.verify has no types
        except VerifyError as error:
            problems = [str(error)]
    if damage := _damage_in(problems):
        raise _corrupted(path, damage[0])


def _damage_in(problems: list[str]) -> list[str]:
    """Return the problems of `lmdb.verify` that are not a result of LMDB's normal work.

    If a large record shrinks within a transaction, it keeps all its pages. LMDB does this to its
    own list of free pages. `lmdb.verify` then reports a wrong size, a wrong statistic and unused
    pages. A wrong statistic and unused pages are always harmless. A record with too many pages is
    harmless if at least as many pages are reported as unused.
    """
    unused = sum(int(found[1]) for found in map(_UNUSED_PAGES.match, problems) if found)
    damage = []
    for problem in problems:
        size = _PAGES_OF_RECORD.search(problem)
        if size and 0 < (surplus := int(size[1]) - int(size[2])) <= unused:
            unused -= surplus
        elif not (_UNUSED_PAGES.match(problem) or _STATISTIC.search(problem)):
            damage.append(problem)
    return damage


def check_file_ends(path: Path) -> None:
    """Find the damage in the first and last pages that `lmdb.verify` accepts; see `check_pages`."""
    if not _IS_SUPPORTED:
        return
    with os_errors(path, "read"), open(path, "rb", 0, opener=private_opener) as file:
        _check_last_record(path, file, *_read_meta_pages(path, file))


def _read_meta_pages(path: Path, file: BinaryIO) -> tuple[int, int, int]:
    """Check that the two meta pages match.

    Their transaction numbers must be consecutive, and their constant fields must be equal: a wrong
    flag makes LMDB abort the process.

    Returns:
        The size of a page header and of a page in bytes, and the number of the last used page.
    """
    pages = file.read(2 * _MAX_PAGE_BYTES)
    try:
        header_size = pages.index(_MAGIC, 16, 32)
        *first, first_end, first_txn = _META.unpack_from(pages, header_size)
        *second, second_end, second_txn = _META.unpack_from(pages, header_size + first[2])
    except (ValueError, struct.error):
        raise _corrupted(path, "page 0 or 1 is missing, or this is not an LMDB file") from None
    is_consecutive = abs(first_txn - second_txn) == 1 or first_txn == second_txn == 0
    if first != second or not is_consecutive:
        raise _corrupted(path, "page 0 does not match page 1")
    return header_size, first[2], max(first_end, second_end)


def _check_last_record(
    path: Path, file: BinaryIO, header_size: int, page_size: int, last_page: int
) -> None:
    """Check that the file does not end within a large record. Only its first page has a header.

    A valid file can end before `last_page`, because LMDB does not write a page that was allocated
    and freed in the same transaction.
    """
    present = file.seek(0, os.SEEK_END) // page_size
    if present > last_page:
        return
    # Find the last page with a header. A header begins with the number of its page.
    for number in reversed(range(present)):
        file.seek(number * page_size)
        header = file.read(header_size)
        if int.from_bytes(header[:8], sys.byteorder) == number:
            flags, count = _HEADER_END.unpack(header[-_HEADER_END.size :])
            if flags == _OVERFLOW and present < number + count <= last_page + 1:
                raise _corrupted(path, f"page {present} is missing")
            return


def _corrupted(path: Path, problem: str) -> StorageCorrupted:
    return StorageCorrupted(f"{path} is corrupted or truncated: {problem}. {RECOVERY_HINT}")
