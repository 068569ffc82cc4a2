"""The calls of a node, a client, the blocking API, a generated stub and the CLI.

Each function repeats one kind of call for some seconds, and returns the number of operations.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from time import perf_counter
from typing import Any, Final

import grpc

from benchmarks.breadth import plain
from benchmarks.breadth.rows import Case
from benchmarks.load import KEYS, run_round
from raftify import RejectEntry
from raftify import raft_service as pb
from raftify.wire.raft_service_pb2_grpc import RaftServiceStub

#: The entries in one call of `propose_many`, and the callers of `wait_for` beside the writes.
_MANY: Final = 64
_WAITERS: Final = 100
_TIMEOUT: Final = 60


def _call_of(target: Any, name: str, entry: Callable[[], Any]) -> Callable[[], Any]:
    """Return the call `name`. `target` is a node or a client, with or without asyncio."""

    async def rejected() -> None:
        with suppress(RejectEntry):
            await target.propose(entry())

    calls: dict[str, Callable[[], Any]] = {
        "propose": lambda: target.propose(entry()),
        "propose beside waiters": lambda: target.propose(entry()),
        "propose_many": lambda: target.propose_many([entry() for _ in range(_MANY)]),
        "rejected propose": rejected,
        "query": lambda: target.query(entry()),
        "stale query": lambda: target.query(entry(), stale=True),
        "read": lambda: target.read(_has_first_key),
        "stale read": lambda: target.read(_has_first_key, stale=True),
        "wait_for": lambda: target.wait_for(entry(), until=lambda _: True),
    }
    return calls[name]


def _has_first_key(store: plain.Store) -> bool:
    return store.has(KEYS[0])


async def _repeat(call: Callable[[], Awaitable[object]], in_flight: int, seconds: float) -> int:
    return (await run_round(lambda _: call(), None, in_flight, seconds))["acknowledged"]


def repeat_blocking(call: Callable[[], object], seconds: float) -> int:
    """Make `call` at least once, and until `seconds` have passed. Return the number of calls."""
    end = perf_counter() + seconds
    count = 0
    while not count or perf_counter() < end:
        call()
        count += 1
    return count


async def run_async(target: Any, case: Case, entry: Callable[[], Any], seconds: float) -> int:
    waiters = [
        asyncio.create_task(target.wait_for(plain.Get(f"missing {number}"), timeout=_TIMEOUT))
        for number in range(_WAITERS if case.call == "propose beside waiters" else 0)
    ]
    try:
        count = await _repeat(_call_of(target, case.call, entry), case.in_flight, seconds)
    finally:
        for waiter in waiters:
            if not waiter.cancel():
                waiter.result()  # raises its error, because the measurement is not valid
    return count * (_MANY if case.call == "propose_many" else 1)


async def run_threads(client: Any, case: Case, entry: Callable[[], Any], seconds: float) -> int:
    call = _call_of(client, case.call, entry)
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(case.in_flight) as threads:
        counts = [
            loop.run_in_executor(threads, repeat_blocking, call, seconds)
            for _ in range(case.in_flight)
        ]
        return sum(await asyncio.gather(*counts))


async def run_stub(
    channel: grpc.aio.Channel, case: Case, entry: Callable[[], Any], seconds: float
) -> int:
    def data() -> bytes:
        """Return the JSON as another language writes it: without the field that has a default."""
        value = entry()
        fields = asdict(value)
        fields.pop("ttl", None)
        return json.dumps({type(value).__name__: fields}).encode()

    stub = RaftServiceStub(channel)  # type: ignore[no-untyped-call]
    calls: dict[str, Callable[[], Any]] = {
        "propose": lambda: stub.Propose(pb.ProposeArgs(msg=data()), timeout=_TIMEOUT),
        "query": lambda: stub.Query(pb.QueryRequest(data=data()), timeout=_TIMEOUT),
    }
    return await _repeat(calls[case.call], case.in_flight, seconds)


async def run_command(address: str, case: Case) -> int:
    """Run a command of `raftify-cli` once, or for the call "imports" only load its libraries."""
    if case.call == "imports":
        arguments = ["-c", "import asyncio, google.protobuf.message, grpc, lmdb"]
    else:
        arguments = ["-m", "raftify.cli.main", *case.call.replace("ADDRESS", address).split()]
    command = [sys.executable, "-P", *arguments]
    await asyncio.to_thread(subprocess.check_call, command, stdout=subprocess.DEVNULL)
    return 1
