"""`directory_check` detects a log directory that was deleted, moved or replaced."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from raftify.errors import StorageError
from raftify.storage import KeyValueStorage
from raftify.storage.interface import StableStorage
from raftify.storage.lmdb import LmdbStorage
from raftify.storage.memory import MemStorage
from tests.storage.making import IDENTITY, MEMBERS
from tests.support.storage.other_programs import delete, replace_by_copy, truncate
from tests.support.storage.rocksdb import needs_rocksdb, open_rocksdb

pytestmark = pytest.mark.skipif(
    sys.platform == "win32", reason="Windows removes no file that is open"
)


@pytest.fixture(
    params=[
        LmdbStorage.create,
        pytest.param(partial(KeyValueStorage.create, open_rocksdb), marks=needs_rocksdb),
    ],
    ids=["lmdb", "rocksdb"],
)
def create(request: pytest.FixtureRequest) -> Callable[[Path], StableStorage]:
    make: Callable[[Path], StableStorage] = request.param
    return make


@pytest.fixture
def check(create: Callable[[Path], StableStorage], tmp_path: Path) -> Iterator[Callable[[], None]]:
    storage = create(tmp_path / "log")
    storage.initialize(IDENTITY, MEMBERS)
    found = storage.directory_check()
    assert found is not None
    yield found
    # RocksDB writes when it is closed, which fails if the directory was deleted.
    with suppress(StorageError):
        storage.close()


def test_unchanged_directory_passes(check: Callable[[], None], tmp_path: Path) -> None:
    check()
    (tmp_path / "log" / "snapshots" / "more").touch()
    check()


def test_the_check_syncs_nothing(
    check: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It runs every 2 s on the storage thread, so each sync would delay the writes to the log."""
    syncs: list[Path] = []
    monkeypatch.setattr("raftify.storage.backend.sync_directory", syncs.append)
    check()
    assert syncs == []


def test_check_works_in_another_working_directory(
    create: Callable[[Path], StableStorage], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    storage = create(Path("log"))
    check = storage.directory_check()
    assert check is not None
    monkeypatch.chdir("/")
    check()
    storage.close()


def test_deleted_directory_is_detected(check: Callable[[], None], tmp_path: Path) -> None:
    shutil.rmtree(tmp_path / "log")
    with pytest.raises(StorageError, match=r"was deleted, moved or replaced .*LOCK does not exist"):
        check()


def test_moved_directory_is_detected(check: Callable[[], None], tmp_path: Path) -> None:
    (tmp_path / "log").rename(tmp_path / "elsewhere")
    with pytest.raises(StorageError, match="move it back"):
        check()
    (tmp_path / "elsewhere").rename(tmp_path / "log")
    check()


def test_replaced_directory_is_detected(check: Callable[[], None], tmp_path: Path) -> None:
    """This happens when a backup is restored while the node is running."""
    shutil.copytree(tmp_path / "log", tmp_path / "copy")
    (tmp_path / "log").rename(tmp_path / "old")
    (tmp_path / "copy").rename(tmp_path / "log")
    with pytest.raises(StorageError, match="is not the file that this node opened"):
        check()


@pytest.mark.parametrize("name", ["log.mdb", "log.mdb-lock", "LOCK"])
@pytest.mark.parametrize("harm", [delete, replace_by_copy, truncate])
def test_a_single_lost_file_is_detected(
    tmp_path: Path, name: str, harm: Callable[[Path], None]
) -> None:
    storage = LmdbStorage.create(tmp_path)
    check = storage.directory_check()
    assert check is not None
    check()
    harm(tmp_path / name)
    with pytest.raises(StorageError, match=f"{name} (does not exist|is not the|was truncated)"):
        check()
    storage.close()


@pytest.mark.skipif(hasattr(os, "geteuid") and os.geteuid() == 0, reason="root may read all")
def test_unreadable_directory_is_not_reported(check: Callable[[], None], tmp_path: Path) -> None:
    (tmp_path / "log").chmod(0)
    try:
        check()
    finally:
        (tmp_path / "log").chmod(0o755)


def test_memory_storage_has_no_check() -> None:
    assert MemStorage.create().directory_check() is None
