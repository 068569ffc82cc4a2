"""Compare a `State` class with hand-written state machines, and measure its snapshots."""

from __future__ import annotations

import statistics
import sys
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from time import perf_counter

from benchmarks.driver import RATE, Cluster, InvalidRun, Program
from benchmarks.run import Run, create_parser

_SNAPSHOT_ENTRIES = 1000
_MAX_SECONDS = 300


def open_cluster(run: Run, **options: object) -> AbstractAsyncContextManager[Cluster]:
    return Cluster.open(
        Program((sys.executable, "-m", "benchmarks.model_node"), options), run.directory
    )


async def commands(run: Run) -> None:
    async with AsyncExitStack() as stack:
        clusters = {
            kind: await stack.enter_async_context(open_cluster(run, machine=kind))
            for kind in ("State", "JSON", "no codec")
        }
        for count in (1, 1024):
            table = run.results.table(
                f"A local transfer, {count:,} in flight", "The entries are shorter than 100 bytes."
            )
            kinds = [*clusters]
            for kind in (kinds[(i + j) % 3] for i in range(run.rounds) for j in range(3)):
                cluster = clusters[kind]
                table.record(
                    kind, await cluster.measure(cluster.leader, "write", count, run.seconds)
                )
            for kind in ("JSON", "no codec"):
                pairs = zip(table.rows[kind][RATE], table.rows["State"][RATE], strict=True)
                ratio = statistics.median(other / own for other, own in pairs)
                run.results.add_target(
                    f"time of State / {kind}, {count:,} in flight", ratio, 1.5, at_most=True
                )


async def snapshots(run: Run) -> None:
    config = {"snapshot_entries": _SNAPSHOT_ENTRIES, "state_check_interval": 5}
    steps, step = (1, 10) if run.arguments.quick else (200, 10_000)
    async with open_cluster(run, machine="State", config=config) as cluster:
        client = await cluster.client()
        for _ in range(steps):
            await client.call("add_customers", step)
        start, slowest, waiting = perf_counter(), 0.0, [*cluster.nodes.values()]
        while waiting:
            if perf_counter() - start > _MAX_SECONDS:
                raise InvalidRun(f"{len(waiting)} nodes took no snapshot")
            slowest = max(slowest, await client.call("slowest_of", 500))
            cluster.acknowledged += 500
            waiting = [
                n for n in waiting if (await n.call("state"))["snapshot"] < _SNAPSHOT_ENTRIES
            ]
        table = run.results.table("Calls of a client until each member has taken a snapshot")
        table.record(
            f"{steps * step:,} dataclasses",
            {"seconds": perf_counter() - start, "slowest call, s": slowest},
        )
        cluster.allows_elections = True  # a leader transfers its leadership for its snapshot


PARTS = {"commands": commands, "snapshots": snapshots}


async def measure(run: Run) -> None:
    for name in run.arguments.only:
        with run.part(name):
            await PARTS[name](run)


if __name__ == "__main__":
    parser = create_parser("model", __doc__, PARTS, seconds=0.5, storage=False)
    parser.set_defaults(rounds=11)
    sys.exit(Run(parser).main(measure))
