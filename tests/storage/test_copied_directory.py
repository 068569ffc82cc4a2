"""A log directory that was copied or restored is detected, and its log can be set aside."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest

from raftify.errors import StorageCorrupted, StorageFull, StorageLocked
from raftify.storage import KeyValueStorage, LogReader
from raftify.storage.interface import StableStorage
from raftify.storage.lmdb import LmdbStorage
from raftify.storage.memory import MemStorage
from raftify.storage.records.directory import OriginFile, has_log_set_aside, set_aside_log
from raftify.storage.records.store import RecordStorage
from raftify.testing.simulation.disk import SimulatedDisk
from raftify.testing.simulation.disk_files import ProcessIsDead
from tests.storage.making import IDENTITY, MEMBERS, fill
from tests.support.storage.rocksdb import needs_rocksdb, open_rocksdb


def _lmdb(path: Path) -> StableStorage:
    return LmdbStorage.create(path)


Open = Callable[[Path], StableStorage]


@pytest.fixture(
    params=[
        _lmdb,
        pytest.param(partial(KeyValueStorage.create, open_rocksdb), marks=needs_rocksdb),
    ],
    ids=["lmdb", "rocksdb"],
)
def open_store(request: pytest.FixtureRequest) -> Open:
    function: Open = request.param
    return function


@pytest.fixture
def path(open_store: Open, tmp_path: Path) -> Path:
    """A directory with a log and a snapshot."""
    storage = open_store(tmp_path / "data")
    fill(storage)
    storage.close()
    return tmp_path / "data"


def was_copied(open_store: Open, path: Path) -> bool:
    storage = open_store(path)
    storage.close()
    return storage.was_copied()


def fail_with_a_full_disk(_: OriginFile) -> None:
    raise StorageFull("no space")


@pytest.mark.slow
def test_a_restart_is_no_copy(open_store: Open, path: Path) -> None:
    for _ in range(3):
        assert not was_copied(open_store, path)
    path.rename(path.with_name("moved"))
    assert not was_copied(open_store, path.with_name("moved"))


@pytest.mark.skipif(os.geteuid() != 0, reason="changes the owner of files")
def test_the_owner_can_read_the_files_that_root_creates(open_store: Open, path: Path) -> None:
    """`raftify-cli recover` may run as root."""
    for file in path.rglob("*"):
        os.chown(file, 1234, -1)
    open_store(path).close()
    assert (path / "ORIGIN").stat().st_uid == 1234
    for file in path.rglob("*"):
        assert file.stat().st_uid == 1234 or file.stat().st_mode & 0o004, file


def test_a_copy_is_detected_at_every_start(open_store: Open, path: Path) -> None:
    copied = path.with_name("copy")
    shutil.copytree(path, copied)
    assert was_copied(open_store, copied)
    assert was_copied(open_store, copied)
    assert not was_copied(open_store, path)


@pytest.mark.slow
def test_a_backup_in_place_is_detected(open_store: Open, path: Path) -> None:
    """`cp -r backup/. data/` overwrites the files. They keep their inodes and birth times."""
    backup = path.with_name("backup")
    shutil.copytree(path, backup)
    storage = open_store(path)
    storage.save_peer_store_id(2, "since")
    storage.close()
    inode = (path / "ORIGIN").stat().st_ino
    shutil.copytree(backup, path, dirs_exist_ok=True)
    assert (path / "ORIGIN").stat().st_ino == inode
    assert was_copied(open_store, path)


def test_a_copy_without_the_file_is_detected(path: Path, open_store: Open) -> None:
    (path / "ORIGIN").unlink()
    assert was_copied(open_store, path)


@pytest.mark.slow
def test_a_reused_inode_number_is_detected(
    open_store: Open, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy of a deleted directory can get the same inode numbers. Its files are younger."""
    [(token, (inode, birth_time))] = OriginFile(path).read().items()
    assert inode == (path / "ORIGIN").stat().st_ino
    if birth_time is None:
        pytest.skip("the file system has no birth times")
    assert abs(birth_time / 1e9 - (path / "ORIGIN").stat().st_mtime) < 10
    for other, expected in ((birth_time + 10**9, True), (birth_time + 1000, False), (None, False)):
        with monkeypatch.context() as patch:
            patch.setattr(OriginFile, "read", lambda _, time=other: {token: (inode, time)})
            patch.setattr(OriginFile, "create", fail_with_a_full_disk)
            assert was_copied(open_store, path) is expected


def test_a_copy_of_a_new_store_is_accepted(open_store: Open, tmp_path: Path) -> None:
    """It has no votes yet."""
    open_store(tmp_path / "data").close()
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    assert not was_copied(open_store, tmp_path / "copy")


@pytest.mark.slow
@pytest.mark.parametrize("step", ["create", "activate"])
def test_a_crash_during_the_start_is_no_copy(
    open_store: Open, path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def crash(_: OriginFile) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(OriginFile, step, crash)
        with pytest.raises(KeyboardInterrupt):
            open_store(path)
    assert not was_copied(open_store, path)


@pytest.mark.slow
def test_a_full_disk_keeps_the_file(
    open_store: Open, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = (path / "ORIGIN").read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(OriginFile, "create", fail_with_a_full_disk)
        assert not was_copied(open_store, path)
    assert (path / "ORIGIN").read_bytes() == before
    assert not was_copied(open_store, path)


@pytest.mark.slow
def test_a_full_disk_does_not_make_a_new_store_a_copy(
    open_store: Open, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(OriginFile, "create", fail_with_a_full_disk)
        with pytest.raises(StorageFull):
            open_store(tmp_path / "new")
    storage = open_store(tmp_path / "new")
    fill(storage)
    storage.close()
    assert not was_copied(open_store, tmp_path / "new")


def test_a_restored_simulated_disk_is_detected() -> None:
    first, second = SimulatedDisk(Random(1)), SimulatedDisk(Random(1))
    storage = first.open()
    storage.initialize(IDENTITY, MEMBERS)
    storage.close()
    assert not first.open().was_copied()
    first.crash()
    image = first.backup()
    for disk in (first, second):
        disk.restore(image)
        restored = disk.open()
        assert restored.was_copied()
        assert restored.identity() == IDENTITY


def test_a_crash_during_recover_leaves_the_old_or_the_new_cluster() -> None:
    """Until the new cluster is complete, the copy must not become usable."""
    disk = SimulatedDisk(Random(1))
    storage = disk.open()
    fill(storage)
    storage.close()
    image, outcomes = disk.backup(), set()
    for operations in range(4):
        disk.restore(image)
        storage = disk.open()
        assert isinstance(storage, RecordStorage)
        disk.crash_after(operations)
        with suppress(ProcessIsDead):
            storage.recover()
        disk.crash()
        storage = disk.open()
        is_new = storage.membership().member_ids() == {IDENTITY.node_id}
        assert is_new is not storage.was_copied()
        assert is_new or storage.membership() == MEMBERS
        assert storage.last_index() == 301
        outcomes.add(is_new)
    assert outcomes == {False, True}


def test_memory_is_never_copied() -> None:
    assert not MemStorage.create().was_copied()


# -- set_aside_log ------------------------------------------------------------------------------


def check_set_aside(open_store: Open, path: Path, subdirectory: str) -> None:
    """Check that `path` has a new log, and that the old one is complete in `subdirectory`."""
    storage = open_store(path)
    assert storage.identity() is None
    assert not storage.was_copied()
    fill(storage)
    storage.close()
    assert has_log_set_aside(path)
    backend = open_rocksdb if (path / subdirectory / "log.store").exists() else None
    with LogReader.open(path / subdirectory, backend) as old:
        assert old.last_index == 301
        assert [*old.verify()] == []


@pytest.mark.slow
def test_the_next_start_creates_a_new_log(open_store: Open, path: Path) -> None:
    assert not has_log_set_aside(path)
    for number in (1, 2):
        set_aside_log(path)
        check_set_aside(open_store, path, f"old-{number}")
    shutil.rmtree(path / "old-1")
    set_aside_log(path)
    check_set_aside(open_store, path, "old-3")


def test_an_open_log_is_not_moved(open_store: Open, path: Path) -> None:
    storage = open_store(path)
    with pytest.raises(StorageLocked):
        set_aside_log(path)
    storage.close()
    assert not has_log_set_aside(path)


@pytest.mark.slow
@pytest.mark.parametrize("repeat", [False, True])
def test_a_crash_after_each_step_loses_nothing(
    open_store: Open, path: Path, monkeypatch: pytest.MonkeyPatch, repeat: bool
) -> None:
    """The next start completes the move, also if the call is not repeated."""
    original = os.rename
    for moves in range(3):
        left = iter(range(moves))

        def rename(source: Path, target: Path, left: Iterator[int] = left) -> None:
            if next(left, None) is None:
                raise KeyboardInterrupt
            original(source, target)

        with monkeypatch.context() as patch:
            patch.setattr(os, "rename", rename)
            with suppress(KeyboardInterrupt):
                set_aside_log(path)
        # Without any move, the old log is still in use.
        if repeat or moves == 0:
            set_aside_log(path)
        newest = max(old.name for old in path.glob("old-*"))
        check_set_aside(open_store, path, newest)


@pytest.mark.slow
def test_snapshots_without_a_log_stay_corrupted(open_store: Open, path: Path) -> None:
    """A log that was deleted after `set_aside_log` must not be replaced by a new one."""
    set_aside_log(path)
    check_set_aside(open_store, path, "old-1")
    for log in (path / "log.mdb", path / "log.store"):
        if log.is_dir():
            shutil.rmtree(log)
        else:
            log.unlink(missing_ok=True)
    with pytest.raises(StorageCorrupted, match="is missing, but the directory has snapshots"):
        open_store(path)


def test_a_stop_snapshot_without_a_log_is_not_replaced(open_store: Open, tmp_path: Path) -> None:
    """Before the first regular snapshot, it is the only other copy of the data."""
    (snapshots := tmp_path / "without log" / "snapshots").mkdir(parents=True)
    (snapshots / "7-2-0123abcd.stop").touch()
    with pytest.raises(StorageCorrupted, match="is missing, but the directory has snapshots"):
        open_store(snapshots.parent)
