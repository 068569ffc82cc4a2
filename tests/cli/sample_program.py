"""Log entries and state machines of a user's program, valid and invalid ones."""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass
from typing import BinaryIO, Self

from raftify import AbstractLogEntry, AbstractStateMachine, StreamingStateMachine
from raftify.state_machine import BinaryWriter

NOT_CALLABLE = 7


@dataclass(frozen=True)
class TextCommand(AbstractLogEntry):
    text: str

    def encode(self) -> bytes:
        return b"text:" + self.text.encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        if not data.startswith(b"text:"):
            raise ValueError("missing\nprefix \x1b[31mtext:")
        return cls(data[5:].decode())

    def __str__(self) -> str:
        return f"text: {self.text}"


class TextStore(AbstractStateMachine):
    def __init__(self) -> None:
        self.state = b""

    def __repr__(self) -> str:
        return f"TextStore({self.state.decode()})"

    def apply(self, data: bytes) -> bytes:
        return data

    def snapshot(self) -> bytes:
        return self.state

    def restore(self, data: bytes) -> Awaitable[None] | None:
        self.state = data
        return None


class AsyncTextStore(TextStore):
    def restore(self, data: bytes) -> Awaitable[None]:
        async def set_state() -> None:
            self.state = b"async " + data

        return set_state()


class StreamingTextStore(StreamingStateMachine):
    def __init__(self) -> None:
        self.state = b""

    def __repr__(self) -> str:
        return f"StreamingTextStore({self.state.decode()})"

    def apply(self, data: bytes) -> bytes:
        return data

    def write_snapshot(self, file: BinaryWriter) -> None:
        file.write(self.state)

    def read_snapshot(self, file: BinaryIO) -> None:
        self.state = file.read(3) + b"|" + file.read()


class TextStoreWithArgument(TextStore):
    def __init__(self, path: str) -> None:
        super().__init__()
        self.state = path.encode()


def upper_case(data: bytes) -> str:
    """A function as a decoder."""
    return data.decode().upper()


def make_text_store() -> TextStore:
    """A factory for a state machine that needs arguments."""
    return TextStoreWithArgument("path")
