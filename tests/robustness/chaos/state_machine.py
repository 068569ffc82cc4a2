"""Key-value state machines that count how often each write of each client was applied."""

from __future__ import annotations

import base64
import hashlib
import json
import time
from pathlib import Path
from typing import Any

from raftify import SqliteStateMachine
from raftify.state_machine import AbstractStateMachine

#: Maximum value of a counter. Any value above 1 is already an error.
_MAX_COUNT = 255


class Registers(AbstractStateMachine):
    """Values by key. `times` contains for each client how often each of its writes was applied."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.times: dict[str, bytearray] = {}

    def __repr__(self) -> str:
        return f"Registers({len(self.values)} keys)"

    async def apply(self, data: bytes) -> bytes:
        kind, client, number, key, value, *rest = json.loads(data)
        if client:
            self._count(client, number)
        if kind == "cas" and self.values.get(key) != rest[0]:
            return b"false"
        self.values[key] = value
        return b"true"

    def _count(self, client: str, number: int) -> None:
        times = self.times.setdefault(client, bytearray())
        if number >= len(times):
            times.extend(bytes(number + 1 - len(times)))
        times[number] = min(times[number] + 1, _MAX_COUNT)

    async def snapshot(self) -> bytes:
        times = {client: base64.b64encode(t).decode() for client, t in self.times.items()}
        return json.dumps([self.values, times]).encode()

    async def restore(self, data: bytes) -> None:
        self.values, times = json.loads(data)
        self.times = {c: bytearray(base64.b64decode(text)) for c, text in times.items()}

    def get(self, key: str) -> str | None:
        return self.values.get(key)

    def summary(self) -> dict[str, Any]:
        """Return a digest of the state, and how often each write was applied."""
        times = {client: base64.b64encode(t).decode() for client, t in self.times.items()}
        state = json.dumps([self.values, times], sort_keys=True)
        return {"digest": hashlib.sha256(state.encode()).hexdigest(), "times": times}


class StoredRegisters(SqliteStateMachine):
    """The same in SQLite. `writes` has no key, so it shows an entry that is applied twice."""

    schema = "CREATE TABLE registers (key PRIMARY KEY, value); CREATE TABLE writes (client, number)"

    def apply(self, data: bytes) -> bytes:
        kind, client, number, key, value, *rest = json.loads(data)
        if client:
            self.db.execute("SAVEPOINT counting")
            self.db.execute("INSERT INTO writes VALUES (?, ?)", (client, number))
            self.db.execute("RELEASE counting")
        if kind == "cas" and self.get(key) != rest[0]:
            return b"false"
        self.db.execute("REPLACE INTO registers VALUES (?, ?)", (key, value))
        return b"true"

    def get(self, key: str) -> str | None:
        rows = self.db.execute("SELECT value FROM registers WHERE key = ?", (key,)).fetchall()
        return rows[0][0] if rows else None

    def query(self, data: bytes) -> bytes:
        """Return the value of a key. A scan first keeps the view open beside some entries."""
        count = "SELECT count(*), max(number) FROM writes"
        before = self.db.execute(count).fetchall()
        value = self.get(data.decode())
        time.sleep(0.002)
        is_one_state = self.db.execute(count).fetchall() == before
        return json.dumps(value if is_one_state else "the query has seen two states").encode()

    def summary(self) -> dict[str, Any]:
        assert self.db.execute("PRAGMA quick_check").fetchall() == [("ok",)]
        copy = Registers()
        copy.values = dict(self.db.execute("SELECT * FROM registers"))
        for client, number in self.db.execute("SELECT * FROM writes"):
            copy._count(client, number)
        return copy.summary()


AnyRegisters = Registers | StoredRegisters


def create_registers(data_dir: str, *, in_sqlite: bool) -> AnyRegisters:
    return StoredRegisters(Path(data_dir, "state.sqlite")) if in_sqlite else Registers()
