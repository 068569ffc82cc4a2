"""The replicated state machine `HashStore`, and the log entry `SetCommand`."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Self

from raftify import AbstractLogEntry, AbstractStateMachine, RejectEntry

_LENGTH = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class SetCommand(AbstractLogEntry):
    """Set `key` to `value`. Encoded as the length of the key, the key in UTF-8, and the value."""

    key: str
    value: bytes

    def encode(self) -> bytes:
        key = self.key.encode()
        return _LENGTH.pack(len(key)) + key + self.value

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode a log entry. Raise ValueError if it is invalid."""
        if len(data) < _LENGTH.size:
            raise ValueError("the length of the key is missing")
        (key_length,) = _LENGTH.unpack_from(data)
        key_end = _LENGTH.size + key_length
        if len(data) < key_end:
            raise ValueError("the key is incomplete")
        return cls(key=data[_LENGTH.size : key_end].decode(), value=data[key_end:])


class HashStore(AbstractStateMachine):
    """A replicated dictionary.

    `apply` is a coroutine, so it runs on the event loop. A plain function would run on a thread,
    which takes longer for each entry.
    """

    def __init__(self, values: Mapping[str, bytes] | None = None) -> None:
        self._values: dict[str, bytes] = dict(values or {})

    def get(self, key: str) -> bytes | None:
        return self._values.get(key)

    def __repr__(self) -> str:
        return f"HashStore({len(self._values)} keys)"

    async def apply(self, data: bytes) -> bytes:
        """Apply a SetCommand. Return the new value."""
        try:
            command = SetCommand.decode(data)
        except ValueError as error:
            # A client can propose any bytes. Another exception would stop every node.
            raise RejectEntry(f"invalid command: {error}") from error
        self._values[command.key] = command.value
        return command.value

    def snapshot(self) -> bytes:
        return self.encode()

    def restore(self, data: bytes) -> None:
        self._values = dict(_decode_items(data))

    def encode(self) -> bytes:
        """Encode each item as a SetCommand with its length in front."""
        parts: list[bytes] = []
        for key, value in self._values.items():
            command = SetCommand(key, value).encode()
            parts += (_LENGTH.pack(len(command)), command)
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        return cls(dict(_decode_items(data)))


def _decode_items(data: bytes) -> Iterator[tuple[str, bytes]]:
    position = 0
    while position < len(data):
        (length,) = _LENGTH.unpack_from(data, position)
        position += _LENGTH.size
        command = SetCommand.decode(data[position : position + length])
        position += length
        yield command.key, command.value
