"""A node or a worker for `benchmarks.jobs`. The leader gets all commands."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from time import time

from benchmarks.load import percentile
from benchmarks.process import Setup, create_node, run_process, serve, state_of
from raftify import Client, State, Table, command, context, effect, query
from raftify.concurrency.tasks import settle

#: The timers that one command schedules.
STEP = 2000

#: For each run of a timer in this process, the seconds after its time.
_lateness: list[float] = []


@effect
def plain_effect(due: float) -> float:
    return time() - due


@effect
async def async_effect(due: float) -> float:
    return time() - due


@effect(workers=True)
def worker_effect(due: float) -> float:
    return time() - due


class Timers(State):
    rings: int = 0
    calls: int = 0
    #: For each effect, the seconds from its time until it began, and until its `then` began.
    effects: Table[int, tuple[float, float]]

    @command(time_limit=60)
    def plan(self, count: int, first: float, gap: float, kind: str) -> None:
        """Schedule timers, or with the `kind` "def", "async def" or "worker" effects."""
        for number in range(count):
            due = first + number * gap
            when = datetime.fromtimestamp(due, UTC)
            if kind == "def":
                context().schedule(when, plain_effect, due).then(Timers.end_effect, due)
            elif kind == "async def":
                context().schedule(when, async_effect, due).then(Timers.end_effect, due)
            elif kind == "worker":
                context().schedule(when, worker_effect, due).then(Timers.end_effect, due)
            else:
                context().schedule(when, Timers.ring, due)

    @command
    def end_effect(self, lateness: float, due: float) -> None:
        self.effects[self.rings] = lateness, time() - due
        self.rings += 1

    @query
    def count_rings(self) -> int:
        return self.rings

    @query(time_limit=60)
    def times_of_effects(self, first: int) -> list[tuple[float, float]]:
        return [times for _, times in self.effects.scan(first)]

    @command
    def ring(self, due: float) -> None:
        _lateness.append(time() - due)
        self.rings += 1

    @command
    def call(self) -> int:
        self.calls += 1
        return self.rings


def _summary(seconds: list[float]) -> dict[str, float]:
    fractions, ordered = {"p50 ms": 0.5, "p99 ms": 0.99, "slowest ms": 1.0}, sorted(seconds)
    return {name: 1000 * percentile(ordered, fraction) for name, fraction in fractions.items()}


async def run_node(setup: Setup) -> None:
    async def state() -> dict[str, object]:
        writes = await node.with_options(stale=True).read(lambda all_: all_.rings + all_.calls)
        return state_of(node.raft, writes) | {"last": node.raft.metrics().last_index}

    async def plan(count: int, first: float, gap: float, kind: str) -> None:
        patient = node.with_options(timeout=120)
        for start in range(0, count, STEP):
            size = min(STEP, count - start)
            await patient.call(Timers.plan, size, first + start * gap, gap, kind)

    async def effects(first: int, count: int) -> list[dict[str, float]]:
        """Wait for `count` effects after the `first` ones. Summarize each of their two times."""
        while await node.read(Timers.count_rings) < first + count:  # noqa: ASYNC110 - a poll
            await asyncio.sleep(0.25)
        times = await node.read(Timers.times_of_effects, first)
        return [_summary([*column]) for column in zip(*times, strict=True)]

    async def lateness(count: int) -> dict[str, float]:
        """Wait for the runs of `count` timers. A read would compete with them."""
        while len(_lateness) < count:  # noqa: ASYNC110 - another thread changes it
            await asyncio.sleep(0.05)
        return _summary(_lateness)

    async def call_until(end: float, rings: int) -> tuple[int, dict[str, float]]:
        """Make one call at a time, until the time `end` and until `rings` timers have run."""
        seconds: list[float] = []
        while True:
            start = time()
            has_rung = await node.call(Timers.call) >= rings
            seconds.append(time() - start)
            if has_rung and time() >= end:
                return len(seconds), _summary(seconds)

    async with create_node(Timers, setup) as node:
        await serve(lambda _: node.call(Timers.call), state, plan, lateness, effects, call_until)


async def run_worker(setup: Setup) -> None:
    """Run the jobs of `worker_effect` until the benchmark ends this process."""

    async def connect() -> None:
        await client.read(Timers.count_rings)

    async with Client(Timers, cluster=setup.addresses) as client:
        working = asyncio.create_task(client.work(worker_effect))
        try:
            await serve(lambda _: client.call(Timers.call), connect)
        finally:
            await settle(working)


async def run_node_or_worker(setup: Setup) -> None:
    await (run_node(setup) if setup.directory else run_worker(setup))


if __name__ == "__main__":
    run_process(run_node_or_worker)
