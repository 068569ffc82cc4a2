"""The Raft log in SQLite.

Pass `backend=SqliteStore` to `Raft.open`, or `KeyValueStorage.create(SqliteStore, directory)` to
`Raft.bootstrap`.
"""

import sqlite3
from collections.abc import Sequence
from pathlib import Path

from raftify import KeyValueStore

Pair = tuple[bytes, bytes]
IN_RANGE = "FROM raft WHERE key >= ? AND key < ?"


class SqliteStore(KeyValueStore):
    def __init__(self, directory: Path) -> None:
        self.writer = sqlite3.connect(directory / "raft.db", check_same_thread=False)
        self.writer.execute("PRAGMA journal_mode = WAL")  # a read does not wait for a write
        self.writer.execute("PRAGMA synchronous = FULL")  # a commit waits for the disk
        self.writer.execute("PRAGMA fullfsync = ON")  # also on macOS
        self.writer.execute("CREATE TABLE IF NOT EXISTS raft (key BLOB PRIMARY KEY, value BLOB)")
        self.reader = sqlite3.connect(directory / "raft.db", check_same_thread=False)

    def first(self, low: bytes, high: bytes) -> Pair | None:
        query = f"SELECT key, value {IN_RANGE} ORDER BY key LIMIT 1"
        return next(self.reader.execute(query, (low, high)), None)

    def last(self, low: bytes, high: bytes) -> Pair | None:
        query = f"SELECT key, value {IN_RANGE} ORDER BY key DESC LIMIT 1"
        return next(self.reader.execute(query, (low, high)), None)

    def write(self, deletions: Sequence[Pair], items: Sequence[Pair]) -> None:
        with self.writer:  # one transaction
            self.writer.executemany(f"DELETE {IN_RANGE}", deletions)
            self.writer.executemany("INSERT OR REPLACE INTO raft VALUES (?, ?)", items)

    def close(self) -> None:
        self.reader.close()
        self.writer.close()
