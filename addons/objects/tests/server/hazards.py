"""Commands that harm their process. As a script, it runs a single member.

python hazards.py ADDRESS DATA_DIR thread|child
"""

# ruff: noqa: T201 - the tests read its output

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import sys
from dataclasses import dataclass
from importlib import import_module

from raftify import Config
from raftify_objects import Node, State, Table, command, context
from raftify_objects.server.node import ServedNode


@dataclass
class Origin:
    pid: int = os.getpid()


class Hazards(State):
    count: int = 0
    notes: Table[str, bytes]
    #: Its record has a default that differs between the member and its children.
    origin: Origin | None = None

    @command
    def debug(self) -> None:
        breakpoint()  # noqa: T100 - a child refuses it

    @command
    def debug_with_pdb(self) -> None:
        import pdb  # noqa: PLC0415, T100

        pdb.set_trace()  # noqa: T100 - a child refuses it

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

    @command
    def process(self) -> int:
        return os.getpid()

    @command
    def swap(self, key: str, note: bytes) -> bytes | None:
        print("swapping", key)
        old, self.notes[key] = self.notes.get(key), note
        return old

    @command(time_limit=0.2)
    def hold_gil(self) -> None:
        self.count += 1000
        sum(range(10**15))

    @command(time_limit=60)
    def freeze(self) -> None:
        self.count += 1000
        print("frozen", os.getpid(), os.getppid(), flush=True)
        sum(range(10**15))

    @command
    def end(self, how: str) -> None:
        self.count += 1000
        if how == "crash":
            ctypes.string_at(0)
        elif how == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        os._exit(0)

    @command
    def schedule_hazards(self) -> None:
        context().schedule(None, Hazards.add)
        context().schedule(None, Hazards.hold_gil).named("gil")
        context().schedule(None, Hazards.end, "kill").named("kill")
        context().schedule(None, Hazards.add)

    @command
    def receive_stop_signals(self) -> int:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.kill(os.getpid(), number)
        return self.add()


async def main(address: str, data_dir: str, runner: str) -> None:
    async with (ServedNode if runner == "child" else Node)(
        Hazards,
        address=address,
        cluster=address,
        data_dir=data_dir,
        config=Config(tick_interval=0.01),
    ) as node:
        print("count", await node.call(Hazards.add), flush=True)
        await node.call(Hazards.freeze)


if __name__ == "__main__":
    # A child cannot import a class of `__main__`, so use this file as a module.
    asyncio.run(import_module("hazards").main(*sys.argv[1:]))
