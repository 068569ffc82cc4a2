"""A node or a client of raftify with the default settings.

In addition to `cpu` and `state` of `benchmarks.process`, the commands are:

    try_write()   write one entry; return None, or the name of the error
    start()       only nodes of raftify: start the node, so that a measurement omits the imports
    quit()        stop as planned
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from benchmarks.load import PAYLOAD
from benchmarks.node import Counter
from benchmarks.process import Setup, cpu, run_process, state_of
from examples.support.children import serve_commands
from raftify import Raft, RaftifyError, create_client


async def try_write(propose: Callable[[bytes], Awaitable[object]]) -> str | None:
    try:
        await propose(PAYLOAD)
    except RaftifyError as error:
        return type(error).__name__
    return None


async def run_node(setup: Setup) -> None:
    may_start = asyncio.Event()
    started = asyncio.Event()

    async def start() -> None:
        may_start.set()
        await started.wait()

    async def state() -> dict[str, object]:
        return state_of(raft, raft.state_machine().applied)

    async def write() -> str | None:
        return await try_write(raft.propose)

    handlers = {"cpu": cpu, "start": start, "state": state, "try_write": write}
    serving = asyncio.create_task(serve_commands(handlers))
    await may_start.wait()
    address = setup.addresses[setup.index]
    raft = Raft.open(Counter(), address=address, cluster=setup.addresses, data_dir=setup.directory)
    async with raft:
        started.set()
        await serving


async def run_client(setup: Setup) -> None:
    async with create_client(setup.addresses) as client:
        await serve_commands({"cpu": cpu, "try_write": partial(try_write, client.propose)})


if __name__ == "__main__":
    run_process(lambda setup: run_node(setup) if setup.directory else run_client(setup))
