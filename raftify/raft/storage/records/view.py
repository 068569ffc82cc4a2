"""How `LogReader` opens a log that a running node may be writing to: `LogView` and `LmdbView`."""

from __future__ import annotations

import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from raftify.errors import StorageCorrupted, StorageError
from raftify.raft.storage.backend import Environment, Transaction
from raftify.raft.storage.lmdb.environment import LmdbEnvironment
from raftify.raft.storage.lmdb.pages import TransactionOverwritten, check_meta_pages, check_pages
from raftify.raft.storage.records.directory import LOCK_FILE, is_possibly_locked

T = TypeVar("T")

#: How often an operation is tried if the node keeps writing during it.
_MAX_ATTEMPTS: Final = 100
#: How often corruption must be found until it is reported.
_CORRUPTION_ATTEMPTS: Final = 3


class LogView(ABC):
    """A log that is open for reading. There is one subclass for each storage backend."""

    #: See `LogReader.is_registered_reader`.
    is_registered_reader: bool

    @property
    @abstractmethod
    def environment(self) -> Environment:
        """Return the environment to read from. `refresh` can replace it."""

    @abstractmethod
    def refresh(self) -> None:
        """Make the latest writes of the node visible."""

    @abstractmethod
    def check_pages(self) -> None:
        """Check the complete structure of the database file. Raises StorageCorrupted."""

    @abstractmethod
    def close(self) -> None:
        """Close all files. Further calls have no effect."""

    def read(self, function: Callable[[Environment, Transaction], T]) -> T:
        """Call `function` in a new read transaction, and return its result."""
        environment = self.environment
        with environment.reading() as transaction:
            return function(environment, transaction)


class LmdbView(LogView):
    """An LMDB log that is open for reading. Each transaction sees the latest writes."""

    def __init__(self, data_file: Path) -> None:
        """Open `data_file`. Raises the same exceptions as `LogReader.open`."""
        retry_on_concurrent_write(lambda: check_meta_pages(data_file))
        can_register = _can_register_reader(data_file)
        self._environment = LmdbEnvironment(data_file, readonly=True, lock=can_register)
        self.is_registered_reader = can_register or not _reader_table(data_file).exists()
        try:
            self._check_pages(full=False)
            self._environment.open_databases(create=False)
        except BaseException:
            self._environment.close()
            raise

    @property
    def environment(self) -> Environment:
        return self._environment

    def refresh(self) -> None:
        """Do nothing, because each transaction sees the latest writes."""

    def check_pages(self) -> None:
        self._check_pages(full=True)

    def _check_pages(self, *, full: bool) -> None:
        def check() -> None:
            # The open transaction prevents that the node reuses the pages that it can see.
            with self._environment.reading() as txn:
                try:
                    check_pages(self._environment.path, txn_id=txn.id(), full=full)
                except TransactionOverwritten as error:
                    raise ConcurrentWrite from error

        retry_on_concurrent_write(check)

    def close(self) -> None:
        self._environment.close()


class ConcurrentWrite(Exception):
    """The node wrote to the log between two reads that must see the same state."""


def retry_on_concurrent_write(function: Callable[[], T]) -> T:
    """Call `function` until it succeeds, and return its result.

    If the node writes at the same time, `function` can read old and new data together, which looks
    like corruption. StorageCorrupted is therefore raised only after several attempts.
    """
    attempt = 0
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
            if attempt >= _CORRUPTION_ATTEMPTS:
                raise
        time.sleep(0.001)  # the writer is another process, so there is no event to wait for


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
        os.close(os.open(table, os.O_RDWR))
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
