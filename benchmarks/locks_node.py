"""A member or the client of `Locks`, for `benchmarks.locks` and `benchmarks.peers`."""

from __future__ import annotations

from benchmarks.load import Round, run_round
from benchmarks.process import Setup, cpu, create_node, run_process, state_of
from examples.support.children import serve_commands
from raftify import Client, Locks


async def run_member(setup: Setup) -> None:
    async with create_node(Locks, setup) as node:

        async def state() -> dict[str, object]:
            return state_of(node.raft, writes=0)

        await serve_commands({"cpu": cpu, "state": state})


async def run_client(setup: Setup) -> None:
    async with Client(Locks, cluster=setup.addresses[setup.index]) as client:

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
