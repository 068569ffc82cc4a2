"""The replicated state machine `HashStore`, and the log entry `SetCommand`."""

from __future__ import annotations

import json
from dataclasses import dataclass

from raftify import AbstractLogEntry, AbstractStateMachine


@dataclass(frozen=True)
class SetCommand(AbstractLogEntry):
    """Set `key` to `value`. A dataclass gets `encode` and `decode` from its base class."""

    key: str
    value: str


class HashStore(AbstractStateMachine):
    """A replicated dictionary.

    `apply` is a coroutine, so it runs on the event loop. A plain function would run on a thread,
    which takes longer for each entry.
    """

    # The leader refuses all other proposals, so `apply` receives only valid commands.
    entry_type = SetCommand

    def __init__(self, values: dict[str, str] | None = None) -> None:
        self._values = dict(values or {})

    def __repr__(self) -> str:
        return f"HashStore({len(self._values)} keys)"

    def get(self, key: str) -> str | None:
        return self._values.get(key)

    async def apply(self, data: bytes) -> bytes:
        """Apply a SetCommand. Return the new value."""
        command = SetCommand.decode(data)
        self._values[command.key] = command.value
        return command.value.encode()

    async def query(self, data: bytes) -> bytes:
        """Return the value of the key `data` as JSON, for a client in another process."""
        value = self.get(data.decode())
        return json.dumps(value).encode()

    def snapshot(self) -> bytes:
        return json.dumps(self._values).encode()

    def restore(self, data: bytes) -> None:
        self._values = json.loads(data)
