"""LogReader with a RocksDB log, also while its node is running."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftify.core.types import HardState
from raftify.errors import (
    NotALogDirectory,
    StorageCorrupted,
    StorageError,
)
from raftify.peers import MAX_FEATURE_LEVEL
from raftify.storage import LogReader, WriteBatch
from raftify.storage.records.view import ConcurrentWrite, retry_on_concurrent_write
from raftify.storage.rocksdb import RocksDbStorage
from raftify.storage.rocksdb.storage import RocksView
from tests.storage.making import IDENTITY, MEMBERS, fill, make_entries, make_snapshot
from tests.support.forked_python import PYTHON

ROOT = Path(__file__).resolve().parents[3]


def make_store(directory: Path) -> RocksDbStorage:
    storage = RocksDbStorage.create(directory)
    fill(storage)
    return storage


def state_of(directory: Path) -> dict[str, tuple[int, int]]:
    """Return size and modification time of all files in `directory`."""
    stats = {str(file): file.stat() for file in directory.rglob("*")}
    return {name: (stat.st_size, stat.st_mtime_ns) for name, stat in stats.items()}


def test_reader_returns_all_data_and_changes_nothing(tmp_path: Path) -> None:
    storage = make_store(tmp_path)
    snapshot = storage.latest_snapshot()
    storage.close()
    before = state_of(tmp_path)
    with LogReader.open(tmp_path) as reader:
        assert reader.is_registered_reader
        assert reader.identity == IDENTITY
        assert reader.membership == MEMBERS
        assert reader.hard_state == HardState(1, 1, 292)
        assert (reader.first_index, reader.last_index) == (50, 301)
        assert reader.known_store_ids[3] == "three"
        assert list(reader.entries()) == make_entries(50, 302)
        assert reader.snapshot == snapshot
        with reader.open_snapshot() as file:
            assert file.read()
        assert list(reader.verify()) == []
    reader.close()
    assert state_of(tmp_path) == before


def test_reader_shows_the_state_of_the_last_refresh(tmp_path: Path) -> None:
    """Also works while the store is open in the same process."""
    storage = make_store(tmp_path)
    with LogReader.open(tmp_path) as reader:
        reading = reader.entries()
        first = [next(reading) for _ in range(10)]
        storage.write(
            WriteBatch(entries=make_entries(295, 300, term=2), hard_state=HardState(2, 1, 299))
        )
        storage.save_snapshot(make_snapshot(storage, 200))
        storage.compact(200)
        assert first + list(reading) == make_entries(50, 302)
        assert reader.last_index == 301
        reader.refresh()
        assert (reader.first_index, reader.last_index) == (200, 299)
        assert reader.hard_state == HardState(2, 1, 299)
        replaced = make_entries(295, 300, term=2)
        assert list(reader.entries(290)) == [*make_entries(290, 295), *replaced]
    storage.close()


_WRITER = """
import sys
import tempfile
from raftify.core.types import HardState
from raftify.storage import WriteBatch
from raftify.storage.rocksdb import RocksDbStorage
from tests.storage.making import *
while True:
    storage = RocksDbStorage.create(sys.argv[1])
    for _ in range(10):
        low = storage.last_index() + 1
        entries = make_entries(low, low + 50, term=2)
        storage.write(WriteBatch(entries=entries, hard_state=HardState(2, 1, low + 49)))
    storage.save_snapshot(make_snapshot(storage, low, term=2))
    storage.compact(low - 100)
    storage.close()
    print(low, flush=True)
"""


@pytest.mark.real
def test_log_of_a_running_node_can_be_read(tmp_path: Path) -> None:
    """The node writes all the time and is often restarted. Each restart creates new files."""
    make_store(tmp_path).close()
    with subprocess.Popen(
        [*PYTHON, "-c", _WRITER, str(tmp_path)], stdout=subprocess.PIPE, cwd=ROOT
    ) as writer:
        try:
            assert writer.stdout is not None
            tables: set[str] = set()
            last = 0
            while len(tables) < 10:
                assert writer.stdout.readline()
                tables |= {file.name for file in tmp_path.glob("log.rocksdb/*.sst")}
                with LogReader.open(tmp_path) as reader:
                    assert [str(damage) for damage in reader.verify()] == []
                    assert reader.last_index >= last
                    last = reader.last_index
                    first = reader.first_index
                    indices = [entry.index for entry in reader.entries()]
                    assert indices == list(range(first, last + 1))
            assert writer.poll() is None
        finally:
            writer.kill()


def test_a_table_that_the_node_deletes_meanwhile_is_no_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In five attempts, a table disappears after it was linked, as in a compaction."""
    make_store(tmp_path).close()
    table, away = max(tmp_path.glob("log.rocksdb/*.sst")), tmp_path / "away"
    link_files, attempts = RocksView._link_files, iter(range(100))

    def link_and_delete(view: RocksView, links: Path) -> list[str]:
        if away.exists():
            away.rename(table)
        names = link_files(view, links)
        if next(attempts) < 5:
            table.rename(away)
        return names

    monkeypatch.setattr(RocksView, "_link_files", link_and_delete)
    with LogReader.open(tmp_path) as reader:
        assert list(reader.entries()) == make_entries(50, 302)


def test_concurrent_writes_do_not_count_as_findings_of_corruption() -> None:
    results = [ConcurrentWrite(), ConcurrentWrite(), StorageCorrupted("a mixed state"), "read"]
    assert retry_on_concurrent_write(Mock(side_effect=results)) == "read"


def test_corruption_is_detected(tmp_path: Path) -> None:
    """Corruption in any part of a table is detected by `open` or by `verify`."""
    make_store(tmp_path).close()
    table = max(tmp_path.glob("log.rocksdb/*.sst"), key=lambda file: file.name)
    valid = table.read_bytes()
    for place in range(0, len(valid) * 3 // 4, len(valid) // 20):
        data = bytearray(valid)
        data[place] ^= 4
        table.write_bytes(data)
        assert damage_of(tmp_path), f"the damage at byte {place} was not found"
    table.unlink()
    with pytest.raises(StorageError, match=r"log\.rocksdb"):
        LogReader.open(tmp_path)


def damage_of(directory: Path) -> list[StorageCorrupted]:
    try:
        with LogReader.open(directory) as reader:
            return list(reader.verify())
    except StorageCorrupted as error:
        return [error]


def test_incomplete_database_is_reported(tmp_path: Path) -> None:
    make_store(tmp_path).close()
    place = tmp_path / "log.rocksdb"
    (place / "CURRENT").unlink()
    with pytest.raises(StorageCorrupted, match="no CURRENT"):
        LogReader.open(tmp_path)
    shutil.rmtree(place)
    with pytest.raises(NotALogDirectory, match=r"no log\.mdb and no log\.rocksdb"):
        LogReader.open(tmp_path)


def test_newer_format_version_is_rejected(tmp_path: Path) -> None:
    store = make_store(tmp_path)
    newer = replace(store.membership(), feature_level=MAX_FEATURE_LEVEL + 1)
    store.write(WriteBatch(membership=newer))
    store.close()
    with pytest.raises(StorageError, match="Install the newer version"):
        LogReader.open(tmp_path)


def test_missing_package_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_store(tmp_path).close()
    for name in [name for name in sys.modules if name.startswith("raftify.storage.rocksdb")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with pytest.raises(StorageError, match=r"pip install 'raftify-py\[rocksdb\]'"):
        LogReader.open(tmp_path)


def test_missing_temporary_directory_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens in a container with a read-only file system."""
    make_store(tmp_path).close()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "nowhere"))
    with pytest.raises(StorageError, match="set TMPDIR"):
        LogReader.open(tmp_path)
