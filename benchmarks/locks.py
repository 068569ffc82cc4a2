"""Measure lock and unlock in the cluster of a `State` class, beside the coordination service."""

from __future__ import annotations

import statistics
import sys
from contextlib import AsyncExitStack

from benchmarks.coordination import SERVERS, Service
from benchmarks.driver import P50, Cluster, Program
from benchmarks.run import Run, create_parser

_NODE = (sys.executable, "-m", "benchmarks.locks_node")
#: The cluster of each row. The first one is the reference.
_ROWS: dict[str, tuple[type[Cluster], Program]] = {
    "coordination service": (Service, SERVERS["raftify"]),
    "class, thread": (Cluster, Program(_NODE)),
    "class, subprocess": (Cluster, Program(_NODE, {"subprocess": 1})),
}
#: The title of each part, and the number of the tasks that want the lock.
PARTS = {"free": ("Lock and unlock", 1), "contended": ("Lock and unlock by 8 tasks", 8)}


async def measure_part(run: Run, part: str, clusters: dict[str, Cluster]) -> None:
    title, tasks = PARTS[part]
    table = run.results.table(title, "Three members, and one lock. One Python client uses it.")
    names = [*clusters]
    for _ in range(run.rounds):
        for name in names:
            cluster = clusters[name]
            client = await cluster.client()
            table.record(name, await cluster.measure(client, "lock", tasks, run.seconds))
        names.append(names.pop(0))
    reference, *others = clusters
    for name in others:
        pairs = zip(table.rows[name][P50], table.rows[reference][P50], strict=True)
        ratio = statistics.median(own / other for own, other in pairs)
        table.remarks[name] = f"{ratio:.2f} times the p50 of the {reference}"


async def measure(run: Run) -> None:
    with run.part("locks"):
        async with AsyncExitStack() as stack:
            clusters = {
                name: await stack.enter_async_context(kind.open(program, run.directory))
                for name, (kind, program) in _ROWS.items()
            }
            for part in run.arguments.only:
                await measure_part(run, part, clusters)


def main() -> int:
    parser = create_parser("locks", __doc__, PARTS, seconds=1.0, storage=False)
    parser.set_defaults(rounds=6)
    return Run(parser).main(measure)


if __name__ == "__main__":
    sys.exit(main())
