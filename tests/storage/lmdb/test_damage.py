"""Corrupted files of LmdbStorage are reported, and never read as a shorter log."""

from __future__ import annotations

import os
import random
import subprocess
from itertools import product
from pathlib import Path

import lmdb
import pytest

from raftify.core.types import HardState
from raftify.errors import StorageCorrupted
from raftify.storage import LmdbStorage, LogReader, WriteBatch
from raftify.storage.lmdb import check_pages
from raftify.wire.records import SnapshotDescriptor
from tests.storage import damage
from tests.storage.damage import PAGE, make_log, read_log
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot
from tests.support.forked_python import PYTHON


@pytest.mark.slow
@pytest.mark.parametrize("bytes_left", [0, 1, 100, PAGE - 1, PAGE, 2 * PAGE, 3 * PAGE, 0.5, -1])
def test_truncated_log_is_reported_as_corrupted(tmp_path: Path, bytes_left: float) -> None:
    """A truncated log must not look like a shorter one (camunda/camunda#6098, neo4j/neo4j#8726)."""
    make_log(tmp_path)
    file = tmp_path / "log.mdb"
    size = file.stat().st_size
    if bytes_left == 0.5:
        bytes_left = size // 2
    os.truncate(file, int(bytes_left) if bytes_left >= 0 else size - 1)
    before = file.read_bytes()
    with pytest.raises(StorageCorrupted, match=r"log\.mdb"):
        LogReader.open(tmp_path)
    with pytest.raises(StorageCorrupted, match=r"log\.mdb"):
        LmdbStorage.create(tmp_path)
    assert file.read_bytes() == before


def test_a_file_may_end_before_its_last_free_pages(tmp_path: Path) -> None:
    file = tmp_path / "log.mdb"
    with lmdb.open(str(file), subdir=False) as env:
        for _ in range(4):  # LMDB reuses pages only from the third transaction on
            with env.begin(write=True) as txn:
                txn.put(b"kept", bytes(3 * PAGE))
        with env.begin(write=True) as txn:
            txn.put(b"deleted", bytes(50 * PAGE))
            txn.delete(b"deleted")
        assert file.stat().st_size <= env.info()["last_pgno"] * PAGE
    check_pages(file)


def test_unknown_file_is_not_modified(tmp_path: Path) -> None:
    file = tmp_path / "log.mdb"
    file.write_bytes(random.Random(1).randbytes(100_000))
    with pytest.raises(StorageCorrupted, match=r"log\.mdb"):
        LmdbStorage.create(tmp_path)
    assert file.read_bytes() == random.Random(1).randbytes(100_000)


@pytest.mark.slow
def test_no_new_log_is_created_beside_snapshots(tmp_path: Path) -> None:
    """The node would have lost its votes (databendlabs/openraft#2002)."""
    make_log(tmp_path)
    (tmp_path / "log.mdb").unlink()
    with pytest.raises(StorageCorrupted, match="missing"):
        LmdbStorage.create(tmp_path)


@pytest.mark.parametrize("corruption", ["flip", "cut", "grown", "gone"])
def test_corrupted_snapshot_file_is_detected(tmp_path: Path, corruption: str) -> None:
    make_log(tmp_path)
    [file] = (tmp_path / "snapshots").iterdir()
    data = bytearray(file.read_bytes())
    if corruption == "flip":
        data[40_000] ^= 4
    elif corruption == "cut":
        del data[-1]
    else:
        data += b"x"
    file.write_bytes(data)
    if corruption == "gone":
        file.unlink()
    with LogReader.open(tmp_path) as reader:
        assert [file.name in str(damage) for damage in reader.verify()] == [True]
    with pytest.raises(StorageCorrupted, match=file.name):
        read_log(tmp_path)
    if corruption == "flip":
        storage = LmdbStorage.create(tmp_path)
        size = SnapshotDescriptor.decode(storage.latest_snapshot().data).size_bytes
        with (
            storage.open_snapshot(storage.latest_snapshot()) as opened,
            pytest.raises(StorageCorrupted),
        ):
            opened.read(size)
        storage.close()


@pytest.mark.parametrize("offsets", [[4990], [4990, 10], [10], [-1], [1, 1], [5000, 0]], ids=str)
def test_checksum_is_verified_when_reading_after_a_seek(tmp_path: Path, offsets: list[int]) -> None:
    """Some formats are read in this way: first an index at the end, then parts in any order."""
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(entries=make_entries(2, 10), hard_state=HardState(1, 0, 9)))
    snapshot = make_snapshot(storage, 9, data=bytes(range(250)) * 20)
    storage.save_snapshot(snapshot)

    def read() -> bytes:
        with storage.open_snapshot(snapshot) as opened:
            for offset in offsets:
                opened.seek(offset, os.SEEK_SET if offset >= 0 else os.SEEK_END)
            return opened.read()

    assert read() == (bytes(range(250)) * 20)[offsets[-1] :]
    [file] = (tmp_path / "snapshots").iterdir()
    data = bytearray(file.read_bytes())
    data[2500] ^= 1
    file.write_bytes(data)
    with pytest.raises(StorageCorrupted, match=file.name):
        read()
    storage.close()


@pytest.mark.slow
@pytest.mark.parametrize("offset", [44, 144], ids=["flags", "transaction number"])
def test_damage_that_lmdb_verify_accepts_is_detected(tmp_path: Path, offset: int) -> None:
    """LMDB would abort the process, or continue with the transaction before the last one."""
    make_log(tmp_path)
    file = tmp_path / "log.mdb"
    valid = file.read_bytes()
    for at, bit in product((offset, PAGE + offset), range(2, 8)):
        file.write_bytes(valid[:at] + bytes([valid[at] ^ 1 << bit]) + valid[at + 1 :])
        with pytest.raises(StorageCorrupted, match="page 0 does not match page 1"):
            LmdbStorage.create(tmp_path)


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("kind", damage.KINDS)
def test_random_corruption_is_detected(tmp_path: Path, kind: str) -> None:
    """Runs in another process, because corruption that is not detected can crash LMDB."""
    done = subprocess.run(
        [*PYTHON, "-m", "tests.storage.damage", str(tmp_path), kind, "0", "60"],
        capture_output=True,
        text=True,
        timeout=55,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    detected = int(done.stdout)
    # Some corruption is in unused bytes: in free pages, at the end of pages, or in lock files.
    assert detected == 0 if kind == "lock files" else detected >= 15


@pytest.mark.slow
@pytest.mark.real
def test_zeroed_pages_are_detected(tmp_path: Path) -> None:
    done = subprocess.run(
        [*PYTHON, "-m", "tests.storage.damage", str(tmp_path), "every page", "0", "0"],
        capture_output=True,
        text=True,
        timeout=55,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert int(done.stdout) > 50


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("/d/log.mdb: the entry at index 7 is corrupted", True),
        ("/d/log.mdb: the entry at index 9 is corrupted", False),
        ("/d/log.mdb: page 7 is corrupted", False),
        ("/d/log.mdb: something is corrupted", False),
        ("/d: the entry at index 7 is corrupted", False),
    ],
)
def test_is_named_by_checks_file_and_index(text: str, named: bool) -> None:
    corruption = damage.Corruption("record at index 6", Path("/d/log.mdb"), range(6, 9))
    assert corruption.is_named_by(StorageCorrupted(text)) is named


@pytest.mark.parametrize("pages_added", [0, 1])
def test_a_large_record_that_shrank_is_no_damage(tmp_path: Path, pages_added: int) -> None:
    """LMDB also does this to its list of free pages. `lmdb.verify` reports it as corruption."""
    file = tmp_path / "log.mdb"
    with lmdb.open(str(file), subdir=False) as environment, environment.begin(write=True) as txn:
        txn.put(b"a", bytes(3 * PAGE))
        txn.put(b"a", b"shrank" + bytes(PAGE))
        txn.put(b"b", bytes(PAGE))
    data = bytearray(file.read_bytes())
    count = data.index(b"shrank") - 4  # the last field of the page header
    assert data[count] == 4
    data[count] += pages_added
    file.write_bytes(data)
    if pages_added:
        with pytest.raises(StorageCorrupted, match="mp_pages 5"):
            check_pages(file)
    else:
        check_pages(file)
