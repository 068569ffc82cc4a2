"""The programs of a user: a node of a `State` class, and the Python clients of raftify and etcd.

The first argument is a key of `PROGRAMS`. In addition to those of `benchmarks.process`, the
commands are `write_keys`, which stores the keys, and `read` and `lock`, which return a `Round`.
The clients of etcd call gRPC directly, because a client library can only be slower.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections.abc import Awaitable, Callable

import grpc

from benchmarks.load import PAYLOAD, Round, run_round, run_round_in_threads
from benchmarks.peers.etcd_calls import etcd_method
from benchmarks.process import Setup, create_node, run_process, serve, state_of
from examples.support.children import Handler
from raftify import Client, State, Table, blocking, command, query

KEYS = [f"k{number:07}" for number in range(200)]


class Store(State):
    values: Table[str, bytes]
    count: int = 0

    @command
    def increment(self) -> int:
        self.count += 1
        return self.count

    @command
    def put(self, key: str, value: bytes) -> None:
        self.values[key] = value
        self.count += 1

    @query
    def get(self, key: str) -> bytes:
        return self.values[key]


async def serve_client(
    write: Callable[[bytes], Awaitable[object]],
    put: Callable[[str], Awaitable[object]],
    get: Callable[[str], Awaitable[bytes]],
    *commands: Handler,
) -> None:
    keys = itertools.cycle(KEYS)

    async def write_keys() -> dict[str, int]:
        return {"acknowledged": len(await asyncio.gather(*map(put, KEYS)))}

    async def read_and_compare(expected: bytes) -> None:
        if (value := await get(next(keys))) != expected:
            raise ValueError(f"a read returned {value!r}")

    async def read(in_flight: int, seconds: float) -> Round:
        return await run_round(read_and_compare, PAYLOAD, in_flight, seconds)

    await serve(write, write_keys, read, *commands)


async def serve_threads(request: Callable[[], object]) -> None:
    async def write(threads: int, seconds: float) -> Round:
        return await asyncio.to_thread(run_round_in_threads, request, threads, seconds)

    await serve(lambda _: asyncio.to_thread(request), write)


async def run_node(setup: Setup) -> None:
    async def state() -> dict[str, object]:
        writes = await node.with_options(stale=True).read(lambda store: store.count)
        return state_of(node.raft, writes)

    async with create_node(Store, setup) as node:
        await serve(lambda _: node.call(Store.increment), state)


async def run_client(setup: Setup) -> None:
    async with Client(Store, cluster=setup.addresses) as client:
        await serve_client(
            lambda _: client.call(Store.increment),
            lambda key: client.call(Store.put, key, PAYLOAD),
            lambda key: client.read(Store.get, key),
        )


async def run_threads(setup: Setup) -> None:
    client = blocking.Client(Store, cluster=setup.addresses)
    await serve_threads(lambda: client.call(Store.increment))


async def run_etcd_client(setup: Setup) -> None:
    channel = grpc.aio.insecure_channel(setup.addresses[setup.index])
    put, find = (etcd_method(channel, "etcdserverpb.KV", name) for name in ("Put", "Range"))
    acquire, release = (etcd_method(channel, "v3lockpb.Lock", name) for name in ("Lock", "Unlock"))
    lease = await etcd_method(channel, "etcdserverpb.Lease", "LeaseGrant")(TTL=3600)
    keys = itertools.cycle(map(str.encode, KEYS))

    async def get(key: str) -> bytes:
        return bytes((await find(key=key.encode())).kvs[0].value)

    async def lock_and_unlock(name: bytes) -> None:
        await release(key=(await acquire(name=name, lease=lease.ID)).key)

    async def lock(in_flight: int, seconds: float) -> Round:
        return await run_round(lock_and_unlock, b"lock", in_flight, seconds)

    await serve_client(
        lambda value: put(key=next(keys), value=value),
        lambda key: put(key=key.encode(), value=PAYLOAD),
        get,
        lock,
    )


async def run_etcd_threads(setup: Setup) -> None:
    channel = grpc.insecure_channel(setup.addresses[setup.index])
    put = etcd_method(channel, "etcdserverpb.KV", "Put")
    keys = itertools.cycle([key.encode() for key in KEYS])
    await serve_threads(lambda: put(key=next(keys), value=PAYLOAD))


PROGRAMS = {
    "node": run_node,
    "client": run_client,
    "threads": run_threads,
    "etcd-client": run_etcd_client,
    "etcd-threads": run_etcd_threads,
}

if __name__ == "__main__":
    run_process(PROGRAMS[sys.argv[1]])
