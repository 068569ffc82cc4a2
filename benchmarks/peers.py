"""Compare raftify with other Raft systems. Each round measures a new cluster of each system."""

from __future__ import annotations

import contextlib
import itertools
import sys
from functools import partial
from pathlib import Path

from benchmarks.driver import CPU, P50, P99, RATE, Cluster
from benchmarks.load import IN_FLIGHT
from benchmarks.results import Results
from benchmarks.run import Run, create_parser
from benchmarks.systems.catalog import SYSTEMS, System, Unavailable, from_checkout, prepare
from examples.support.children import TOP

TITLES = {
    RATE: "Writes per second",
    P50: "Latency, p50 in ms",
    P99: "Latency, p99 in ms",
    CPU: "CPU time of all processes, µs per write",
}
IDLE = "CPU of an idle node, % of a core"
#: The minimum rate of raftify relative to another system, by requests in flight (issue 16).
TARGETS = {
    "hashicorp": {1: 0.4, 64: 1.0, 256: 1.0, 1024: 1.4},
    "dragonboat": {1024: 0.7},
    "bare": {1024: 0.6},
    "etcd": {1: 0.6, 64: 3.0, 256: 3.5, 1024: 3.5},
}


def cell(system: System, source: str, in_flight: int) -> tuple[str, str]:
    """Return the row and the column of a measurement."""
    return f"{system.title} ({source})", f"{in_flight:,} in flight"


async def measure_system(run: Run, system: System) -> None:
    async with Cluster.open(system.program, run.directory) as cluster:
        note = f"- **{system.title}**: {system.note}"
        state = await cluster.leader.call("state")
        if "restored" in state:  # a variant of raftify
            leader, *followers = await cluster.idle_cpu(run.seconds)
            run.results.table(IDLE).add(
                system.title, {"leader": leader, "follower": max(followers)}
            )
        if note not in run.results.notes:
            run.results.notes.append(note)
        for source in system.sources:
            process = await cluster.source(source)
            for in_flight in system.in_flight:
                values = await cluster.measure(process, "write", in_flight, run.seconds)
                row, column = cell(system, source, in_flight)
                print(f"{row}, {column}: {values[RATE]:,.0f} writes/s", flush=True)
                for name, title in TITLES.items():
                    run.results.table(title).add(row, {column: values[name]})


def add_ratios(results: Results, systems: list[System]) -> None:
    """Compare the medians with the targets. Omit the ratios of systems that were not measured."""
    ours, if_measured = SYSTEMS["raftify"], contextlib.suppress(KeyError)

    def median(name: str, system: System, source: str, in_flight: int) -> float:
        return results.tables[TITLES[name]].median(*cell(system, source, in_flight))

    def ratio(other: System, source: str, in_flight: int) -> float:
        return median(RATE, ours, source, in_flight) / median(RATE, other, source, in_flight)

    table = results.table("Writes per second of raftify relative to each system", plotted=False)
    for name, targets in TARGETS.items():
        other = SYSTEMS[name]
        (source,) = other.sources
        for in_flight, target in targets.items():
            with if_measured:
                row = f"{source}, {in_flight:,} in flight, relative to {other.title}"
                results.add_target(row, ratio(other, source, in_flight), target)
    for source in ours.sources:
        with if_measured:
            spread = median(P99, ours, source, 1024) / median(P50, ours, source, 1024)
            results.add_target(f"{source}, 1,024 in flight, p99 / p50", spread, 2, at_most=True)
    for role in ("leader", "follower"):
        with if_measured:
            percent = results.tables[IDLE].median(ours.title, role)
            results.add_target(f"CPU of an idle {role}, % of a core", percent, 0.8, at_most=True)
    for other in systems:
        for source, in_flight in itertools.product(other.sources, IN_FLIGHT):
            if other is not ours:
                with if_measured:
                    row, column = cell(other, source, in_flight)
                    table.add(row, {column: ratio(other, source, in_flight)})


async def measure(systems: list[System], run: Run) -> None:
    for title in TITLES.values():
        run.results.table(title)  # these tables are shown first
    for number in range(run.rounds):
        # Each round starts with another system, so the position in a round favors none.
        first = -(-number * len(systems) // run.rounds)
        for system in systems[first:] + systems[:first]:
            with run.part(f"round {number + 1} of {run.rounds}, {system.title}"):
                await measure_system(run, system)
    add_ratios(run.results, systems)


def main() -> int:
    parser = create_parser("peers", __doc__, SYSTEMS, seconds=1.5, storage=False)
    parser.add_argument(
        "--build-dir", type=Path, default=TOP / "build" / "peers", metavar="DIR",
        help="for the built programs; delete one to build it again (default: build/peers)",
    )  # fmt: skip
    parser.add_argument(
        "--checkout", type=Path, metavar="DIR", help="also measure the package DIR/raftify"
    )
    run = Run(parser)
    checkout = run.arguments.checkout
    if checkout and not (checkout / "raftify" / "__init__.py").exists():
        parser.error(f"--checkout: {checkout} does not contain the package raftify")
    systems = [from_checkout(checkout.resolve())] if checkout else []
    for name in run.arguments.only:
        with run.part(f"preparing {name}"):
            try:
                systems.append(prepare(SYSTEMS[name], run.arguments.build_dir.resolve()))
            except Unavailable as error:
                run.results.notes.append(f"Skipped {SYSTEMS[name].title}: {error}.")
                print(run.results.notes[-1])
    return run.main(partial(measure, systems))


if __name__ == "__main__":
    sys.exit(main())
