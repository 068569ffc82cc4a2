"""The table of the bugs, with the calls that cause each one for some seconds."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from addons.objects.tests.robustness.bugs.cluster import Cluster
from addons.objects.tests.robustness.bugs.state import EFFECT_TIMEOUT, TIMERS, Shop
from raftify import QueryFailed
from raftify.concurrency.tasks import settle

#: The number of concurrent calls of a query with a bug.
_READERS = 4
#: Their timeout in seconds. Before its time limit, each can wait for the imports of the others.
_READER_TIMEOUT = 30
#: Seconds between `jobs pause` and `jobs resume`. The latter also ends the leader's backoff, so the
#: timers that hang are the oldest due ones again. The healthy jobs must catch up before that.
_OPERATOR_PAUSE = 3
#: Seconds within which a job must run after a job of its effect has begun to hang.
_LATER_JOB_SECONDS = EFFECT_TIMEOUT + 15


@dataclass(frozen=True)
class Bug:
    """One bug of `Shop`.

    Attributes:
        function: the name that `status` must show.
        cause: causes the bug until the given Unix time. An exception is a violation.
        has_jobs: the bug ends only when the jobs of `function` are dropped.
    """

    function: str
    cause: Callable[[Cluster, float], Awaitable[None]]
    has_jobs: bool = True


async def _keep_reading(query: Callable[[Shop, int], object], cluster: Cluster, end: float) -> None:
    async def read(number: int) -> None:
        while time.time() < end:
            with suppress(QueryFailed):
                await cluster.reader.with_options(timeout=_READER_TIMEOUT).read(query, number)

    # After an error, the other readers must end, too. They would disturb the next bug.
    readers = [asyncio.create_task(read(number)) for number in range(_READERS)]
    try:
        await asyncio.gather(*readers)
    finally:
        await settle(*readers)


async def _keep_scheduling(command: Callable[[Shop], None], cluster: Cluster, end: float) -> None:
    while time.time() < end:
        await cluster.writer.call(command)
        await asyncio.sleep(1)


async def _start_endless_timers(cluster: Cluster, end: float) -> None:
    """Start the timers, and use the operator's commands meanwhile."""
    await cluster.writer.call(Shop.reserve)
    await cluster.jobs("drop", f"reservation-{TIMERS - 1}")
    await asyncio.sleep((end - time.time()) / 2)
    await cluster.jobs("pause", "--function=expire")
    await asyncio.sleep(_OPERATOR_PAUSE)
    await cluster.jobs("resume", "--function=expire")
    await asyncio.sleep(end - time.time())


async def _hang_the_only_place(cluster: Cluster, end: float) -> None:
    """Schedule a job that hangs, and wait for a later job of the same effect, again and again."""
    while (start := time.time()) < end:
        await cluster.writer.call(Shop.start_label, hangs=True)
        await cluster.writer.call(Shop.start_label, hangs=False)
        while not await cluster.writer.read(Shop.runs_since, "labels", start):
            assert time.time() < start + _LATER_JOB_SECONDS, "a later job has not run"
            await asyncio.sleep(0.2)
        # The repetitions of the earlier jobs would add up, and each may keep the place for a while.
        await cluster.jobs("drop", "--function=print_label")


BUGS = {
    "query-holds-gil": Bug("search", partial(_keep_reading, Shop.search), has_jobs=False),
    "query-is-killed": Bug("export", partial(_keep_reading, Shop.export), has_jobs=False),
    "effect-blocks": Bug("load_rates", partial(_keep_scheduling, Shop.start_fetch)),
    "effect-is-killed": Bug("make_thumbnail", partial(_keep_scheduling, Shop.start_thumbnail)),
    "endless-timers": Bug("expire", _start_endless_timers),
    "effect-hangs": Bug("print_label", _hang_the_only_place),
}
