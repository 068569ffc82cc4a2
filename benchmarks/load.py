"""Generate load with a fixed number of concurrent requests, and measure rate and latency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import perf_counter
from typing import TypedDict, TypeVar

T = TypeVar("T")

PAYLOAD = bytes(range(100))
#: The keys of the writes to a key-value store.
KEYS = [f"k{number:07}" for number in range(200)]
IN_FLIGHT = (1, 64, 1024)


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
    request: Callable[[T], Awaitable[object]], data: T, in_flight: int, seconds: float
) -> Round:
    """Call `request(data)` repeatedly in `in_flight` tasks, at least once in each.

    The rate and the latencies include only the calls that returned within `seconds`, because some
    systems finish the last calls slowly when no new ones arrive. If there are none, they include
    all calls. `acknowledged` always counts all calls. A failed call raises its exception.

    The time for the rate ends with the last of these calls. Otherwise the rate of a short round
    would be too low for a system that completes its calls in batches. A gap at the end still
    counts, because at most the median latency is subtracted.
    """
    latencies: list[float] = []
    late: list[tuple[float, float]] = []
    start = perf_counter()
    end = start + seconds

    async def repeat() -> None:
        started = perf_counter()
        while True:
            await request(data)
            returned = perf_counter()
            if returned >= end:
                late.append((started - start, returned - start))
                return
            latencies.append(returned - started)
            started = returned

    async with asyncio.TaskGroup() as group:
        for _ in range(in_flight):
            group.create_task(repeat())
    return _summarize(latencies, late, seconds)


def run_blocking_round(request: Callable[[], object], seconds: float) -> Round:
    """Like `run_round`, for one caller whose `request` blocks."""
    latencies: list[float] = []
    start = started = perf_counter()
    while True:
        request()
        returned = perf_counter()
        if returned >= start + seconds:
            return _summarize(latencies, [(started - start, returned - start)], seconds)
        latencies.append(returned - started)
        started = returned


def _summarize(in_time: list[float], late: list[tuple[float, float]], seconds: float) -> Round:
    """Return the result. `late` has the begin and the end of each caller's last call."""
    latencies = sorted(in_time or [end - begin for begin, end in late])
    if in_time:
        seconds = max(seconds - percentile(latencies, 0.50), *(begin for begin, _ in late))
    else:
        seconds = max(end for _, end in late)
    return Round(
        per_second=len(latencies) / seconds,
        p50_ms=1000 * percentile(latencies, 0.50),
        p99_ms=1000 * percentile(latencies, 0.99),
        acknowledged=len(in_time) + len(late),
    )
