"""State machines with snapshots of any size."""

from __future__ import annotations

import json
import math
import random
import zlib
from collections.abc import Callable
from typing import BinaryIO

from raftify.features import snapshot_turns as turns
from raftify.state_machine import BinaryWriter, StreamingStateMachine
from tests.support.machines import Tally

MIB = 1 << 20
BLOCK_BYTES = 4 * MIB


def block_sizes(size_bytes: int) -> list[int]:
    return [min(BLOCK_BYTES, size_bytes - start) for start in range(0, size_bytes, BLOCK_BYTES)]


def content(number: int, size_bytes: int) -> bytes:
    """Return the content of block `number`. It is generated for each call to save memory."""
    part = random.Random(number).randbytes(64 * 1024)
    return (part * (size_bytes // len(part) + 1))[:size_bytes]


class Big(Tally):
    """A Tally whose snapshots contain `size_bytes` more bytes. `size:300000000` sets the size."""

    def __init__(self) -> None:
        super().__init__()
        self.size_bytes = 0

    async def apply(self, data: bytes) -> bytes:
        if data.startswith(b"size:"):
            self.size_bytes = int(data[5:])
        return await super().apply(data)

    def note_state(self, request: object) -> None:
        """Its attributes are small, so a check would take a further large snapshot."""

    def header(self) -> bytes:
        return json.dumps([self.order, self.counts, self.size_bytes]).encode() + b"\n"

    def read_header(self, line: bytes) -> None:
        order, counts, self.size_bytes = json.loads(line)
        self.order = list(order)
        self.counts.clear()
        self.counts.update(counts)
        self.restored += 1


class BigStream(Big, StreamingStateMachine):  # type: ignore[misc]  # Tally's are coroutines
    """Generates the additional bytes while it writes them, so that it needs no memory for them."""

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], None]:
        header, sizes = self.header(), block_sizes(self.size_bytes)

        def write() -> None:
            file.write(header)
            for number, size in enumerate(sizes):
                file.write(content(number, size))

        return write

    def read_snapshot(self, file: BinaryIO) -> None:
        self.read_header(file.readline())
        for number, size in enumerate(block_sizes(self.size_bytes)):
            if zlib.crc32(file.read(size)) != zlib.crc32(content(number, size)):
                raise ValueError(f"block {number} is damaged")
        if file.read(1):
            raise ValueError("the snapshot is longer than the written one")


class BigBytes(Big):
    """Returns the whole snapshot as bytes, from a plain method that runs on a thread.

    It changes a constant of raftify, so use it only in a process for one node.
    """

    def __init__(self) -> None:
        super().__init__()
        # `snapshot` stalls `apply` for about 0.5 s per 100 MiB on an idle machine. After a stall
        # of half an election timeout, a leader transfers its leadership before the next snapshot.
        # That is intended, but a test could not distinguish it from missing heartbeats.
        vars(turns).update(_SHORT=math.inf)

    def snapshot(self) -> bytes:  # type: ignore[override]  # plain or async, both are fine
        blocks = (content(number, size) for number, size in enumerate(block_sizes(self.size_bytes)))
        return b"".join([self.header(), *blocks])

    def restore(self, data: bytes) -> None:  # type: ignore[override]  # likewise
        line, rest = data.split(b"\n", 1)
        self.read_header(line)
        if len(rest) != self.size_bytes:
            raise ValueError(f"received {len(rest)} bytes instead of {self.size_bytes}")
