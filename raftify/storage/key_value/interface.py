"""`KeyValueStore`, the interface that a program implements to keep the log in another database."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeAlias


class KeyValueStore(ABC):
    """A database for the log of one node. Keys and values are bytes, and keys sort bytewise.

    raftify checks the rules of Raft, adds checksums, caches recent entries, and keeps the snapshots
    in files. Pass the class as `backend` to `Raft.open`, and test it with
    `raftify.testing.KeyValueStoreSuite`.

    Opening:
        The constructor gets one argument: the `Path` of an existing directory for the files of the
        store. raftify closes and opens a new store twice to check it. It can rename the directory
        while the store is closed, so do not store the path.

        The data must belong to this directory, and an empty directory must give an empty store.
        With a database server, create a table with a random name, and keep the name in a synced
        file in the directory. The node still needs the directory for its snapshots.

    Threads:
        No method is a coroutine. Each one can be called from any thread, so a connection must not
        be bound to the thread that has created it.

        - Only one call of `first` or `last` runs at a time. The event loop makes some of these
          calls, so they should not wait for a write.
        - Only one call of `write` runs at a time. A read can run during it, and may see any part
          of its changes. A read that begins after it must see all of them.
        - `close` is the last call, and no other call runs during it.

    Exceptions:
        A method can raise any exception. It becomes the cause of a StorageError, and the node
        stops. The error is StorageFull if the disk with the directory is full. After a failed
        `write`, raftify does not write again until the store is reopened.
    """

    @abstractmethod
    def first(self, low: bytes, high: bytes) -> tuple[bytes, bytes] | None:
        """Return `(key, value)` for the lowest key with `low <= key < high`, or None."""

    @abstractmethod
    def last(self, low: bytes, high: bytes) -> tuple[bytes, bytes] | None:
        """Return `(key, value)` for the highest key with `low <= key < high`, or None."""

    @abstractmethod
    def write(
        self, deletions: Sequence[tuple[bytes, bytes]], items: Sequence[tuple[bytes, bytes]]
    ) -> None:
        """Delete ranges of keys, and then insert or replace items, in one synced transaction.

        A crash must keep all of these changes or none. Return only when they are on the disk,
        because the node then sends its votes and acknowledgements.

        Args:
            deletions: pairs `(low, high)`. Delete each key with `low <= key < high`.
            items: pairs `(key, value)` with different keys. A key can be in a deleted range.
        """

    @abstractmethod
    def close(self) -> None:
        """Release the connections and the files."""


#: Opens the store in a directory. It is usually a subclass of `KeyValueStore`.
Backend: TypeAlias = Callable[[Path], KeyValueStore]
#: A key and its value.
Item: TypeAlias = tuple[bytes, bytes]
