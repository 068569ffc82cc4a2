"""Runs the storage suite with RocksDbStorage, and tests its behaviour after corruption."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftify.config import Config
from raftify.core.types import HardState
from raftify.errors import (
    NotALogDirectory,
    StorageCorrupted,
    StorageError,
    StorageFull,
    StorageLocked,
)
from raftify.storage import LmdbStorage, LogReader, StableStorage, WriteBatch
from raftify.storage.rocksdb import RocksDbStorage
from raftify.testing import CrashSafeStorageSuite, DurableStorageSuite
from raftify.testing.suites.storage_data import contents
from tests.storage.making import IDENTITY, MEMBERS, make_entries

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


class TestRocksDbStorage(CrashSafeStorageSuite):
    def open(self, directory: Path) -> StableStorage:
        return RocksDbStorage.create(directory)

    def check_directory(self, directory: Path) -> None:
        names = {path.name for path in (directory / "snapshots").iterdir()}
        assert len(names) <= 1, "files of old snapshots were not deleted"
        with LogReader.open(directory) as reader:
            assert list(reader.verify()) == []


class TestRocksDbStorageWithoutCache(DurableStorageSuite):
    def open(self, directory: Path) -> StableStorage:
        return RocksDbStorage.create(directory, Config(entry_cache_bytes=0))


def make_store(directory: Path) -> RocksDbStorage:
    """Return a store with ten entries that were written one by one."""
    storage = RocksDbStorage.create(directory)
    storage.initialize(IDENTITY, MEMBERS)
    for index in range(2, 12):
        state = HardState(1, 2, index)
        storage.write(WriteBatch(entries=make_entries(index, index + 1), hard_state=state))
    return storage


@pytest.mark.parametrize(
    ("one", "other"), [(LmdbStorage, RocksDbStorage), (RocksDbStorage, LmdbStorage)]
)
def test_directory_of_another_backend_is_rejected(
    tmp_path: Path,
    one: type[LmdbStorage | RocksDbStorage],
    other: type[LmdbStorage | RocksDbStorage],
) -> None:
    """With a new log beside the existing one, the node could vote twice in a term."""
    storage = one.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    storage.close()
    with pytest.raises(NotALogDirectory, match="already has a log"):
        other.create(tmp_path)
    storage = one.create(tmp_path)
    assert storage.identity() == IDENTITY
    storage.close()


def test_database_can_be_opened_only_once(tmp_path: Path) -> None:
    storage = RocksDbStorage.create(tmp_path)
    with pytest.raises(StorageLocked):
        RocksDbStorage.create(tmp_path)
    storage.close()
    RocksDbStorage.create(tmp_path).close()


def test_unfinished_database_is_created_again(tmp_path: Path) -> None:
    (tmp_path / "log.rocksdb.new").mkdir()
    (tmp_path / "log.rocksdb.new" / "CURRENT").write_text("half")
    storage = RocksDbStorage.create(tmp_path)
    assert storage.identity() is None
    storage.close()
    assert not (tmp_path / "log.rocksdb.new").exists()


def test_snapshots_without_a_log_are_reported(tmp_path: Path) -> None:
    (tmp_path / "snapshots").mkdir()
    (tmp_path / "snapshots" / "one.snapshot").write_bytes(b"state")
    with pytest.raises(StorageCorrupted, match=r"log\.rocksdb is missing"):
        RocksDbStorage.create(tmp_path)


def test_flipped_bits_in_the_write_ahead_log_are_detected(tmp_path: Path) -> None:
    """With RocksDB's default setting, they would look like the end of the log."""
    storage = make_store(tmp_path / "valid")
    # A copy as after a kill: all data is in the write-ahead log.
    shutil.copytree(tmp_path / "valid", tmp_path / "killed")
    storage.close()
    [log] = (tmp_path / "killed" / "log.rocksdb").glob("*.log")
    data = log.read_bytes()
    # A record has a checksum (4 bytes), a length (2), a type (1) and its data.
    places, start = set(range(5, len(data), len(data) // 40)), 0
    while start < len(data):
        length = int.from_bytes(data[start + 4 : start + 6], "little")
        places.discard(start + 6)  # RocksDB waits forever when it finds the type 5
        for place, bit in ((start + 4, 4), (start + 5, 4 << 8)):
            # A length that points beyond the end of the file looks like an incomplete last write.
            if start + 7 + (length ^ bit) > len(data):
                places.discard(place)
        start += 7 + length
    for place in sorted(places):
        corrupted = bytearray(data)
        corrupted[place] ^= 4
        log.write_bytes(corrupted)
        with pytest.raises(StorageCorrupted):
            RocksDbStorage.create(tmp_path / "killed")


def test_truncated_write_ahead_log_keeps_complete_writes(tmp_path: Path) -> None:
    storage = make_store(tmp_path / "valid")
    shutil.copytree(tmp_path / "valid", tmp_path / "before")
    before = contents(storage)
    [log] = (tmp_path / "before" / "log.rocksdb").glob("*.log")
    size = log.stat().st_size
    storage.write(WriteBatch(entries=make_entries(12, 20)))
    after = contents(storage)
    [longer] = (tmp_path / "valid" / "log.rocksdb").glob("*.log")
    data = longer.read_bytes()
    storage.close()
    for end in range(size, len(data) + 1, 50):
        log.write_bytes(data[:end])
        shutil.copytree(tmp_path / "before", tmp_path / "torn")
        torn = RocksDbStorage.create(tmp_path / "torn")
        assert contents(torn) == (after if end == len(data) else before)
        torn.close()
        shutil.rmtree(tmp_path / "torn")


def test_flipped_bit_in_a_table_is_detected(tmp_path: Path) -> None:
    """`close` moves all data from the write-ahead log to a table."""
    make_store(tmp_path).close()
    table = max((tmp_path / "log.rocksdb").glob("*.sst"), key=lambda file: file.name)
    data = bytearray(table.read_bytes())
    data[len(data) // 4] ^= 4
    table.write_bytes(data)
    with pytest.raises(StorageCorrupted):
        RocksDbStorage.create(tmp_path)


def test_the_path_does_not_decide_the_class_of_an_error(tmp_path: Path) -> None:
    make_store(path := tmp_path / "quota exceeded").close()
    (manifest,) = (path / "log.rocksdb").glob("MANIFEST-*")
    data = bytearray(manifest.read_bytes())
    data[10] ^= 4
    manifest.write_bytes(data)
    with pytest.raises(StorageCorrupted):
        RocksDbStorage.create(path)


class _Failing:
    """A database whose next write fails."""

    def __init__(self, database: Any, words: str) -> None:
        self._database = database
        self._words = words

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    def write(self, *args: object) -> None:
        raise Exception(self._words)


def test_a_write_is_invisible_until_it_is_synced(tmp_path: Path) -> None:
    storage = make_store(tmp_path)
    environment: Any = storage._env
    environment._db = Mock(wraps=environment._db)
    environment._db.flush_wal.side_effect = Exception("IO error: While fdatasync")
    with pytest.raises(StorageError, match="fdatasync"), environment.writing() as txn:
        txn.put(b"key", b"value", db=environment.meta_db)
    environment._db.flush_wal.assert_called_once_with(sync=True)
    with environment.reading() as txn:
        assert txn.get(b"key", db=environment.meta_db) is None
    storage.close()


def test_writes_are_rejected_after_a_failed_write(tmp_path: Path) -> None:
    """It is unknown whether the failed write is in the write-ahead log."""
    storage = make_store(tmp_path)
    before = contents(storage)
    environment: Any = storage._env
    valid = environment._db
    environment._db = _Failing(valid, "IO error: No space left on device: While appending")
    # A node keeps its failure, too. The traceback must not keep the database locked.
    with pytest.raises(StorageFull, match="Free some disk space") as _failure:
        storage.write(WriteBatch(entries=make_entries(12, 20)))
    environment._db = valid
    with pytest.raises(StorageError, match="restart the node"):
        storage.write(WriteBatch(entries=make_entries(12, 20)))
    assert contents(storage) == before
    storage.close()
    storage = RocksDbStorage.create(tmp_path)
    assert contents(storage) == before
    storage.write(WriteBatch(entries=make_entries(12, 20)))
    assert storage.last_index() == 19
    storage.close()


@pytest.mark.parametrize("kept_share", [0, 0.5, 0.999, None])
def test_lost_writes_of_the_write_ahead_log_are_detected(
    tmp_path: Path, kept_share: float | None
) -> None:
    """RocksDB itself takes the end of the file for an unfinished write. None deletes the file."""
    storage = make_store(tmp_path / "valid")
    shutil.copytree(tmp_path / "valid", tmp_path / "killed")
    storage.close()
    [log] = (tmp_path / "killed" / "log.rocksdb").glob("*.log")
    if kept_share is None:
        log.unlink()
    else:
        data = log.read_bytes()
        log.write_bytes(data[: int(len(data) * kept_share)])
    for _ in range(2):  # the first attempt must not accept the loss
        with pytest.raises(StorageCorrupted, match="has lost"):
            RocksDbStorage.create(tmp_path / "killed")
    (tmp_path / "killed" / "log.rocksdb" / "LAST_SYNCED").unlink()
    RocksDbStorage.create(tmp_path / "killed").close()


@pytest.mark.parametrize("content", [b"", b"\xff" * 5, b"\xff" * 12])
def test_an_incomplete_file_last_synced_is_no_error(tmp_path: Path, content: bytes) -> None:
    """The file is not synced, so a power failure can leave any content."""
    make_store(tmp_path).close()
    (tmp_path / "log.rocksdb" / "LAST_SYNCED").write_bytes(content)
    storage = RocksDbStorage.create(tmp_path)
    assert storage.last_index() == 11
    storage.close()
