"""The process of a member with default settings: `member NAME DIRECTORY ADDRESS ADDRESSES...`.

Commands on its standard input inject the faults that are inside a machine.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from typing import Any

from examples.support.children import serve_commands
from raftify import AbstractStateMachine, Raft, new_event_loop
from raftify.node.shared.context import NodeContext
from raftify.storage.interface import WriteBatch
from tests.support.inspection import inside


class Numbers(AbstractStateMachine):
    """Counts how often each number was applied. An entry is a number, a space, and any data."""

    def __init__(self) -> None:
        self.times = bytearray()
        self.flowing = threading.Event()
        self.flowing.set()

    def apply(self, data: bytes) -> bytes:
        if not self.flowing.is_set():
            self.flowing.wait()
        number = int(data[: data.index(b" ")])
        self.times += bytes(max(number + 1 - len(self.times), 0))
        self.times[number] += 1
        return b""

    def query(self, data: bytes) -> bytes:
        """Return the counts of the first `int(data)` numbers."""
        return bytes(self.times[: int(data)])

    def snapshot(self) -> bytes:
        return bytes(self.times)

    def restore(self, data: bytes) -> None:
        self.times = bytearray(data)


class Commands:
    """See `Testbed`. The faults last until the process is killed."""

    def __init__(self, raft: Raft[Numbers]) -> None:
        self._raft = raft

    async def ready(self) -> None:
        await self._raft.ready()

    async def slow_disk(self, seconds: float | None) -> None:
        storage: Any = inside(self._raft).storage
        write = storage.write

        def write_slowly(batch: WriteBatch) -> None:
            threading.Event().wait(seconds)
            write(batch)

        storage.write = write_slowly

    async def block_apply(self) -> None:
        self._raft.state_machine().flowing.clear()

    async def block_loop(self, seconds: float) -> None:
        def block() -> None:
            time.sleep(seconds)
            asyncio.get_running_loop().call_soon(block)

        block()

    async def move_wall_clock(self, seconds: float) -> None:
        """Namespaces share the real clock, and gRPC needs a `time.time` that agrees with it."""
        object.__setattr__(
            inside(self._raft).part(NodeContext), "wall_clock", lambda: time.time() + seconds
        )


async def run(name: str, directory: str, address: str, *cluster: str) -> None:
    node = Raft.open(Numbers(), address=address, cluster=cluster, data_dir=directory, name=name)
    async with node as raft:
        commands = Commands(raft)
        names = (each for each in vars(Commands) if not each.startswith("_"))
        await serve_commands({each: getattr(commands, each) for each in names})


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(run(*sys.argv[1:]))
