"""The replicated state machine `HashStore`, its log entry `SetCommand` and its query `GetQuery`."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Self

from raftify import AbstractLogEntry, AbstractStateMachine


@dataclass(frozen=True)
class SetCommand(AbstractLogEntry[str]):
    """Set `key` to `value`. The result is the new value.

    A dataclass gets `encode` and `decode` from its base class.
    """

    key: str
    value: str


@dataclass(frozen=True)
class GetQuery(AbstractLogEntry[str | None]):
    """Read the value of `key`. The result is None if there is none."""

    key: str


class HashStore(AbstractStateMachine):
    """A replicated dictionary.

    `apply` is a coroutine, so it runs on the event loop. A plain function would run on a thread,
    which takes longer for each entry.
    """

    # The leader refuses all other proposals, so `apply` receives only valid commands.
    entry_type = SetCommand
    query_type = GetQuery

    def __init__(self, values: dict[str, str] | None = None) -> None:
        self._values = dict(values or {})

    def __repr__(self) -> str:
        return f"HashStore({len(self._values)} keys)"

    def get(self, key: str) -> str | None:
        return self._values.get(key)

    async def apply(self, entry: SetCommand) -> str:
        self._values[entry.key] = entry.value
        return entry.value

    async def query(self, query: GetQuery) -> str | None:
        """Answer a client in another process."""
        return self.get(query.key)

    def snapshot(self) -> bytes:
        return self.encode()

    def restore(self, data: bytes) -> None:
        self._values = json.loads(data)

    # Tools such as `raftify-cli describe` show the state with these two methods. They are optional:
    # their defaults use `snapshot` and `restore`.

    def encode(self) -> bytes:
        return json.dumps(self._values).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        return cls(json.loads(data))
