"""What `KeyValueStorage` adds to a store: isolation of readers, and the detection of lost data."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from examples.kvstore.log_store import Pair, SqliteStore
from raftify import Config, KeyValueStorage, LmdbStorage
from raftify.core import HardState
from raftify.errors import ConfigError, StorageCorrupted, StorageError, StorageFull
from raftify.storage import WriteBatch
from raftify.storage.key_value import Backend
from raftify.storage.records.directory import set_aside_log, take_back_log
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot
from tests.support.storage.rocksdb import needs_rocksdb, open_rocksdb
from tests.support.storage.small_disk import small_disk

CONFLICT = WriteBatch(entries=make_entries(6, 13, term=2), hard_state=HardState(2, 2, 1))


def filled(directory: Path, backend: Backend = SqliteStore) -> KeyValueStorage:
    """Return a storage without a cache, with the entries 2 to 10 in three blocks."""
    storage = KeyValueStorage.create(backend, directory, Config(entry_cache_bytes=0))
    storage.initialize(IDENTITY, MEMBERS)
    for low in (2, 5, 8):
        storage.write(WriteBatch(entries=make_entries(low, low + 3)))
    return storage


class SyncingStore(SqliteStore):
    """Shows each write at once, and then calls the functions in `syncs`."""

    def __init__(self, syncs: list[Callable[[], object]], directory: Path) -> None:
        super().__init__(directory)
        self.syncs = syncs

    def write(self, deletions: Sequence[Pair], items: Sequence[Pair]) -> None:
        super().write(deletions, items)
        while self.syncs:
            self.syncs.pop()()


def fail() -> None:
    raise sqlite3.OperationalError


def test_a_reader_gets_the_old_entries_during_a_write(tmp_path: Path) -> None:
    syncs: list[Callable[[], object]] = []
    seen = []
    with closing(filled(tmp_path, partial(SyncingStore, syncs))) as storage:
        with ThreadPoolExecutor(1) as reader:
            syncs.append(lambda: seen.extend(reader.submit(storage.entries, 2, 11).result(10)))
            storage.write(CONFLICT)
        assert seen == make_entries(2, 11)
        assert storage.entries(6, 13) == CONFLICT.entries


def test_readers_wait_for_a_write_that_deletes_the_whole_log(tmp_path: Path) -> None:
    """The old entries are not in memory then, so a reader would report them as missing."""
    syncs: list[Callable[[], object]] = []
    could_read = []
    with closing(filled(tmp_path, partial(SyncingStore, syncs))) as storage:
        environment: Any = storage._env
        try_lock = partial(environment._store.read_lock.acquire, blocking=False)
        with ThreadPoolExecutor(1) as reader:
            syncs.append(lambda: could_read.append(reader.submit(try_lock).result()))
            storage.write(WriteBatch(snapshot=make_snapshot(storage, 20, 2)))
        assert could_read == [False]


def test_a_failed_write_stays_invisible_and_ends_all_writes(tmp_path: Path) -> None:
    syncs: list[Callable[[], object]] = []
    with closing(filled(tmp_path, partial(SyncingStore, syncs))) as storage:
        syncs.append(fail)
        with pytest.raises(StorageError) as caught:
            storage.write(CONFLICT)
        assert type(caught.value) is StorageError
        assert isinstance(caught.value.__cause__, sqlite3.OperationalError)
        assert storage.entries(2, 11) == make_entries(2, 11)
        with pytest.raises(StorageError):
            storage.write(WriteBatch(entries=make_entries(11, 12)))
    with closing(KeyValueStorage.create(SqliteStore, tmp_path)) as storage:
        assert storage.entries(6, 13) == CONFLICT.entries


def test_a_store_that_has_lost_a_write_does_not_open(tmp_path: Path) -> None:
    filled(tmp_path / "log").close()
    database = tmp_path / "log" / "log.store" / "raft.db"
    shutil.copyfile(database, tmp_path / "old")
    with closing(KeyValueStorage.create(SqliteStore, tmp_path / "log")) as storage:
        storage.write(CONFLICT)
    shutil.copyfile(tmp_path / "old", database)
    for _ in range(2):  # the first attempt must not accept the loss
        with pytest.raises(StorageCorrupted):
            KeyValueStorage.create(SqliteStore, tmp_path / "log")
    database.with_name("LAST_SYNCED").unlink()
    KeyValueStorage.create(SqliteStore, tmp_path / "log").close()


@pytest.mark.parametrize("content", [b"", b"\xff" * 5, b"\xff" * 12])
def test_an_incomplete_file_last_synced_is_no_error(tmp_path: Path, content: bytes) -> None:
    """The file is not synced, so a power failure can leave any content."""
    filled(tmp_path).close()
    (tmp_path / "log.store" / "LAST_SYNCED").write_bytes(content)
    with closing(KeyValueStorage.create(SqliteStore, tmp_path)) as storage:
        assert storage.last_index() == 10


def test_an_emptied_store_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    filled(tmp_path).close()
    for file in (tmp_path / "log.store").iterdir():
        file.unlink()
    with pytest.raises(StorageCorrupted):
        KeyValueStorage.create(SqliteStore, tmp_path)


@pytest.mark.slow
@needs_rocksdb
def test_a_directory_opens_only_with_its_backend(tmp_path: Path) -> None:
    """With a new log beside the existing one, the node could vote twice in a term."""
    filled(tmp_path / "sqlite").close()
    LmdbStorage.create(tmp_path / "lmdb").close()
    with pytest.raises(ConfigError):
        LmdbStorage.create(tmp_path / "sqlite")
    with pytest.raises(ConfigError):
        KeyValueStorage.create(SqliteStore, tmp_path / "lmdb")
    with pytest.raises(StorageCorrupted):
        KeyValueStorage.create(open_rocksdb, tmp_path / "sqlite")
    with closing(KeyValueStorage.create(SqliteStore, tmp_path / "sqlite")) as storage:
        assert storage.last_index() == 10


def test_two_directories_cannot_share_the_table_of_a_server(tmp_path: Path) -> None:
    def on_server(_directory: Path) -> SqliteStore:
        return SqliteStore(tmp_path)

    with closing(filled(tmp_path / "one", on_server)), pytest.raises(ConfigError):
        KeyValueStorage.create(on_server, tmp_path / "two")
    with closing(KeyValueStorage.create(on_server, tmp_path / "one")) as storage:
        assert storage.entries(2, 11) == make_entries(2, 11)


def test_the_table_of_a_server_follows_the_file_with_its_name(tmp_path: Path) -> None:
    def on_server(directory: Path) -> SqliteStore:
        name = directory / "table"
        if not name.exists():
            name.write_text(uuid4().hex)
        table = tmp_path / name.read_text()
        table.mkdir(exist_ok=True)
        return SqliteStore(table)

    filled(path := tmp_path / "log", on_server).close()
    set_aside_log(path)
    with closing(KeyValueStorage.create(on_server, path)) as storage:
        assert storage.identity() is None
    take_back_log(path, path / "old-1")
    with closing(KeyValueStorage.create(on_server, path)) as storage:
        assert storage.entries(2, 11) == make_entries(2, 11)


class WithoutWal(SqliteStore):
    """Frees the space of a failed write, so that the disk is not full afterwards."""

    def __init__(self, directory: Path) -> None:
        self.writer = self.reader = sqlite3.connect(directory / "db", check_same_thread=False)
        self.writer.execute("CREATE TABLE IF NOT EXISTS raft (key BLOB PRIMARY KEY, value BLOB)")


def write_until_failure(storage: KeyValueStorage) -> None:
    """One write is not enough, because RocksDB allocates space in advance."""
    for term in range(1, 30):
        storage.write(WriteBatch(entries=make_entries(11, 17, term, size=1 << 20)))


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize(
    "backend", [SqliteStore, WithoutWal, pytest.param(open_rocksdb, marks=needs_rocksdb)]
)
def test_a_full_disk_raises_storage_full(tmp_path: Path, backend: Backend) -> None:
    with small_disk(tmp_path / "small", 100) as disk:
        with closing(filled(disk / "log", backend)) as storage:
            (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - (3 << 20)))
            with pytest.raises(StorageFull) as caught:
                write_until_failure(storage)
            assert not isinstance(caught.value.__cause__, OSError)
            (disk / "other").unlink()
        with closing(KeyValueStorage.create(backend, disk / "log")) as storage:
            assert storage.entries(2, 11) == make_entries(2, 11)
            storage.write(WriteBatch(entries=make_entries(11, 17, 30, size=1 << 20)))
