"""A replicated web service with FastAPI and SQLite. Copy this file to start your own.

    python examples/sqlite_counters.py --port 8001 --data-dir data/1 \\
        --address 127.0.0.1:7171 --cluster 127.0.0.1:7171

    curl -X POST http://127.0.0.1:8001/counters/visits
    curl http://127.0.0.1:8001/counters
    curl -X DELETE http://127.0.0.1:8001/counters/visits

A timer increments the counter "ticks". It runs only on the leader, and moves to the next leader.

For three nodes, give each its own port, directory and address, and list all addresses in
`--cluster`, with commas. Several machines need the same RAFTIFY_SECRET, which `raftify-cli secret`
generates. The secret does not protect the HTTP API.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import shutil
import sqlite3
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Self

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from raftify import AbstractLogEntry, Raft, StreamingStateMachine
from raftify.errors import (
    OutcomeUnknown,
    ProposalTooLarge,
    Rejected,
    RejectEntry,
    UnsupportedCommand,
)
from raftify.state_machine import BinaryWriter

logger = logging.getLogger("counters")

_TABLES = """
CREATE TABLE IF NOT EXISTS counters (name TEXT PRIMARY KEY, value INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS applied (id INTEGER PRIMARY KEY CHECK (id = 1), entry_index INTEGER);
"""
_INCREMENT = """
INSERT INTO counters VALUES (?, 1) ON CONFLICT (name) DO UPDATE SET value = value + 1
RETURNING value
"""


@dataclass
class Increment(AbstractLogEntry[int]):
    """Add 1 to a counter. The result is its new value."""

    name: str


@dataclass
class Delete(AbstractLogEntry[None]):
    name: str


class SqliteCounters(StreamingStateMachine):
    """Counters in the database `path`."""

    # The leader refuses all other proposals, so `apply` receives only valid commands.
    entry_type = Increment | Delete

    def __init__(self, path: Path | str) -> None:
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

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Surround consecutive calls of `apply` with one transaction, which stores their index."""
        with self._database:
            yield
            self._database.execute("REPLACE INTO applied VALUES (1, ?)", (self.entry_index,))

    def apply(self, entry: Increment | Delete) -> int | None:
        match entry:
            case Increment(name):
                [(value,)] = self._database.execute(_INCREMENT, (name,)).fetchall()
                return int(value)
            case Delete(name):
                self._database.execute("DELETE FROM counters WHERE name = ?", (name,))
                return None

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
        machine = cls(":memory:")
        with machine._database as database:
            database.executemany("INSERT INTO counters VALUES (?, ?)", json.loads(data).items())
        return machine


def create_app(raft: Raft[SqliteCounters], timer_seconds: float) -> FastAPI:
    """Return the web application, which starts and stops `raft`."""

    async def run_timer(term: int) -> None:
        """Run until this node loses leadership. After an exception, the node calls it again."""
        logger.info("started the timer at term %d", term)
        while True:
            await asyncio.sleep(timer_seconds)
            # With `term`, a deposed leader cannot add a tick through the new leader.
            ticks = await raft.propose(Increment("ticks"), term=term)
            logger.info("timer tick %d", ticks)

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        # If the node fails, the process exits, so that a supervisor can restart it.
        async with raft.lifespan(app):
            raft.on_leader_change(run_timer)
            yield

    app = FastAPI(lifespan=lifespan)

    @app.get("/counters")
    async def get_counters() -> dict[str, int]:
        # The function runs on the thread of `apply`, so it never sees half a transaction.
        return await raft.read(SqliteCounters.counters)

    @app.post("/counters/{name}")
    async def increment(name: str) -> int:
        return await raft.propose(Increment(name))

    @app.delete("/counters/{name}")
    async def delete(name: str) -> None:
        await raft.propose(Delete(name))

    @app.exception_handler(Rejected)
    async def had_no_effect(_request: Request, error: Rejected) -> JSONResponse:
        is_invalid = isinstance(error, RejectEntry | UnsupportedCommand | ProposalTooLarge)
        status = HTTPStatus.BAD_REQUEST if is_invalid else HTTPStatus.SERVICE_UNAVAILABLE
        return JSONResponse({"detail": str(error)}, status)

    @app.exception_handler(OutcomeUnknown)
    async def may_take_effect(_request: Request, error: OutcomeUnknown) -> JSONResponse:
        return JSONResponse({"detail": str(error)}, HTTPStatus.GATEWAY_TIMEOUT)

    return app


def main() -> None:
    parser = argparse.ArgumentParser(description="Run a node of the counter service.")
    parser.add_argument("--address", required=True, help="host:port for the other nodes")
    parser.add_argument("--cluster", required=True, help="the addresses of all nodes, with commas")
    parser.add_argument("--data-dir", required=True, type=Path, help="for the log and the database")
    parser.add_argument("--host", default="127.0.0.1", help="host of the HTTP API")
    parser.add_argument("--port", type=int, default=8001, help="port of the HTTP API")
    parser.add_argument("--timer", type=float, default=10.0, help="seconds between two ticks")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO)

    raft = Raft.open(
        SqliteCounters(options.data_dir / "counters.sqlite"),
        address=options.address,
        cluster=options.cluster,
        data_dir=options.data_dir / "log",
    )
    uvicorn.run(create_app(raft, options.timer), host=options.host, port=options.port)


if __name__ == "__main__":
    main()
