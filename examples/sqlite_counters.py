"""A state machine that keeps its data in a SQLite database.

    python -m examples.sqlite_counters data 127.0.0.1:7171

The program increments a counter at each start, and prints the table. For a cluster, start it on
each machine with its own address first, and then the addresses of the others. All machines need
the same RAFTIFY_SECRET, which `raftify-cli secret` generates.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sqlite3
import sys
import weakref
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Self

from raftify import BinaryWriter, Raft, StreamingStateMachine

_TABLES = """
CREATE TABLE IF NOT EXISTS counters (name TEXT PRIMARY KEY, value INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS applied (id INTEGER PRIMARY KEY CHECK (id = 1), entry_index INTEGER);
"""
_INCREMENT = """
INSERT INTO counters VALUES (?, 1) ON CONFLICT (name) DO UPDATE SET value = value + 1
RETURNING value
"""


class SqliteCounters(StreamingStateMachine):
    """Counters in the database `path`. Each log entry is the name of a counter to increment."""

    def __init__(self, path: Path | str = ":memory:") -> None:
        self._path = path
        if path != ":memory:":
            Path(path).parent.mkdir(0o700, parents=True, exist_ok=True)
            Path(path).touch(0o600)
        # All calls of the node run on one thread, but not on the thread that creates the object.
        self._database = sqlite3.connect(path, check_same_thread=False)
        weakref.finalize(self, self._database.close)
        # With a write-ahead log, a snapshot can be read while entries are applied.
        self._database.execute("PRAGMA journal_mode = WAL")
        # A power failure can undo the last transactions. The node then applies them again.
        self._database.execute("PRAGMA synchronous = NORMAL")
        self._database.executescript(_TABLES)

    def apply(self, data: bytes) -> bytes:
        name = data.decode(errors="replace")
        with self._database:  # one transaction
            [(value,)] = self._database.execute(_INCREMENT, (name,)).fetchall()
            self._store_index()
        return str(value).encode()

    def _store_index(self) -> None:
        self._database.execute("REPLACE INTO applied VALUES (1, ?)", (self.entry_index,))

    def applied_index(self) -> int:
        row = self._database.execute("SELECT entry_index FROM applied").fetchone()
        return row[0] if row else 0

    def counters(self) -> dict[str, int]:
        return dict(self._database.execute("SELECT name, value FROM counters ORDER BY name"))

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], None] | None:
        if self._path == ":memory:":
            file.write(self._database.serialize())
            return None
        # An open read transaction sees no later changes.
        reader = sqlite3.connect(self._path, check_same_thread=False)
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM applied").fetchone()

        def copy() -> None:
            with closing(reader), TemporaryDirectory(dir=Path(self._path).parent) as folder:
                path = Path(folder, "copy")
                with closing(sqlite3.connect(path)) as target:
                    reader.backup(target)
                with path.open("rb") as content:
                    shutil.copyfileobj(content, file, 1 << 20)

        return copy

    def read_snapshot(self, file: BinaryIO) -> None:
        with TemporaryDirectory() as folder:
            path = Path(folder, "copy")
            with path.open("wb") as content:
                shutil.copyfileobj(file, content, 1 << 20)
            with closing(sqlite3.connect(path)) as source:
                source.execute("REPLACE INTO applied VALUES (1, ?)", (self.entry_index,))
                source.commit()
                source.backup(self._database)  # one transaction

    def digest(self) -> bytes:
        return self.encode()

    def encode(self) -> bytes:
        return json.dumps(self.counters()).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        machine = cls()
        with machine._database as database:
            database.executemany("INSERT INTO counters VALUES (?, ?)", json.loads(data).items())
        return machine


async def main(folder: str, address: str, *others: str) -> None:
    """Run a node with its log and its database in `folder`, and increment a counter once."""
    counters = SqliteCounters(Path(folder, "counters.sqlite"))
    async with Raft.open(
        counters, address=address, cluster=[address, *others], data_dir=Path(folder, "log")
    ) as raft:
        await raft.ready(timeout=60)
        await raft.propose(b"starts")
        print(counters.counters())
        if others:
            await raft.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
