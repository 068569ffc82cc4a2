"""`LogView`: how `LogReader` opens a log that a running node may be writing to.

`LogView` is an abstract class for an open, read-only database. `LmdbView` and `KeyValueView`
implement it. It has no relation to the `_View` of `store.py`.

`LmdbView` does not lock the log directory, so the node in another process can change the files
between two reads. `retry_on_concurrent_write` repeats a read that may have failed for this reason.
It makes up to 100 attempts while the read raises `ConcurrentWrite`, and then raises StorageError. A
mix of old and new data can also look like corruption, so it raises StorageCorrupted only after
three attempts have found corruption.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final, TypeVar

from raftify.errors import StorageCorrupted, StorageError
from raftify.storage.backend import Environment, Transaction

T = TypeVar("T")

#: How often an operation is tried if the node keeps writing during it.
_MAX_ATTEMPTS: Final = 100
#: StorageCorrupted is raised when this number of attempts have found corruption.
_CORRUPTION_ATTEMPTS: Final = 3


class LogView(ABC):
    """A log that is open for reading. There is one subclass for each storage backend."""

    #: See `LogReader.is_registered_reader`.
    is_registered_reader: bool
    environment: Environment

    @abstractmethod
    def check_pages(self) -> None:
        """Check the complete structure of the database file. Raises StorageCorrupted."""

    @abstractmethod
    def close(self) -> None:
        """Close all files. Further calls have no effect."""

    def read(self, function: Callable[[Environment, Transaction], T]) -> T:
        """Call `function` in a new read transaction, and return its result."""
        with self.environment.reading() as transaction:
            return function(self.environment, transaction)


class ConcurrentWrite(Exception):
    """The node wrote to the log between two reads that must see the same state."""


def retry_on_concurrent_write(function: Callable[[], T]) -> T:
    """Call `function` until it succeeds, and return its result.

    If the node writes at the same time, `function` can read old and new data together, which looks
    like corruption. StorageCorrupted is therefore raised only after several attempts.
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
