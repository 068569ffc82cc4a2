"""Measure the commands and queries of a `State` class, beside a hand-written state machine."""

from __future__ import annotations

import statistics
import sys
from contextlib import AsyncExitStack

from benchmarks.driver import RATE, Cluster, Program
from benchmarks.objects_node import BUSY_SECONDS
from benchmarks.run import Run, create_parser

#: The first one is the reference.
PROGRAMS = {
    machine: Program((sys.executable, "-m", "benchmarks.objects_node"), {"machine": machine})
    for machine in ("hand-written", "thread", "served")
}
#: For each part: the method, whether the event loop is busy, and the note of its table.
PARTS = {
    "counter": ("counter", False, "It adds 1 to a field."),
    "transfer": ("transfer", False, "It changes two dataclasses in a table, and a field."),
    "queue": ("queue", False, "It adds a record at the end of a table, and deletes the first one."),
    "read": ("balance", False, "It is a linearizable query for one dataclass in a table."),
    "busy": (
        "transfer",
        True,
        f"The leader's program computes for {1000 * BUSY_SECONDS:g} ms in each loop iteration.",
    ),
}
_RECORDS = 100_000


async def measure_part(run: Run, part: str, clusters: dict[str, Cluster], records: int) -> None:
    command, is_busy, note = PARTS[part]
    title = f"A local {command}" + (" beside a busy event loop" if is_busy else "")
    table = run.results.table(title, f"{note} Each table has {records:,} records.")
    names = [*clusters]
    load = "read_named" if part == "read" else "write_named"
    arguments = [command] if part == "read" else [command, is_busy]
    for count in (64,) if run.arguments.quick else run.arguments.in_flight:
        rows = {name: f"{name}, {count:,} in flight" for name in names}
        for number in range(run.rounds * len(names)):
            name = names[(number + number // len(names)) % len(names)]  # each is the first once
            cluster = clusters[name]
            values = await cluster.measure(cluster.leader, load, count, run.seconds, *arguments)
            table.record(rows[name], values)
        reference, *others = (table.rows[row][RATE] for row in rows.values())
        for name, rates in zip(names[1:], others, strict=True):
            ratio = statistics.median(a / b for a, b in zip(rates, reference, strict=True))
            table.remarks[rows[name]] = f"{ratio:.2f} of {names[0]}"


async def measure(run: Run) -> None:
    records = 100 if run.arguments.quick else _RECORDS
    with run.part("commands"):
        async with AsyncExitStack() as stack:
            clusters = {}
            for name, program in PROGRAMS.items():
                clusters[name] = await stack.enter_async_context(
                    Cluster.open(program, run.directory)
                )
                await clusters[name].leader.call("fill", records)
            for part in run.arguments.only:
                await measure_part(run, part, clusters, records)


def main() -> int:
    parser = create_parser("objects", __doc__, PARTS, seconds=1.0, storage=False)
    parser.add_argument(
        "--in-flight", nargs="+", type=int, default=[1, 64, 1024], help="default: 1 64 1024"
    )
    parser.set_defaults(rounds=5)
    return Run(parser).main(measure)


if __name__ == "__main__":
    sys.exit(main())
