"""Measure the lateness of timers, waiting ones, a backlog, effects and workers. Needs Linux."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from time import time

from benchmarks.driver import P50, P99, Cluster, InvalidRun, Program
from benchmarks.jobs_node import STEP
from benchmarks.records import anonymous_mib
from benchmarks.run import Run, create_parser

_TIMEOUT = 1800.0
_TIMERS_PER_SECOND = 200
_EFFECTS_PER_SECOND = 100
_DUE_EFFECTS = 10_000
_YEAR = 365 * 24 * 3600.0
SLOWEST, MEMORY, ENTRIES = "slowest ms", "MiB", "new log entries"


async def plan(
    cluster: Cluster, count: int, first: float, gap: float = 0.0, kind: str = ""
) -> float:
    """Schedule timers with `gap` seconds between them. Return the seconds that this took."""
    start = time()
    await cluster.leader.call("plan", count, first, gap, kind, timeout=_TIMEOUT)
    return time() - start


async def plan_soon(
    run: Run, cluster: Cluster, count: int, gap: float, margin: float, kind: str = ""
) -> float:
    """Like `plan`, for timers that begin `margin` seconds after its end. Return their time."""
    trial = await plan(cluster, min(count, STEP), time() + _YEAR, kind=kind)
    first = time() + 2 * trial * max(1, count / STEP) + margin + 1
    await plan(cluster, count, first, gap, kind)
    # The values of a quick run are not used, and it can run on a busy machine.
    if time() > first and not run.arguments.quick:
        raise InvalidRun("the first timer was due before the last one was scheduled")
    cluster.acknowledged += count
    return first


async def lateness(run: Run, cluster: Cluster) -> None:
    count = round(_TIMERS_PER_SECOND * run.seconds) + 1
    await plan_soon(run, cluster, count, 1 / _TIMERS_PER_SECOND, 0)
    values = await cluster.leader.call("lateness", count, timeout=_TIMEOUT)
    table = run.results.table("Lateness of timers", "From a timer's time until its command begins.")
    table.record(f"{_TIMERS_PER_SECOND} timers per second", values)
    run.results.add_target(f"lateness, {P99}", values[P99], 50, at_most=True)


async def waiting(run: Run, cluster: Cluster) -> None:
    def memory() -> float:
        return max(map(anonymous_mib, cluster.nodes.values()))

    async def last_index() -> int:
        return int((await cluster.leader.call("state"))["last"])

    note = f"The anonymous memory of the largest member, after {run.seconds:g} s without calls."
    table, planned = run.results.table("Waiting timers", note), 0
    total = 100 if run.arguments.quick else run.arguments.waiting
    cluster.allows_elections = True  # the snapshots of three members share one disk
    for count in total // 10, total // 2, total:
        seconds = await plan(cluster, count - planned, time() + _YEAR, 1)
        await asyncio.sleep(run.seconds)  # a snapshot can follow
        index, before = await last_index(), memory()
        await asyncio.sleep(run.seconds)
        values = {"scheduled per second": (count - planned) / seconds, MEMORY: memory()}
        values[ENTRIES], planned = await last_index() - index, count
        table.record(f"{count:,} timers", values)
    run.results.add_target(f"waiting, {ENTRIES}", values[ENTRIES], 0, at_most=True)
    growth = max(0, round(values[MEMORY] - before))
    run.results.add_target(f"waiting, growth in {MEMORY}", growth, 0, at_most=True)


async def backlog(run: Run, cluster: Cluster) -> None:
    async def call_until(end: float, rings: int) -> dict[str, float]:
        calls, values = await cluster.leader.call("call_until", end, rings, timeout=_TIMEOUT)
        cluster.acknowledged += calls
        return dict(values)

    count = 100 if run.arguments.quick else run.arguments.due
    table = run.results.table("Calls beside a backlog", "The leader makes one call at a time.")
    first = await plan_soon(run, cluster, count, 0, run.seconds)
    await asyncio.sleep(first - run.seconds - time())
    table.record("no timer is due", before := await call_until(first, 0))
    during = await call_until(first, count)
    during["timers per second"] = count / (time() - first)
    table.record(f"{count:,} timers are due", during)
    delay = during[SLOWEST] - before[P50]
    run.results.add_target("backlog, longest added delay in ms", delay, 100, at_most=True)


async def measure_effects(run: Run, cluster: Cluster, kind: str, row: str) -> None:
    """Measure effects that do nothing. `kind` selects the function; see `Timers.plan`."""

    async def run_effects(count: int, gap: float) -> list[dict[str, float]]:
        first = cluster.acknowledged
        await plan_soon(run, cluster, count, gap, 0, kind)
        return list(await cluster.leader.call("effects", first, count, timeout=_TIMEOUT))

    note = (
        f"The latencies are for {_EFFECTS_PER_SECOND} effects per second, from the time of a job "
        "until its effect begins, and until its `then` begins. The rate is for a backlog."
    )
    steady = round(_EFFECTS_PER_SECOND * run.seconds) + 1
    due = 50 if run.arguments.quick else _DUE_EFFECTS
    begin, end = await run_effects(steady, 1 / _EFFECTS_PER_SECOND)
    _, of_backlog = await run_effects(due, 0)
    values = {"effects per second": 1000 * due / of_backlog[SLOWEST]}
    for name in P50, P99:
        values |= {f"begin, {name}": begin[name], f"then, {name}": end[name]}
    run.results.table("Effects", note).record(row, values)


async def effects(place: str, run: Run, cluster: Cluster) -> None:
    """Measure the effects of the leader. `place` says where they run, for the rows."""
    for kind in "def", "async def":
        await measure_effects(run, cluster, kind, f"{kind}, {place}")


async def workers(run: Run, cluster: Cluster) -> None:
    """Measure an effect with `workers=True`, first in one process, and then in four."""
    started = 0
    for count, row in (1, "def, in 1 worker"), (4, "def, in 4 workers"):
        for number in range(started, count):
            worker = await cluster.spawn(f"worker-{number + 1}", cluster.leader_index, "")
            await worker.call("connect")
        started = count
        await measure_effects(run, cluster, "worker", row)


PARTS: dict[str, Callable[[Run, Cluster], Awaitable[None]]] = {
    "lateness": lateness,
    "backlog": backlog,
    "waiting": waiting,
    "effects": partial(effects, "in the member"),
    "children": partial(effects, "in a child"),
    "workers": workers,
}


async def measure(run: Run) -> None:
    for name in run.arguments.only * run.rounds:
        options = {"served": 1} if name == "children" else {}
        program = Program((sys.executable, "-m", "benchmarks.jobs_node"), options)
        with run.part(name):
            async with Cluster.open(program, run.directory) as cluster:
                await PARTS[name](run, cluster)


if __name__ == "__main__":
    parser = create_parser("jobs", __doc__, PARTS, seconds=10, storage=False)
    parser.add_argument("--waiting", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument("--due", type=int, default=100_000, help="default: %(default)s")
    parser.set_defaults(rounds=1)
    sys.exit(Run(parser).main(measure))
