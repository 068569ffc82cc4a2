"""`LmdbStorage`, the default storage backend, and `LmdbView`, which reads its log.

`RecordStorage` (`records/store.py`) implements the reads and writes. This module only opens the
file `log.mdb` for it, and enables the tail file for appends (`records/tail.py`). It checks the
pages of the file before LMDB uses them (`pages.py`). A missing file is created under a temporary
name and then renamed, so a crash leaves no incomplete log. That is refused if the directory has the
remains of another log.

`LmdbView` opens the file read-only for `LogReader`, usually in another process than the node. It
registers in LMDB's table of readers, so that the node does not reuse the pages that it reads.
Without write permission for this table, it opens the log only if no node has it open.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Self

from raftify.concurrency.files import private_opener
from raftify.config import Config
from raftify.errors import StorageError
from raftify.storage.backend import sync_directory
from raftify.storage.lmdb.environment import LmdbEnvironment
from raftify.storage.lmdb.pages import check_file_ends, check_pages
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import (
    DATA_FILE,
    LOCK_FILE,
    NEW_SUFFIX,
    check_empty,
    is_possibly_locked,
)
from raftify.storage.records.store import RecordStorage
from raftify.storage.records.view import LogView, retry_on_concurrent_write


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
    lock_file = path / (temporary.name + "-lock")
    temporary.unlink(missing_ok=True)
    lock_file.unlink(missing_ok=True)
    environment = LmdbEnvironment(temporary, map_size=map_size)
    try:
        environment.open_databases(create=True)
        records.put_format(environment)
    finally:
        environment.close()
    temporary.replace(path / DATA_FILE)
    lock_file.unlink(missing_ok=True)
    sync_directory(path)


class LmdbView(LogView):
    """An LMDB log that is open for reading. Each transaction sees the latest writes."""

    def __init__(self, data_file: Path) -> None:
        """Open `data_file`. Raises the same exceptions as `LogReader.open`."""
        retry_on_concurrent_write(lambda: check_file_ends(data_file))
        can_register = _can_register_reader(data_file)
        environment = LmdbEnvironment(data_file, readonly=True, lock=can_register)
        self.environment = environment
        self.is_registered_reader = can_register or not _reader_table(data_file).exists()
        try:
            self.check_pages()
            environment.open_databases(create=False)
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


def _reader_table(data_file: Path) -> Path:
    """Return the path of LMDB's reader table, in which each reading process must be registered."""
    return data_file.with_name(data_file.name + "-lock")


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
