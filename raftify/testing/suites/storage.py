"""Conformance tests for implementations of `StableStorage`.

    class TestMyStorage(CrashSafeStorageSuite):
        def open(self, directory: Path) -> StableStorage:
            return MyStorage.create(directory)

Run the class with pytest. Use `StorageSuite` for a storage in memory, `DurableStorageSuite` for one
whose data can be reopened in the same process, and `CrashSafeStorageSuite` for one on disk. See
docs/state-machines/extending.md.
"""

from __future__ import annotations

try:
    import pytest  # noqa: F401 - all tests need it
except ImportError as error:
    raise ImportError(
        "raftify.testing.suites.storage needs pytest: pip install 'raftify-py[testing]'"
    ) from error

from raftify.testing.suites.crash_cases import CrashCases, ReopeningCases
from raftify.testing.suites.log_cases import (
    CompactionCases,
    EntryCases,
    InitializationCases,
    LifetimeCases,
    ReaderCases,
)
from raftify.testing.suites.snapshot_cases import LocalSnapshotCases, ReceivedSnapshotCases


class StorageSuite(
    InitializationCases,
    EntryCases,
    LocalSnapshotCases,
    CompactionCases,
    ReceivedSnapshotCases,
    LifetimeCases,
    ReaderCases,
):
    """Tests the contract of `StableStorage` while a store is open."""


class DurableStorageSuite(ReopeningCases, StorageSuite):
    """Also tests that all data is still there after a store was closed and reopened."""


class CrashSafeStorageSuite(CrashCases, DurableStorageSuite):
    """Also tests that completed writes survive when the process is killed.

    Other processes import the class and call `open`. So the class must be at the top level of its
    module, and `open` must not depend on fixtures or on variables that a test has set.
    """
