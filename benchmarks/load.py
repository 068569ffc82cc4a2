"""Generate load with a fixed number of concurrent requests, and measure rate and latency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import perf_counter
from typing import TypedDict, TypeVar

T = TypeVar("T")

PAYLOAD = bytes(range(100))
IN_FLIGHT = (1, 64, 256, 1024)


class Round(TypedDict):
    """The rate, the latency and the number of the requests of one round."""

    per_second: float
    p50_ms: float
    p99_ms: float
    acknowledged: int


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the smallest value for which at least `fraction` of the values are not larger."""
    return ordered[max(0, -(-round(fraction * 1000) * len(ordered) // 1000) - 1)]


async def run_round(
    request: Callable[[T], Awaitable[object]],
    data: T,
    in_flight: int,
    seconds: float,
    *,
    clock: Callable[[], float] = perf_counter,
) -> Round:
    """Call `request(data)` repeatedly in `in_flight` tasks, at least once in each.

    The rate and the latencies include only the calls that returned within `seconds`, because some
    systems finish the last calls slowly when no new ones arrive. If there are none, they include
    all calls. `acknowledged` always counts all calls. A failed call raises its exception.
    """
    latencies: list[float] = []
    late: list[float] = []
    start = clock()
    end = start + seconds

    async def repeat() -> None:
        started = clock()
        while True:
            await request(data)
            returned = clock()
            if returned >= end:
                late.append(returned - started)
                return
            latencies.append(returned - started)
            started = returned

    async with asyncio.TaskGroup() as group:
        for _ in range(in_flight):
            group.create_task(repeat())
    acknowledged = len(latencies) + len(late)
    if not latencies:
        latencies, seconds = late, clock() - start
    latencies.sort()
    return Round(
        per_second=len(latencies) / seconds,
        p50_ms=1000 * percentile(latencies, 0.50),
        p99_ms=1000 * percentile(latencies, 0.99),
        acknowledged=acknowledged,
    )
