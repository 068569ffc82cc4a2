"""`raftify-cli serve` or raftify's client, with the commands of `benchmarks.process`.

The first half of the addresses is for gRPC, and the second half for the JSON gateway.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
import time
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import patch

import raftify
from benchmarks.load import PAYLOAD, Round, run_round
from benchmarks.process import Setup, read_setup, run_process, serve
from examples.support.children import serve_commands
from raftify.cli.main import main

_KEYS = 10_000
_WATCHES_PER_CLIENT = 100


async def read_state(member: raftify.Cluster) -> dict[str, int]:
    raft = member.raft
    writes = raft.state_machine().state.revision - 1
    return {"leader": raft.is_leader(), "term": raft.metrics().term, "writes": writes}


def run_server(setup: Setup) -> int:
    size = len(setup.addresses) // 2
    address, gateway = setup.addresses[setup.index :: size]
    create_member = raftify.serve
    created: list[tuple[raftify.Cluster, asyncio.AbstractEventLoop]] = []

    def create_and_keep(**options: Any) -> raftify.Cluster:
        created.append((member := create_member(**options), asyncio.get_running_loop()))
        return member

    async def cpu() -> float:
        return time.process_time()

    async def state() -> dict[str, int]:
        if not print_ready.called:
            return {"leader": False, "term": 0, "writes": 0}
        ((member, loop),) = created
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(read_state(member), loop))

    # The gateway also has the state, but with a secret it needs a certificate.
    patch("raftify.coordination.start.serve", create_and_keep).start()
    # The commands use the standard output.
    print_ready = patch("raftify.cli.commands.serve.print_result").start()
    commands = serve_commands({"cpu": cpu, "state": state})
    threading.Thread(target=asyncio.run, args=(commands,), daemon=True).start()
    sys.argv[1:] = [
        "serve", "--address", address, "--cluster", ",".join(setup.addresses[:size]),
        "--data-dir", setup.directory, "--gateway", gateway,
    ]  # fmt: skip
    return main()


async def run_client(setup: Setup) -> None:
    async with raftify.connect(setup.addresses[setup.index]) as cluster, AsyncExitStack() as stack:
        values, watched = cluster.map("values", bytes), cluster.map("watched", bytes)
        keys = itertools.cycle(f"k{number:07}" for number in range(_KEYS))

        async def lock_and_unlock(name: str) -> None:
            async with cluster.lock(name):
                pass

        async def lock(in_flight: int, seconds: float) -> Round:
            return await run_round(lock_and_unlock, "lock", in_flight, seconds)

        async def write_watched(in_flight: int, seconds: float) -> Round:
            events = await watched.watch(after=await watched.set("key", PAYLOAD))
            async with asyncio.TaskGroup() as puts:

                async def deliver(value: bytes) -> None:
                    puts.create_task(watched.set("key", value))
                    await anext(events)

                result = await run_round(deliver, PAYLOAD, in_flight, seconds)
            result["acknowledged"] += 1
            return result

        async def add_watches(count: int, _kind: str) -> None:
            for _ in range(count // _WATCHES_PER_CLIENT):
                other = await stack.enter_async_context(
                    raftify.connect(setup.addresses[setup.index])
                )
                for number in range(_WATCHES_PER_CLIENT):
                    watch = await other.map("values", bytes).watch(prefix=f"k{number:07}/", after=0)
                    stack.callback(asyncio.ensure_future(anext(watch)).cancel)
                # The member registers the watches of a stream in their order.
                await other.map("watched", bytes).set("key", PAYLOAD)
                await anext(await other.map("watched", bytes).watch(after=0))

        await serve(lambda value: values.set(next(keys), value), lock, write_watched, add_watches)


if __name__ == "__main__":
    if (role := read_setup()).directory:
        sys.exit(run_server(role))
    run_process(run_client)
