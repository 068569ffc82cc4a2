"""`KeyValueStorage`, which keeps the log in a program's `KeyValueStore`, and `KeyValueView`.

`RecordStorage` (`records/store.py`) implements the reads and writes. This module only opens the
store in the directory `log.store`. A new store is created under a temporary name, and is renamed
when it is complete. So an empty store in `log.store` always means that data was lost.

A new store is tested before it gets the log. The usual mistakes in its class then fail the first
start of the node, and not its first vote.
"""

from __future__ import annotations

import logging
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Self

from raftify.config import Config
from raftify.errors import ConfigError, StorageError, StorageFull
from raftify.storage.backend import DIRECTORY_MODE, sync_directory
from raftify.storage.key_value.checked import CheckedStore, check_backend
from raftify.storage.key_value.environment import COUNTS_KEY, KeyValueEnvironment, counts_item
from raftify.storage.key_value.interface import Backend
from raftify.storage.key_value.transaction import END_KEYS, LOG_PREFIX, META_PREFIX, Version
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import (
    LOCK_FILE,
    NEW_SUFFIX,
    STORE_NAME,
    DirectoryLock,
    check_empty,
)
from raftify.storage.records.store import BLOCKS_PER_WRITE, RecordStorage
from raftify.storage.records.view import LogView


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


class KeyValueView(LogView):
    """The log of a stopped node, open for `LogReader`.

    It locks the log directory, because a store cannot show one state to a second process.
    """

    is_registered_reader = True

    def __init__(self, backend: Backend, path: Path) -> None:
        """Open the store in the directory `path`. Raises the exceptions of `LogReader.open`."""
        with ExitStack() as opened:
            lock = DirectoryLock(path.parent / LOCK_FILE)
            opened.callback(lock.release)
            self.environment = KeyValueEnvironment(backend, path)
            opened.callback(self.environment.close)
            self._opened = opened.pop_all()

    def check_pages(self) -> None:
        """Do nothing, because only the store knows the structure of its files."""

    def close(self) -> None:
        self._opened.close()
