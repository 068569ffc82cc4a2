"""Send a fixed number of commands in batches, and measure the throughput."""

from __future__ import annotations

import asyncio
import itertools
import statistics
from collections.abc import Awaitable, Callable, Sequence
from time import perf_counter
from typing import NamedTuple

from examples.matchengine.engine.results import Reason, Rejected, decode_result
from tests.examples.matchengine.flow import order_flow
from raftify.errors import RaftifyError

ProposeMany = Callable[[Sequence[bytes]], Awaitable[Sequence[bytes | RaftifyError]]]

#: A cancellation may arrive after the order was filled, or overtake the order in another batch.
_EXPECTED_REASONS = {Reason.NOT_OPEN, Reason.UNKNOWN_ORDER}


class Load(NamedTuple):
    """`commands` in total, `batch` commands per call, `in_flight` concurrent calls."""

    seed: int
    commands: int
    batch: int
    in_flight: int


class LoadResult(NamedTuple):
    per_second: float
    #: Median duration of a call in milliseconds.
    call_ms: float


class LoadFailed(Exception):
    """A command failed or had an unexpected result."""


async def run_load(propose_many: ProposeMany, load: Load) -> LoadResult:
    """Send the commands and check the results. The time does not include creating the commands.

    Raises:
        LoadFailed: a command failed or had an unexpected result.
    """
    # On a thread: if the leader runs this function, its event loop must keep sending heartbeats.
    commands = await asyncio.to_thread(_create_commands, load)
    batches = (commands[at : at + load.batch] for at in range(0, len(commands), load.batch))
    results: list[bytes | RaftifyError] = []
    durations: list[float] = []

    async def send_batches() -> None:
        for batch in batches:
            started = perf_counter()
            results.extend(await propose_many(batch))
            durations.append(perf_counter() - started)

    started = perf_counter()
    async with asyncio.TaskGroup() as group:
        for _ in range(load.in_flight):
            group.create_task(send_batches())
    seconds = perf_counter() - started
    await asyncio.to_thread(_check_results, results, load)
    return LoadResult(load.commands / seconds, statistics.median(durations) * 1000)


def _create_commands(load: Load) -> list[bytes]:
    flow = itertools.islice(order_flow(load.seed, f"s{load.seed}"), load.commands)
    return [command.encode() for command in flow]


def _check_results(results: Sequence[bytes | RaftifyError], load: Load) -> None:
    if len(results) != load.commands:
        raise LoadFailed(f"sent {load.commands} commands, but received {len(results)} results")
    for data in results:
        if isinstance(data, RaftifyError):
            raise LoadFailed(f"a command failed: {type(data).__name__}: {data}")
        result = decode_result(data)
        if isinstance(result, Rejected) and result.reason not in _EXPECTED_REASONS:
            raise LoadFailed(f"a command was rejected: {result}")
