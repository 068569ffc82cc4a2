"""Runs the storage suite with `MemStorage` and `LmdbStorage`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftify.settings.config import Config
from raftify.storage import LmdbStorage, LogReader, MemStorage, StableStorage
from raftify.testing import CrashSafeStorageSuite, DurableStorageSuite, StorageSuite

#: RAFTIFY_SOAK multiplies the number of killed writers, for long test runs.
SOAK = int(os.environ.get("RAFTIFY_SOAK", "1"))

pytestmark = pytest.mark.timeout(240 * SOAK)


class TestMemStorage(StorageSuite):
    def open(self, directory: Path) -> StableStorage:
        return MemStorage.create()


class TestLmdbStorage(CrashSafeStorageSuite):
    kill_rounds = 6 * SOAK

    def open(self, directory: Path) -> StableStorage:
        return LmdbStorage.create(directory)

    def check_directory(self, directory: Path) -> None:
        names = {path.name for path in (directory / "snapshots").iterdir()}
        assert len(names) <= 1, "files of old snapshots were not deleted"
        with LogReader.open(directory) as reader:
            assert list(reader.verify()) == []


class TestLmdbStorageWithoutCache(DurableStorageSuite):
    """All reads go to the disk."""

    def open(self, directory: Path) -> StableStorage:
        return LmdbStorage.create(directory, Config(entry_cache_bytes=0))


class TestLmdbStorageWithASmallCache(DurableStorageSuite):
    def open(self, directory: Path) -> StableStorage:
        return LmdbStorage.create(directory, Config(entry_cache_bytes=1500))
