"""Run the parts of a comparison, and report the results."""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

from benchmarks.driver import RATE, Cluster, InvalidRun, Program
from benchmarks.load import IN_FLIGHT
from benchmarks.peers import report
from benchmarks.peers.disk import flush_ms, slow_disk
from benchmarks.peers.machine import describe_machine, objections, observe_machine
from benchmarks.peers.pages import PagesReport
from benchmarks.peers.report import Sample
from benchmarks.systems import catalog
from benchmarks.systems.catalog import System, Unavailable
from examples.support.children import ChildFailed

_DELAY_MICROSECONDS = 1000
#: Seconds for each measurement of the machine's speed. A run with very short rounds uses less.
_SPEED_SECONDS = 3


@dataclass(frozen=True, slots=True)
class Load:
    """One kind of request, and the systems that get it, by the name of their row."""

    title: str
    command: str
    rows: Mapping[str, System]
    is_on_follower: bool = False


#: The loads of each part, by its name. They share their rounds.
Parts = Mapping[str, list[Load]]
#: The loads of a part, and the programs of its systems.
Comparison = tuple[list[Load], dict[System, Program]]


async def compare(
    loads: Sequence[Load], programs: Mapping[System, Program], arguments: argparse.Namespace
) -> list[Sample]:
    """Start a cluster of each system, and measure each load on them in turn.

    The rounds are short and alternate, because the speed of a machine changes within seconds.
    """
    samples = []
    async with AsyncExitStack() as stack:
        running = {}
        for system, program in programs.items():
            cluster = await stack.enter_async_context(Cluster.open(program, arguments.results))
            source = cluster.leader
            if system.client or system.is_own_client:
                source = await cluster.start_client(*system.client)
            running[system] = cluster, source
        for number, in_flight, load in product(range(arguments.rounds), IN_FLIGHT, loads):
            rows = deque(load.rows.items())
            rows.rotate(number)  # so that the position in a round favors no system
            for row, system in rows:
                if system in running and in_flight <= system.max_in_flight:
                    cluster, source = running[system]
                    if load.is_on_follower:
                        source = next(each for each in cluster.nodes.values() if each is not source)
                    seconds = system.round_factor * arguments.seconds
                    values = await cluster.measure(source, load.command, in_flight, seconds)
                    samples.append(Sample(load.title, row, in_flight, values))
                    name = f"round {number + 1}, {load.title}, {in_flight} in flight, {row}"
                    print(f"{name}: {values[RATE]:,.0f}", flush=True)
    return samples


def prepare(parts: Parts, arguments: argparse.Namespace, results: PagesReport) -> list[Comparison]:
    """Build the programs of the selected parts. Omit those that cannot run here."""
    comparisons = []
    for part in arguments.only:
        loads = parts[part]
        programs = {}
        for system in dict.fromkeys(each for load in loads for each in load.rows.values()):
            with _skipping(system.title, results):
                program = catalog.program_of(system, arguments.build_dir)
                if system.has_slow_disk:
                    prefix = slow_disk(arguments.build_dir, _DELAY_MICROSECONDS)
                    results.settings[report.SLOW_FLUSH] = flush_ms(arguments.results, prefix)
                    program = replace(program, command=(*prefix, *program.command))
                programs[system] = program
        comparisons.append((loads, programs))
    return comparisons


@contextmanager
def _skipping(name: str, results: PagesReport) -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        results.objections.append(f"skipped {name}: {error}")
        print(results.objections[-1], flush=True)


def absolute(path: str) -> Path:
    return Path(path).resolve()


def run(parts: Parts, arguments: argparse.Namespace, results: PagesReport) -> int:
    """Measure the selected parts, add them to `results`, and return the exit status."""
    arguments.results.mkdir(parents=True, exist_ok=True)
    # The nodes would inherit the secret of the user.
    os.environ.pop("RAFTIFY_SECRET", None)
    os.environ.pop("RAFTIFY_SECRET_FILE", None)
    results.settings |= describe_machine() | {
        "rounds": arguments.rounds,
        "seconds": arguments.seconds,
    }
    results.settings[report.FLUSH] = flush_ms(arguments.results, [])
    if arguments.only != list(parts):
        results.objections.append("the pages need a run without --only")
    comparisons = prepare(parts, arguments, results)
    if arguments.publish:
        results.exit_on_objections()
    exit_code = 0
    with observe_machine(results.settings, min(_SPEED_SECONDS, 8 * arguments.seconds)):
        for loads, programs in comparisons:
            try:
                results.samples += asyncio.run(compare(loads, programs, arguments))
            except (ChildFailed, InvalidRun) as error:
                results.objections.append(f'the measurement of "{loads[0].title}" failed: {error}')
                exit_code = 1
    results.objections += objections(results.settings)
    path = arguments.results / time.strftime("peers-%Y%m%d-%H%M%S.json")
    results.save(path)
    results.draw(arguments.results)
    print("", *filter(None, results.blocks().values()), f"wrote {path}", sep="\n\n")
    for objection in results.objections:
        print(f"do not publish: {objection}")
    if arguments.publish:
        results.publish()
    return exit_code
