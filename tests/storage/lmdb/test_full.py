"""LmdbStorage with a full map or a full disk raises StorageFull, and works again afterwards."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftify.core.types import HardState
from raftify.errors import StorageFull
from raftify.settings.config import Config
from raftify.storage import LmdbStorage, LogReader, WriteBatch
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot
from tests.support.forked_python import PYTHON

MIB = 1 << 20


def fill(storage: LmdbStorage, size: int = 5000) -> int:
    """Append entries until the store is full. Return the last index."""
    for _ in range(100_000):
        last = storage.last_index()
        entries = make_entries(last + 1, last + 1 + max(10, 20_000 // size), size=size)
        try:
            storage.write(WriteBatch(entries=entries, hard_state=HardState(1, 1, last)))
        except StorageFull:
            return last
    raise AssertionError("the store did not become full")


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 5000, 50_000])
def test_snapshot_and_compaction_free_a_full_map(tmp_path: Path, size: int) -> None:
    """LMDB also needs free pages to delete entries, because it copies each page that it changes."""
    storage = LmdbStorage.create(tmp_path, Config(lmdb_map_size=2 * MIB))
    storage.initialize(IDENTITY, MEMBERS)
    filled = []
    for _ in range(4):
        last = fill(storage, size)
        filled.append(last)
        first = storage.first_index()
        assert storage.last_index() == last
        assert storage.entries(first, last + 1) == make_entries(first, last + 1, size=size)
        with pytest.raises(StorageFull):
            storage.write(
                WriteBatch(entries=make_entries(last + 1, last + 30_000 // size + 200, size=size))
            )
        storage.save_snapshot(make_snapshot(storage, last))
        storage.compact(last - 2)
    # Each time, about the same number of entries fits.
    assert filled[-1] - filled[-2] > filled[0] // 2
    assert (tmp_path / "log.mdb").stat().st_size < 40 * MIB
    storage.close()
    with LogReader.open(tmp_path) as reader:
        assert list(reader.verify()) == []


@pytest.mark.slow
def test_full_map_can_be_enlarged(tmp_path: Path) -> None:
    storage = LmdbStorage.create(tmp_path, Config(lmdb_map_size=2 * MIB))
    storage.initialize(IDENTITY, MEMBERS)
    last = fill(storage)
    storage.close()
    storage = LmdbStorage.create(tmp_path, Config(lmdb_map_size=8 * MIB))
    assert storage.last_index() == last
    storage.write(WriteBatch(entries=make_entries(last + 1, last + 200, size=5000)))
    assert storage.entries(2, last + 200) == make_entries(2, last + 200, size=5000)
    storage.close()


_FILE_LIMIT = """
import resource, sys
from raftify.core.types import HardState
from raftify.errors import StorageFull
from raftify.storage import LmdbStorage, WriteBatch
from tests.storage.making import *
storage = LmdbStorage.create(sys.argv[1])
storage.initialize(IDENTITY, MEMBERS)
soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (3 << 20, hard))
def append():
    last = storage.last_index()
    state = HardState(1, 1, last)
    entries = make_entries(last + 1, last + 11, size=5000)
    storage.write(WriteBatch(entries=entries, hard_state=state))
try:
    while True:
        append()
except StorageFull as error:
    assert "disk" in str(error), error
last = storage.last_index()
assert storage.entries(2, last + 1) == make_entries(2, last + 1, size=5000)
sink = storage.create_snapshot_sink()
try:
    while True:
        sink.write(bytes(100_000))
except StorageFull:
    pass
assert not list(__import__("pathlib").Path(sys.argv[1], "snapshots").glob("*.tmp"))
resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
append()
print(storage.last_index() - last)
"""


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.skipif(sys.platform == "win32", reason="needs a limit on the size of files")
def test_full_disk_loses_no_data(tmp_path: Path) -> None:
    """A limit for the size of files simulates a full disk."""
    done = subprocess.run(
        [*PYTHON, "-c", _FILE_LIMIT, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert done.stdout == "10\n", done.stderr
    storage = LmdbStorage.create(tmp_path)
    last = storage.last_index()
    assert storage.entries(2, last + 1) == make_entries(2, last + 1, size=5000)
    storage.close()


def test_the_lock_file_occupies_its_disk_space(tmp_path: Path) -> None:
    """LMDB writes to it through a memory map: on a full disk, the process ended with SIGBUS."""
    LmdbStorage.create(tmp_path).close()
    status = (tmp_path / "log.mdb-lock").stat()
    assert status.st_blocks * 512 >= status.st_size > 0
