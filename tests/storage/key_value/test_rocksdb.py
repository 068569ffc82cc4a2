"""The example store on RocksDB passes the conformance suites."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftify.storage import KeyValueStorage, StableStorage
from raftify.testing import DurableStorageSuite, KeyValueStoreSuite

RocksStore = pytest.importorskip("examples.rocksdb_store").RocksStore

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


class TestRocksDb(KeyValueStoreSuite):
    backend = RocksStore


class TestRocksDbWithCache(DurableStorageSuite):
    def open(self, directory: Path) -> StableStorage:
        return KeyValueStorage.create(RocksStore, directory)
