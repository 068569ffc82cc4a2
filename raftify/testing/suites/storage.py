"""Conformance tests for a `KeyValueStore`, and for implementations of `StableStorage`.

Derive a class from a suite, and run it with pytest. A store needs `KeyValueStoreSuite`. A subclass
of the other suites implements `open`, which returns a `StableStorage`. Use `StorageSuite` for a
storage in memory, `DurableStorageSuite` for one whose data can be reopened in the same process, and
`CrashSafeStorageSuite` for one on disk.
"""

from __future__ import annotations

try:
    import pytest  # noqa: F401 - all tests need it
except ImportError as error:
    raise ImportError(
        "raftify.testing.suites.storage needs pytest: pip install 'raftify-py[testing]'"
    ) from error

from raftify.testing.suites.log_cases import (
    CompactionCases,
    EntryCases,
    InitializationCases,
    LifetimeCases,
    ReaderCases,
    StoreCases,
)
from raftify.testing.suites.snapshot_cases import (
    CrashCases,
    LocalSnapshotCases,
    ReceivedSnapshotCases,
    ReopeningCases,
)


class StorageSuite(
    InitializationCases,
    EntryCases,
    LocalSnapshotCases,
    CompactionCases,
    ReceivedSnapshotCases,
    LifetimeCases,
    ReaderCases,
):
    """Tests the contract of `StableStorage` while a store is open.

    Provisional: a minor release can change this class.
    """


class DurableStorageSuite(ReopeningCases, StorageSuite):
    """Also tests that all data is still there after a store was closed and reopened.

    Provisional: a minor release can change this class.
    """


class CrashSafeStorageSuite(CrashCases, DurableStorageSuite):
    """Also tests that completed writes survive when the process is killed.

    Provisional: a minor release can change this class.

    Other processes import the class and call `open`. So the class must be at the top level of its
    module, and `open` must not depend on fixtures or on variables that a test has set.
    """


class KeyValueStoreSuite(StoreCases, CrashSafeStorageSuite):
    """Tests the `KeyValueStore` in `backend`: its methods, a log in it, and killed processes.

        class TestMyStore(KeyValueStoreSuite):
            backend = MyStore

    The class must be at the top level of its module, because other processes import it. No test
    finds a missing sync, because the operating system keeps the data of a killed process.
    """
