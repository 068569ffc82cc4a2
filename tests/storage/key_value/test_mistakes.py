"""The usual mistakes in the class of a store fail its first opening, with a typed error."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from examples.kvstore.log_store import SqliteStore
from raftify import KeyValueStorage, KeyValueStore
from raftify.errors import ConfigError, StorageError


def changed(**methods: object) -> type:
    return type("Changed", (SqliteStore,), methods)


def returning(method: str, convert: Callable[[bytes, bytes], object]) -> type:
    def read(self: SqliteStore, low: bytes, high: bytes) -> object:
        item = getattr(SqliteStore, method)(self, low, high)
        return item and convert(*item)

    return changed(**{method: read})


def bound_to_thread(connection: str) -> type:
    def open_store(self: SqliteStore, directory: Path) -> None:
        SqliteStore.__init__(self, directory)
        getattr(self, connection).close()
        setattr(self, connection, sqlite3.connect(directory / "raft.db"))

    return changed(__init__=open_store)


def write_without_commit(self: SqliteStore, _deletions: object, items: Any) -> None:
    self.writer.executemany("INSERT OR REPLACE INTO raft VALUES (?, ?)", items)


async def write_later(*_arguments: object) -> None: ...


class WithoutMethods(KeyValueStore):
    def __init__(self, directory: Path) -> None: ...


class WithoutFiles(SqliteStore):
    def __init__(self, directory: Path) -> None:
        self.writer = self.reader = sqlite3.connect(":memory:", check_same_thread=False)
        self.writer.execute("CREATE TABLE raft (key BLOB PRIMARY KEY, value BLOB)")


class Unopened(SqliteStore):
    def __init__(self) -> None: ...


class Coroutines(SqliteStore):
    write: Any = write_later

    def __init__(self, directory: Path) -> None: ...


MISTAKES: dict[str, tuple[Any, type[Exception]]] = {
    "an instance": (Unopened(), TypeError),
    "a name": ("sqlite", TypeError),
    "missing methods": (WithoutMethods, ConfigError),
    "no argument for the directory": (Unopened, ConfigError),
    "a second argument": (changed(__init__=lambda self, directory, url: None), ConfigError),
    "no base class": (lambda directory: object(), ConfigError),
    "a coroutine": (Coroutines, ConfigError),
    "a reader for one thread": (bound_to_thread("reader"), ConfigError),
    "a writer for one thread": (bound_to_thread("writer"), ConfigError),
    "no commit": (changed(write=write_without_commit), ConfigError),
    "no files": (WithoutFiles, ConfigError),
    "a failing constructor": (changed(__init__=lambda self, directory: 1 / 0), StorageError),
    "a method without arguments": (changed(last=lambda self: None), StorageError),
    "StopIteration": (changed(first=lambda self, low, high: next(iter(()))), StorageError),
    "text": (returning("first", lambda key, value: (key.hex(), value.hex())), StorageError),
    "a memoryview": (returning("last", lambda key, value: (key, memoryview(value))), StorageError),
    "a list": (returning("first", lambda key, value: [key, value]), StorageError),
    "only the value": (returning("last", lambda key, value: value), StorageError),
    "a key outside the range": (returning("last", lambda key, value: (b"z", value)), StorageError),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_opening_fails_and_works_after_the_correction(tmp_path: Path, mistake: str) -> None:
    backend, expected = MISTAKES[mistake]
    with pytest.raises(expected) as caught:
        KeyValueStorage.create(backend, tmp_path)
    assert type(caught.value) is expected
    KeyValueStorage.create(SqliteStore, tmp_path).close()
