"""`CheckedStore`, through which raftify makes each call of a program's `KeyValueStore`.

The store is code of the user, so it can have a wrong form, return wrong values, or raise any
exception. A wrong form is a ConfigError. All other problems are StorageErrors that name the method.

Each database reports a full disk with another exception, and some only with a text. So this module
measures the disk after a failure. If the write could not have fitted, the error is StorageFull.
"""

from __future__ import annotations

import contextlib
import inspect
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from raftify.errors import ConfigError, StorageError, StorageFull
from raftify.errors.arguments import signature_of
from raftify.storage.backend import FULL_ERRORS, MIN_FREE_BYTES, disk_space
from raftify.storage.key_value.cursor import successor
from raftify.storage.key_value.interface import Backend, Item, KeyValueStore


def check_backend(backend: object) -> None:
    """Raise TypeError or ConfigError unless `backend` makes a store from a directory."""
    if not callable(backend):
        raise TypeError(
            f"backend must be a subclass of KeyValueStore, not an instance of "
            f"{type(backend).__name__}: pass the class, which raftify calls with a directory"
        )
    if inspect.isabstract(backend):
        missing = ", ".join(sorted(getattr(backend, "__abstractmethods__")))  # noqa: B009 - for mypy
        raise ConfigError(f"the backend {backend!r} lacks methods: implement {missing}")
    try:
        signature_of(backend).bind(Path())
    except ValueError:
        pass  # a class of an extension module can have no signature
    except TypeError as error:
        raise ConfigError(
            f"the backend {backend!r} cannot be called with a directory ({error}): define "
            "`__init__(self, directory)`, and bind further arguments with functools.partial"
        ) from None


class CheckedStore:
    """An open `KeyValueStore`. Its methods raise only StorageError and its subclasses."""

    def __init__(self, backend: Backend, path: Path) -> None:
        """Open the store in the directory `path`. Raises ConfigError and StorageError."""
        self.path = path
        #: Held during each read. A caller can also hold it for several reads.
        self.read_lock = threading.RLock()
        self._is_closed = False
        with self._translate_errors(f"the backend {backend!r}"):
            self._store = backend(path)
        self.name = type(self._store).__name__
        store: object = self._store
        if not isinstance(store, KeyValueStore):
            raise ConfigError(
                f"{self.name} is no KeyValueStore: derive the backend from that class"
            )
        for method in sorted(KeyValueStore.__abstractmethods__):
            if inspect.iscoroutinefunction(getattr(store, method)):
                raise ConfigError(
                    f"{self.name}.{method} is a coroutine function, but threads without an event "
                    "loop call it: remove `async`, and use a blocking driver"
                )

    def get(self, key: bytes) -> bytes | None:
        item = self.find(key, successor(key))
        return None if item is None else item[1]

    def find(self, low: bytes, high: bytes, *, is_last: bool = False) -> Item | None:
        """Return the first item with a key in `[low, high)`, or the last one."""
        read = self._store.last if is_last else self._store.first
        method = f"{self.name}.{'last' if is_last else 'first'}"
        with self.read_lock, self._translate_errors(method):
            if self._is_closed:
                raise StorageError(f"{self.path} is closed")
            item: object = read(low, high)
        match item:
            case None:
                return None
            case tuple((bytes(key), bytes(value))):
                if low <= key < high:
                    return key, value
                raise StorageError(
                    f"{method}({low!r}, {high!r}) returned the key {key!r}: return only keys with "
                    "low <= key < high, and compare them bytewise"
                )
        # The message has only the types, because a value can contain the secret store id.
        parts = item if isinstance(item, tuple) else [item]
        types = ", ".join(type(part).__name__ for part in parts)
        raise StorageError(
            f"{method} returned ({types}): return None, or the tuple (bytes(key), bytes(value))"
        )

    def write(self, deletions: Sequence[tuple[bytes, bytes]], items: Sequence[Item]) -> None:
        size_bytes = sum(len(value) for _, value in items)
        with self._translate_errors(f"{self.name}.write", size_bytes):
            self._store.write(deletions, items)

    def close(self) -> None:
        """Close the store, after a read on another thread has ended."""
        with self.read_lock, self._translate_errors(f"{self.name}.close"):
            self._is_closed = True
            self._store.close()

    @contextlib.contextmanager
    def _translate_errors(self, method: str, size_bytes: int = 0) -> Iterator[None]:
        """Convert the exceptions of a call that writes `size_bytes`."""
        try:
            yield
        except StorageError:
            raise
        except Exception as error:
            text = f"{method} failed in {self.path} with {type(error).__name__}: {error}"
            _, free_bytes = disk_space(self.path)
            # The database may have removed the part of the write that fitted.
            is_full = free_bytes < MIN_FREE_BYTES + size_bytes
            if is_full or (isinstance(error, OSError) and error.errno in FULL_ERRORS):
                raise StorageFull(f"{text}. Free some disk space, and restart the node") from error
            raise StorageError(text) from error
