"""`LmdbEnvironment`, an LMDB file that is opened with safe settings.

It implements `Environment` of `backend.py`: read and write transactions on the databases `log` and
`meta`, and the measurement of their space. It does not interpret their contents, and does not check
the file (see `pages.py`). Each commit is synced completely, and the errors of LMDB become
StorageErrors that say what to do.

LMDB limits its file to the *map size* (`Config.lmdb_map_size`). A write beyond it raises
StorageFull. LMDB also copies each page that it changes. So even a deletion needs free pages, and a
full log could never be compacted. If less than 16 MiB are left, `with reserved_space()` therefore
raises the map size until the end of the `with` statement. For example, a log has filled its map of
1 GiB. The compaction runs with 16 MiB more. Afterwards the configured size applies again, or the
used size if it is larger.

Invariants:

- A file is open at most once in a process (see `_open_files`). A second attempt raises
  StorageLocked.
- Other processes see that this one uses the file, also if its program copies it (`LmdbLocks`).
- The map is not resized or closed during a read transaction. `_map_lock` ensures this, and so
  allows only one read transaction at a time. A write transaction does not take this lock.
"""

from __future__ import annotations

import contextlib
import errno
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import lmdb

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
from raftify.storage.backend import (
    FULL_ERRORS,
    MIN_FREE_BYTES,
    RECOVERY_HINT,
    StorageSpace,
    Transaction,
    disk_space,
    from_os_error,
    os_errors,
)
from raftify.storage.records.format import LOG_DB, META_DB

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


class LmdbEnvironment:
    """An `Environment` in an LMDB file.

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
                _allocate_lock_file(path.with_name(path.name + LOCK_SUFFIX))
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
        try:
            with self._env.begin(write=True) as txn:
                yield txn
        except lmdb.Error as error:
            raise self._translate(error, "write to") from error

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
