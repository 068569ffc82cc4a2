"""A test class for each broken storage backend. `test_storage_suite_catches` runs them."""

from __future__ import annotations

from pathlib import Path

from raftify.storage import StableStorage
from raftify.testing import CrashSafeStorageSuite, DurableStorageSuite
from tests.testing.broken import lives, logs, snapshots
from tests.testing.broken.correct import ReopenableStorage

BROKEN = [*logs.ALL, *snapshots.ALL, *lives.IN_THIS_PROCESS]


class TestReopenableStorage(DurableStorageSuite):
    """A correct backend, which must pass."""

    def open(self, directory: Path) -> StableStorage:
        return ReopenableStorage.at(directory)


def _make_suite(broken: type[ReopenableStorage]) -> type[DurableStorageSuite]:
    def open_broken(self: DurableStorageSuite, directory: Path) -> StableStorage:
        return broken.at(directory)

    return type(f"Test{broken.__name__}", (DurableStorageSuite,), {"open": open_broken})


for _broken in BROKEN:
    globals()[f"Test{_broken.__name__}"] = _make_suite(_broken)


class TestFileStorage(CrashSafeStorageSuite):
    """A correct backend on disk, which must pass."""

    kill_rounds = 2

    def open(self, directory: Path) -> StableStorage:
        return lives.FileStorage.at(directory)


class TestWritesOnlyOnClose(CrashSafeStorageSuite):
    kill_rounds = 1

    def open(self, directory: Path) -> StableStorage:
        return lives.WritesOnlyOnClose.at(directory)


class TestWritesABatchInTwoSteps(CrashSafeStorageSuite):
    def open(self, directory: Path) -> StableStorage:
        return lives.WritesABatchInTwoSteps.at(directory)
