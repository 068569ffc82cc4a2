"""A member or the client of a class with locks, for `benchmarks.locks`."""

from __future__ import annotations

import os
from time import process_time

from benchmarks.load import Round, run_round
from benchmarks.objects_node import cpu_of_descendants
from benchmarks.process import Setup, raft_config, run_process
from examples.support.children import serve_commands
from raftify import Client, Config, Locks, Node


class Printers(Locks):
    """It has only locks."""


async def cpu() -> float:
    return process_time() + cpu_of_descendants(os.getpid())


async def run_member(setup: Setup) -> None:
    async with Node(
        Printers,
        address=setup.addresses[setup.index],
        cluster=setup.addresses,
        data_dir=setup.directory,
        config=Config(raft_config=raft_config()),
        subprocess="subprocess" in setup.options,
    ) as node:

        async def state() -> dict[str, int]:
            return {"leader": node.raft.is_leader(), "term": node.raft.metrics().term, "writes": 0}

        await serve_commands({"cpu": cpu, "state": state})


async def run_client(setup: Setup) -> None:
    async with Client(Printers, cluster=setup.addresses[setup.index]) as client:

        async def lock_and_unlock(name: str) -> None:
            async with client.lock(name):
                pass

        async def lock(in_flight: int, seconds: float) -> Round:
            return await run_round(lock_and_unlock, "lock", in_flight, seconds)

        await serve_commands({"cpu": cpu, "lock": lock})


async def run(setup: Setup) -> None:
    await (run_member if setup.directory else run_client)(setup)


if __name__ == "__main__":
    run_process(run)
