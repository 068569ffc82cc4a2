"""Measure the CPU time of each feature through each interface, beside a floor.

A row has the CPU time of one operation, as the sum of three nodes and the caller. Its floor is a
simpler operation from the same run. The rounds alternate between all cases of a group, and the
table has their medians. So a busy machine changes the ratios far less than it would change a rate.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import astuple
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks import markdown
from benchmarks.breadth.rows import GROUPS, Case, Row
from benchmarks.driver import RESULTS, Cluster, Program
from benchmarks.process import ELECTION_TICK_VARIABLE
from examples.support.children import TOP, Child, ChildFailed

_MEMBERS = 3
#: An election timeout of 10 s, because a row for the leader needs the same leader in each round.
_ELECTION_TICKS = 100


class Checkout:
    """The processes that use the package of one checkout. Each starts at its first use."""

    def __init__(self, directory: Path, results: Path, stack: AsyncExitStack) -> None:
        self._results = results
        self._stack = stack
        # The path gets only the package, because the checkout can have other benchmarks.
        self._path = Path(stack.enter_context(TemporaryDirectory(prefix="work-", dir=results)))
        (self._path / "raftify").symlink_to(directory / "raftify")
        #: The start of the cluster and the client for each state machine. It can have failed.
        self._starts: dict[str, asyncio.Task[tuple[Cluster, Child]]] = {}
        self._clusters: list[Cluster] = []
        self.seconds: dict[Case, list[float]] = defaultdict(list)
        #: The reason for each case that has failed, for example for a missing feature.
        self.failures: dict[Case, str] = {}

    async def measure(self, case: Case, seconds: float) -> None:
        """Add the CPU time for one operation to `seconds`, or a reason to `failures`."""
        if case in self.failures:
            return
        if case.machine not in self._starts:
            self._starts[case.machine] = asyncio.create_task(self._start(case.machine))
        try:
            cluster, client = await self._starts[case.machine]
            if case not in self.seconds:
                await _cpu_seconds(cluster, client, case, seconds)  # a warm-up
            cost = await _cpu_seconds(cluster, client, case, seconds)
        except ChildFailed as error:
            self.failures[case] = str(error)
        else:
            self.seconds[case].append(cost)

    def median(self, case: Case) -> float | None:
        return None if case in self.failures else median(self.seconds[case])

    def print_failures(self) -> None:
        for case, reason in self.failures.items():
            print(f"failed: {case.title}: {reason}", file=sys.stderr)
        for cluster in self._clusters:
            cluster.print_logs()

    async def _start(self, machine: str) -> tuple[Cluster, Child]:
        """Start the nodes and a client. For the machine "", start only a process."""
        variables = (
            f"PYTHONPATH={self._path}:{TOP}",
            f"TMPDIR={self._path}",  # a killed process cannot delete its files
            f"{ELECTION_TICK_VARIABLE}={_ELECTION_TICKS}",
        )
        worker = sys.executable, "-P", "-m", "benchmarks.breadth.worker", machine
        size = _MEMBERS if machine else 0
        creating = Cluster.create(Program(("env", *variables, *worker)), self._results, size)
        cluster = await self._stack.enter_async_context(creating)
        self._clusters.append(cluster)
        for index in range(size):
            await cluster.start(index)
        if size:
            await cluster.find_leader()
        return cluster, await cluster.start_client()


async def _cpu_seconds(cluster: Cluster, client: Child, case: Case, seconds: float) -> float:
    """Repeat `case`, and return the CPU time of all processes for one operation."""
    nodes = list(cluster.nodes.values())

    async def total() -> float:
        times: list[float] = [await process.call("cpu") for process in (*nodes, client)]
        return sum(times)

    caller = client
    if case.caller == "leader":
        caller = cluster.leader
    elif case.caller == "follower":
        caller = next(node for node in nodes if node is not cluster.leader)
    before = await total()
    operations = 0
    # A busy machine runs few operations in this time, and the fixed costs would then dominate.
    while not operations or await total() - before < seconds:
        operations += await caller.call("run", astuple(case), seconds)
    for node in nodes:
        await node.call("catch_up")
    return (await total() - before) / operations


def _microseconds(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1e6:,.1f}"


def _ratio(seconds: float | None, other: float | None) -> str:
    return "-" if seconds is None or other is None else f"{seconds / other:.2f}"


def _table(name: str, rows: Sequence[Row], own: Checkout, others: Sequence[Checkout]) -> str:
    lines = [[name, "floor", "CPU µs", "floor, CPU µs", "times the floor"]]
    lines[0] += ["other checkout, CPU µs", "times the other"] * len(others)
    for case, floor in rows:
        cost, least = own.median(case), own.median(floor)
        line = [case.title, floor.title, _microseconds(cost), _microseconds(least)]
        line.append(_ratio(cost, least))
        for other in others:
            line += [_microseconds(other.median(case)), _ratio(cost, other.median(case))]
        lines.append(line)
    return markdown.table(lines, text_columns=2)


async def run_group(name: str, arguments: argparse.Namespace) -> bool:
    """Print the table of a group. Return False if a case has failed in this checkout."""
    rows = [row for row in GROUPS[name] if arguments.match in row[0].title]
    if not rows:
        return True
    cases = dict.fromkeys(case for row in rows for case in reversed(row))
    async with AsyncExitStack() as stack:
        directories = [TOP, arguments.checkout] if arguments.checkout else [TOP]
        checkouts = [Checkout(each, arguments.results, stack) for each in directories]
        for _ in range(arguments.rounds):
            for case in cases:
                for checkout in checkouts:
                    await checkout.measure(case, arguments.seconds)
        own, *others = checkouts
        print(_table(name, rows, own, others), end="\n\n", flush=True)
        if own.failures:
            own.print_failures()
    return not own.failures


def parse_arguments() -> argparse.Namespace:
    def absolute(path: str) -> Path:
        return Path(path).resolve()

    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    add, groups = parser.add_argument, list(GROUPS)
    add("--only", nargs="+", choices=groups, default=groups, help="measure only these groups")
    add("--match", default="", metavar="TEXT", help="measure only the rows with TEXT in the title")
    add("--rounds", type=int, default=3, help="default: %(default)s")
    add(
        "--seconds",
        type=float,
        default=0.3,
        help="of CPU time for each measurement (default: %(default)s)",
    )
    add(
        "--results", type=absolute, default=RESULTS, metavar="DIR",
        help="for the data of the nodes (default: bench-results)",
    )  # fmt: skip
    add(
        "--checkout", type=absolute, metavar="DIR",
        help="also measure DIR/raftify; a row that fails there gets a dash",
    )  # fmt: skip
    arguments = parser.parse_args()
    if arguments.rounds < 1 or not 0 < arguments.seconds <= 10:
        parser.error("--rounds must be at least 1, and --seconds above 0 and at most 10")
    if arguments.checkout and not (arguments.checkout / "raftify" / "__init__.py").exists():
        parser.error(f"--checkout: {arguments.checkout} does not contain the package raftify")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    arguments.results.mkdir(parents=True, exist_ok=True)
    passed = [asyncio.run(run_group(name, arguments)) for name in arguments.only]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
