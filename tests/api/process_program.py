"""Uses a node and clients across processes, threads and event loops; for `test_processes.py`.

`python -m tests.api.process_program FUNCTION ARGUMENT` prints the results.
"""

from __future__ import annotations

import asyncio
import inspect
import multiprocessing
import os
import random
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from raftify import RaftServiceClient, create_client
from raftify.errors import RaftifyError
from tests.support.fake_cluster import FakeCluster
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster

#: Functions by name.
Calls = Mapping[str, Callable[[], object]]


def say(name: str, result: object) -> None:
    print(f"{name}: {result}", flush=True)  # noqa: T201 - a program


async def report(calls: Calls) -> None:
    """Print the result or the error of each call."""
    for name, call in calls.items():
        try:
            async with asyncio.timeout(5):
                result = call()
                say(name, await result if inspect.isawaitable(result) else result)
        except (RaftifyError, TimeoutError) as error:
            say(name, f"{type(error).__name__}: {error}")


def fork(work: Callable[[], object]) -> None:
    """Run `work` in a forked process, as gunicorn and celery do."""
    process = multiprocessing.get_context("fork").Process(target=work)
    process.start()
    process.join(60)
    say("exit code", process.exitcode)
    process.kill()


async def propose(client: RaftServiceClient) -> bytes:
    return await client.propose(b"e")


def many_runs(address: str) -> None:
    client = create_client(address)
    say("results", len([asyncio.run(propose(client)) for _ in range(20)]))
    asyncio.run(client.close())


def forked_clients(address: str) -> None:
    """A server that forks its workers creates the clients before, and may use one of them."""
    unused, used = create_client(address), create_client(address)
    fork(lambda: asyncio.run(report({"unused": lambda: propose(unused)})))
    asyncio.run(propose(used))
    fork(
        lambda: asyncio.run(
            report({"used": lambda: propose(used), "get_peers": used.get_cluster_view})
        )
    )


def seeded_workers(address: str) -> None:
    """Each process seeds `random`, and makes the first call of a client from before the fork."""
    random.seed(1)
    client = create_client(address)

    def work(name: str) -> None:
        random.seed(1)
        say(name, asyncio.run(propose(client)))

    fork(partial(work, "first"))
    fork(partial(work, "second"))
    work("parent")
    asyncio.run(client.close())


def ids_around_a_fork(_: str) -> None:
    """gRPC does not survive a fork, but a custom network can. Fake nodes stand for that."""
    cluster = FakeCluster()
    client = cluster.client()
    loop = asyncio.new_event_loop()

    def work(name: str) -> None:
        loop.run_until_complete(propose(client))
        tag = cluster.nodes[1].tags[-1]
        assert tag is not None
        say(name, tag[0].hex())

    work("before")
    fork(partial(work, "child"))
    work("parent")
    loop.run_until_complete(client.close())
    loop.close()


def client_of_another_thread(address: str) -> None:
    client = create_client(address)

    async def main() -> None:
        await propose(client)
        calls: Calls = {"thread": lambda: propose(client), "get_peers": client.get_cluster_view}
        await asyncio.to_thread(lambda: asyncio.run(report(calls)))
        await client.close()

    asyncio.run(main())


def node(directory: str) -> None:
    asyncio.run(_use_node(Path(directory)))


async def _use_node(directory: Path) -> None:
    async with LocalCluster(directory) as cluster:
        member = await cluster.bootstrap()
        raft = member.raft
        storage = inside(raft).storage
        calls: Calls = {
            "propose": lambda: raft.propose(b"e"),
            "read_index": raft.read_index,
            "is_leader": raft.is_leader,
            "metrics": raft.metrics,
            "watch": lambda: anext(raft.watch()),
            "quit": raft.quit,
            "storage": storage.last_index,
            "close": storage.close,
            "new client": lambda: create_client("127.0.0.1:1").get_cluster_view(),
        }
        fork(lambda: asyncio.run(report(calls)))
        say("parent", await raft.propose(b"e"))

        # With `user`, Python forks before it executes the program. Closing the descriptors there
        # would end one child in a thousand (grpc/grpc#43055).
        run = partial(subprocess.run, ["true"], user=os.getuid(), close_fds=False)
        codes: Counter[int] = Counter()
        async with create_client(member.address) as client:  # children crashed only with a stream
            for _ in range(100):
                await propose(client)
                done = await asyncio.to_thread(run)
                codes[done.returncode] += 1
        say("subprocess", dict(codes))


if __name__ == "__main__":
    assert threading.active_count() == 1
    globals()[sys.argv[1]](sys.argv[2])
