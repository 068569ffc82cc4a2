"""A key-value state machine that counts how often each write of each client was applied."""

from __future__ import annotations

import base64
import hashlib
import json
from typing import Any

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

    def dump(self) -> dict[str, Any]:
        """Return a digest of the state, and how often each write was applied."""
        times = {client: base64.b64encode(t).decode() for client, t in self.times.items()}
        state = json.dumps([self.values, times], sort_keys=True)
        return {"digest": hashlib.sha256(state.encode()).hexdigest(), "times": times}
