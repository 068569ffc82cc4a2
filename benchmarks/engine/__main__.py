"""Measure the engine alone, and a cluster of three processes, in commands per second."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from time import process_time

import raftify
from benchmarks.engine.load import Load, LoadFailed, LoadResult, run_load
from examples.matchengine.engine.orders import Kind, PlaceOrder, Side
from tests.examples.matchengine.flow import order_flow
from examples.matchengine.machine import MatchMachine
from examples.support.children import TOP, ChildFailed, Children
from examples.support.process_cluster import ProcessCluster, StepTimeout, leader_of
from raftify import create_client


@dataclass(frozen=True, slots=True)
class Scenario:
    """`source` is "local" (the leader's process sends the commands) or "client" (over gRPC)."""

    source: str
    batch: int
    in_flight: int
    #: Commands per round, as a fraction of --commands.
    fraction: float

    @property
    def name(self) -> str:
        return f"{self.source}, batches of {self.batch:,}, {self.in_flight} in flight"


SCENARIOS = (
    Scenario("local", 1, 1, 0.01),
    Scenario("local", 100, 1, 0.25),
    Scenario("local", 100, 8, 1),
    Scenario("local", 1_000, 2, 1),
    Scenario("client", 100, 8, 1),
)


def measure_engine(commands: int, rounds: int) -> float:
    """Return the median number of commands per second of processor time, including decoding."""
    encoded = [command.encode() for command in itertools.islice(order_flow(1), commands)]
    rates = []
    for _ in range(rounds):
        execute = MatchMachine().execute
        started = process_time()
        for data in encoded:
            execute(data)
        rates.append(commands / (process_time() - started))
    return statistics.median(rates)


def measure_snapshot(commands: int) -> tuple[float, float, int]:
    """Return the seconds to write a snapshot, the seconds to read it, and its size in bytes."""
    machine = MatchMachine()
    for command in itertools.islice(order_flow(1), commands):
        machine.engine.execute(command)
    started = process_time()
    data = machine.snapshot()
    written = process_time()
    MatchMachine().restore(data)
    return written - started, process_time() - written, len(data)


def measure_longest_command() -> float:
    """Return the seconds for a market order that matches the maximum number of open orders."""
    engine = MatchMachine().engine
    count = engine.limits.max_open_orders
    for n in range(count):
        engine.execute(PlaceOrder(f"s-{n}", "AB", Side.SELL, Kind.LIMIT, n + 1, 1))
    started = process_time()
    engine.execute(PlaceOrder("sweep", "AB", Side.BUY, Kind.MARKET, 0, count))
    return process_time() - started


async def measure_cluster(
    work: Path, commands: int, rounds: int, report: Callable[[str], None]
) -> dict[Scenario, list[LoadResult]]:
    """Start a cluster, and return the results of all rounds by scenario.

    Raises:
        LoadFailed: a command had an unexpected result, or the states of the nodes differ.
    """
    async with Children() as children:
        cluster = ProcessCluster(children, work, "tests.examples.matchengine.node")
        try:
            return await run_rounds(cluster, commands, rounds, report)
        except (ChildFailed, StepTimeout, LoadFailed):
            for name, lines in cluster.log_tails().items():
                report("\n".join((f"--- {name}", *lines)))
            raise


async def run_rounds(
    cluster: ProcessCluster, commands: int, rounds: int, report: Callable[[str], None]
) -> dict[Scenario, list[LoadResult]]:
    results: dict[Scenario, list[LoadResult]] = {scenario: [] for scenario in SCENARIOS}
    await cluster.form()
    leader = cluster.running[leader_of(await cluster.states())]
    seeds = itertools.count(1)
    async with create_client(list(cluster.addresses.values())) as client:
        for number in range(rounds + 1):
            for scenario in SCENARIOS:
                count = max(scenario.batch, round(commands * scenario.fraction))
                load = Load(next(seeds), count, scenario.batch, scenario.in_flight)
                if scenario.source == "client":
                    done = await run_load(client.propose_many, load)
                else:
                    done = LoadResult(*await leader.call("load", *load, timeout=300.0))
                if number:  # the first round is a warm-up
                    results[scenario].append(done)
                    report(f"round {number}: {scenario.name}: {done.per_second:,.0f}/s")
    await check_states_equal(cluster)
    await cluster.quit()
    return results


async def check_states_equal(cluster: ProcessCluster) -> None:
    """Raise LoadFailed if the states of the nodes are not identical."""
    await cluster.until(
        "all nodes having applied all entries",
        lambda states: len({int(state["applied"]) for state in states.values()}) == 1,
    )
    checksums = {i: await child.call("checksum") for i, child in cluster.running.items()}
    if len(set(checksums.values())) != 1:
        raise LoadFailed(f"the states of the nodes differ; checksums by node: {checksums}")


def as_markdown(results: dict[Scenario, list[LoadResult]]) -> str:
    lines = ["| Three processes, in real time | commands/s | one call |", "|---|---:|---:|"]
    for scenario, rounds in results.items():
        rate = statistics.median(done.per_second for done in rounds)
        call = statistics.median(done.call_ms for done in rounds)
        lines.append(f"| {scenario.name} | {rate:,.0f} | {call:.1f} ms |")
    return "\n".join(lines)


async def run(arguments: argparse.Namespace) -> None:
    commands, rounds = arguments.commands, arguments.rounds
    rate = measure_engine(commands, rounds)
    write, read, size = measure_snapshot(commands)
    print("Engine alone, in processor time:")
    print(f"  {rate:,.0f} commands/s (median of {rounds} rounds with {commands:,} commands)")
    print(
        f"  snapshot after {commands:,} commands: {size:,} bytes, write {write:.2f} s, "
        f"read {read:.2f} s"
    )
    if not arguments.quick:
        seconds = measure_longest_command()
        print(f"  market order that matches all open orders: {seconds:.2f} s", flush=True)
    print("Three processes, in real time:", flush=True)
    with tempfile.TemporaryDirectory(prefix="matchengine-", dir=arguments.dir) as work:
        results = await measure_cluster(
            Path(work), commands, rounds, lambda text: print(f"  {text}", flush=True)
        )
    print(f"All nodes have the same state.\n\n{as_markdown(results)}")


def main() -> int:
    """Return the exit code: 0, or 1 if a measurement failed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.engine", description=__doc__)
    parser.add_argument(
        "--rounds", type=int, default=5, help="number of rounds; the result is the median"
    )
    parser.add_argument("--commands", type=int, default=10_000, help="commands per round")
    parser.add_argument(
        "--quick", action="store_true", help="one round with 1,000 commands, to test the program"
    )
    parser.add_argument(
        "--dir", type=Path, default=TOP, help="directory for the logs (default: the checkout)"
    )
    arguments = parser.parse_args()
    if arguments.quick:
        arguments.rounds, arguments.commands = 1, 1_000
    if arguments.rounds < 1 or arguments.commands < 1:
        parser.error("--rounds and --commands must be at least 1")
    try:
        with asyncio.Runner(loop_factory=raftify.new_event_loop) as runner:
            runner.run(run(arguments))
    except KeyboardInterrupt:
        print("stopped by Ctrl-C; all node processes have exited")
        return 130
    except (ChildFailed, StepTimeout, LoadFailed) as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
