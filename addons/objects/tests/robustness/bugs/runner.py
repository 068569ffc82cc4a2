"""Gives a cluster one bug after the other, and measures what its healthy users notice."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from addons.objects.tests.robustness.bugs.causes import BUGS, Bug
from addons.objects.tests.robustness.bugs.cluster import Cluster, open_cluster
from addons.objects.tests.robustness.bugs.state import PERIOD, Shop
from raftify.errors import RaftifyError

#: Seconds between two healthy calls, and between two samples of the memory.
_PAUSE_SECONDS = 0.05
_SAMPLE_SECONDS = 0.25
#: The longest delay of the healthy timer, in seconds. It can wait for one command that hangs for
#: 5 s, but not for two. The healthy effect can wait twice: with that timer, and with its `then`.
_MAX_DELAY = 10
#: Seconds in which the additional children must end. An idle child of an effect stays for 60 s.
_CLEANUP_SECONDS = 90


@dataclass
class Jobs:
    """The runs of the healthy timer or effect, and their longest delay in seconds."""

    runs: int = 0
    delay: float = 0.0

    def is_late(self, max_delay: float) -> bool:
        return not self.runs or self.delay > max_delay


@dataclass
class Result:
    """The observations during one bug.

    Attributes:
        calls, longest_call: the number of healthy writes and reads, and the longest in seconds.
        failed_calls: the errors of these calls.
        error: why the calls that cause or end the bug have failed.
        leftovers: the number of processes that the members have more than before the bug.
        peak_memory: of the leader with its children, in bytes.
    """

    bug: str
    elections: int = 0
    calls: int = 0
    longest_call: float = 0.0
    failed_calls: list[str] = field(default_factory=list)
    timer: Jobs = field(default_factory=Jobs)
    effect: Jobs = field(default_factory=Jobs)
    is_named: bool = False
    error: str = ""
    leftovers: int = 0
    peak_memory: int = 0

    def violations(self) -> list[str]:
        checks = {
            "there was an election": self.elections,
            f"healthy calls have failed: {self.failed_calls[:3]}": self.failed_calls,
            "the healthy timer was late": self.timer.is_late(_MAX_DELAY),
            "the healthy effect was late": self.effect.is_late(2 * _MAX_DELAY),
            "`status` has not named the function": not self.is_named,
            "processes are left": self.leftovers,
            self.error: self.error,
        }
        return [text for text, is_violated in checks.items() if is_violated]


async def run(directory: Path, names: Iterable[str], seconds: float) -> AsyncIterator[Result]:
    """Cause each bug for `seconds` in one cluster. Each bug has ended before the next begins."""
    async with open_cluster(directory) as cluster:
        # The children for the healthy functions must exist before the first count.
        while not await cluster.healthy.read(Shop.runs_since, "mails", 0):  # noqa: ASYNC110
            await asyncio.sleep(_SAMPLE_SECONDS)
        for name in names:
            yield await _observe(cluster, name, seconds)


async def _observe(cluster: Cluster, name: str, seconds: float) -> Result:
    result = Result(name)
    before = await cluster.status("--timeout=10")
    (leader,) = (m["address"] for m in before["members"] if m["node_id"] == before["leader_id"])
    children = len(cluster.children())
    start = time.time()
    async with asyncio.TaskGroup() as tasks:
        cause = tasks.create_task(_cause(cluster, BUGS[name], start + seconds, result))
        tasks.create_task(_keep_calling(lambda: cluster.healthy.call(Shop.add), cause, result))
        tasks.create_task(_keep_calling(lambda: cluster.healthy.read(Shop.total), cause, result))
        tasks.create_task(_watch_status(cluster, cause, result))
        while not cause.done():
            cluster.children()  # it remembers them
            memory = await asyncio.to_thread(cluster.memory, leader)
            result.peak_memory = max(result.peak_memory, memory)
            await asyncio.sleep(_SAMPLE_SECONDS)
    end = time.time()
    result.timer = await _jobs(cluster, "ticks", start, end)
    result.effect = await _jobs(cluster, "mails", start, end)
    while len(cluster.children()) > children and time.time() < end + _CLEANUP_SECONDS:  # noqa: ASYNC110
        await asyncio.sleep(_SAMPLE_SECONDS)
    result.leftovers = max(0, len(cluster.children()) - children)
    result.elections = _term(await cluster.status("--timeout=10")) - _term(before)
    return result


async def _cause(cluster: Cluster, bug: Bug, end: float, result: Result) -> None:
    try:
        try:
            await bug.cause(cluster, end)
        finally:
            if bug.has_jobs:
                await cluster.jobs("drop", f"--function={bug.function}")
    except (RaftifyError, AssertionError) as error:
        result.error = repr(error)


async def _keep_calling(
    call: Callable[[], Awaitable[int]], cause: asyncio.Task[None], result: Result
) -> None:
    while not cause.done():
        start = time.monotonic()
        try:
            await call()
        except RaftifyError as error:
            result.failed_calls.append(repr(error))
        result.calls += 1
        result.longest_call = max(result.longest_call, time.monotonic() - start)
        await asyncio.sleep(_PAUSE_SECONDS)


async def _watch_status(cluster: Cluster, cause: asyncio.Task[None], result: Result) -> None:
    function = BUGS[result.bug].function
    while not cause.done():
        problems = (await cluster.status())["problems"]
        # The problem "functions" only repeats the name that was passed to `jobs pause`.
        texts = [problem["text"] for problem in problems if problem["name"] != "functions"]
        result.is_named |= any(function in text for text in texts)
        await asyncio.sleep(1)


async def _jobs(cluster: Cluster, kind: str, start: float, end: float) -> Jobs:
    """Measure the gaps between the runs. So a job that has stopped running is late, too."""
    runs = await cluster.healthy.read(Shop.runs_since, kind, start)
    gap = max(later - earlier for earlier, later in pairwise([start, *runs, end]))
    return Jobs(len(runs), max(0.0, gap - PERIOD.total_seconds()))


def _term(status: Any) -> int:
    return max(int(member["term"] or 0) for member in status["members"])
