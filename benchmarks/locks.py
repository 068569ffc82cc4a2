"""Measure lock and unlock in the cluster of a `State` class."""

from __future__ import annotations

import sys
from contextlib import AsyncExitStack

from benchmarks.driver import Cluster, Program
from benchmarks.run import Run, create_parser

_NODE = (sys.executable, "-m", "benchmarks.locks_node")
#: The program of each row.
_ROWS = {
    "class, thread": Program(_NODE),
    "class, served": Program(_NODE, {"served": 1}),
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


async def measure(run: Run) -> None:
    with run.part("locks"):
        async with AsyncExitStack() as stack:
            clusters = {
                name: await stack.enter_async_context(Cluster.open(program, run.directory))
                for name, program in _ROWS.items()
            }
            for part in run.arguments.only:
                await measure_part(run, part, clusters)


def main() -> int:
    parser = create_parser("locks", __doc__, PARTS, seconds=1.0, storage=False)
    parser.set_defaults(rounds=6)
    return Run(parser).main(measure)


if __name__ == "__main__":
    sys.exit(main())
