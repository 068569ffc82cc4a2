"""The example store on SQLite passes the conformance suites."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.kvstore.log_store import SqliteStore
from raftify.storage import KeyValueStorage, StableStorage
from raftify.testing import DurableStorageSuite, KeyValueStoreSuite

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


class TestSqlite(KeyValueStoreSuite):
    backend = SqliteStore


class TestSqliteWithCache(DurableStorageSuite):
    def open(self, directory: Path) -> StableStorage:
        return KeyValueStorage.create(SqliteStore, directory)
