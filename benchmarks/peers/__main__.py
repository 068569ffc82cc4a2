"""Compare raftify with other systems. All have their default settings.

The parts `reads`, `calls`, `threads` and `locks` compare Python clients of raftify and of etcd.
`records` compares the import and the pages of pydantic records on one member with SQLite. In these
parts, raftify has a secret, and runs as the manual recommends for production: with child processes.
A second cluster runs the class on threads, which is the default of `Node`.

The parts `fast` and `slow` compare writes of 100 bytes in the leader's process, on the real disk
and with 1 ms added to each flush. The clusters of a comparison run at the same time, and get the
load in short alternating rounds, because the speed of a machine changes within seconds.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path

from benchmarks.driver import RATE, Cluster, Program
from benchmarks.load import IN_FLIGHT
from benchmarks.peers import report
from benchmarks.peers.disk import flush_ms, slow_disk
from benchmarks.process import UNTUNED
from benchmarks.results import Table
from benchmarks.run import INTERRUPTED, Run, create_parser
from benchmarks.systems.catalog import ETCD, SYSTEMS, System, Unavailable, from_checkout, prepare
from examples.support.children import TOP
from raftify.raft.config.secret import generate_secret

_CLIENTS = (sys.executable, "-m", "benchmarks.peers.clients")
_RECORDS = (sys.executable, "-m", "benchmarks.peers.records")
_LOCKS = (sys.executable, "-m", "benchmarks.locks_node")
_DELAY_MICROSECONDS = 1000


@dataclass(frozen=True, slots=True)
class Load:
    """One table of the results.

    Attributes:
        client: a key of `Contender.clients`. Without that client, the leader sends the requests.
        length: a factor for the seconds of a round, because a round needs many requests.
    """

    title: str
    client: str
    command: str
    in_flight: int
    length: float = 1


@dataclass(frozen=True, slots=True)
class Contender:
    """A system in a comparison, with the commands that start its clients."""

    program: Program
    clients: Mapping[str, Sequence[str]] = field(default_factory=dict)
    max_in_flight: int = IN_FLIGHT[-1]
    members: int = 3


USER_LOADS = {
    "reads": [Load(report.READ_1, "async", "read", 1), Load(report.READ_64, "async", "read", 64)],
    "calls": [Load(report.CALL_1, "async", "write", 1), Load(report.CALL_64, "async", "write", 64)],
    "threads": [
        Load(report.THREADS_1, "threads", "write", 1),
        Load(report.THREADS_16, "threads", "write", 16),
    ],
    "locks": [Load(report.LOCK, "async", "lock", 1)],
}
#: The import comes first, because the pages need its records.
RECORD_LOADS = [
    Load(report.IMPORT, "async", "write", 4, length=3),
    Load(report.PAGES_OF_RECORDS, "async", "read_pages", 1),
]
DISKS = {"fast": report.FAST, "slow": report.SLOW}


async def compare(run: Run, contenders: Mapping[str, Contender], loads: Sequence[Load]) -> None:
    """Start a cluster of each contender, and measure each load on them in turn."""
    tables = {load.title: Table() for load in loads}
    async with AsyncExitStack() as stack:
        running = []
        for name, contender in contenders.items():
            cluster = await stack.enter_async_context(
                Cluster.open(contender.program, run.directory, contender.members)
            )
            sources = {load.client: cluster.leader for load in loads}
            for kind in sources.keys() & contender.clients.keys():
                command = contender.clients[kind]
                sources[kind] = await cluster.spawn(kind, cluster.leader_index, "", *command)
            if any(load.command == "read" for load in loads):
                await cluster.load(sources["async"], "write_keys")
            running.append((name, cluster, sources))
        # The processes of all clients must have started before the first measurement.
        await asyncio.gather(*(p.call("cpu") for *_, sources in running for p in sources.values()))
        for number in range(run.rounds):
            # Each round starts with another system, so the position in a round favors none.
            first = number % len(running)
            for load in loads:
                rates = []
                for name, cluster, sources in running[first:] + running[:first]:
                    if load.in_flight <= contenders[name].max_in_flight:
                        values = await cluster.measure(
                            sources[load.client], load.command, load.in_flight,
                            load.length * run.seconds, by_role=True,
                        )  # fmt: skip
                        tables[load.title].add(name, values)
                        rates.append(f"{name} {values[RATE]:,.0f}")
                print(f"round {number + 1}, {load.title}: {'; '.join(rates)}", flush=True)
    run.results.tables |= tables  # only now, because a failed check makes them invalid


def with_secret(command: Sequence[str]) -> tuple[str, ...]:
    return ("env", f"RAFTIFY_SECRET={generate_secret()}", *command)


def class_contenders(module: Sequence[str], members: int) -> dict[str, Contender]:
    """Return the class of `module` with child processes and with threads."""
    contenders = {}
    for name, options in ((report.PRODUCTION, {"served": 1}), (report.DEFAULT, {})):
        command = with_secret(module)
        program = Program((*command, "node"), UNTUNED | options)
        clients = {"async": (*command, "client"), "threads": (*command, "threads")}
        contenders[name] = Contender(program, clients, members=members)
    return contenders


def user_contenders(etcd: System, *, locks: bool) -> dict[str, Contender]:
    """Return etcd, and the class `Locks` if `locks` is set, else a class with a table."""
    contenders = class_contenders(_LOCKS if locks else _CLIENTS, members=3)
    clients = {"async": (*_CLIENTS, "etcd-client"), "threads": (*_CLIENTS, "etcd-threads")}
    return contenders | {report.ETCD: Contender(etcd.program, clients)}


def available(run: Run, systems: Sequence[System]) -> list[System]:
    """Build the systems, and add their notes to the results. Omit those that cannot run here."""
    found = []
    for system in systems:
        with run.part(f"preparing {system.title}"):
            try:
                found.append(prepare(system, run.arguments.build_dir.resolve()))
                run.results.notes.append(f"- **{system.title}**: {system.note}")
            except Unavailable as error:
                skip(run, system.title, error)
    return found


def skip(run: Run, what: str, error: Unavailable) -> None:
    run.results.notes.append(f"Skipped {what}: {error}.")
    print(run.results.notes[-1])


async def measure_clients(run: Run) -> None:
    parts = [part for part in USER_LOADS if part in run.arguments.only]
    for etcd in available(run, [ETCD] if parts else []):
        for locks in (False, True):
            if selected := [part for part in parts if (part == "locks") == locks]:
                with run.part(", ".join(selected)):
                    loads = [load for part in selected for load in USER_LOADS[part]]
                    await compare(run, user_contenders(etcd, locks=locks), loads)


async def measure_records(run: Run) -> None:
    system = System(
        report.SQLITE,
        "In the process of the load, with a write-ahead log and one synced transaction for each "
        "batch. It stores the JSON of pydantic. raftify has one member in this comparison.",
        Program((*_RECORDS, "sqlite"), UNTUNED),
        package="pydantic",
    )
    for sqlite in available(run, [system]):
        contenders = class_contenders(_RECORDS, members=1)
        contenders[sqlite.title] = Contender(sqlite.program, members=1)
        with run.part("records"):
            await compare(run, contenders, RECORD_LOADS)


async def measure_local(run: Run, disk: str, systems: Sequence[System]) -> None:
    prefix: list[str] = []
    if disk == report.SLOW:
        prefix = slow_disk(run.arguments.build_dir.resolve(), _DELAY_MICROSECONDS)
        run.results.settings[report.flush_time(disk)] = round(flush_ms(run.directory, prefix), 2)
    contenders = {
        system.title: Contender(
            replace(system.program, command=[*prefix, *system.program.command]),
            max_in_flight=system.max_in_flight,
        )
        for system in systems
    }
    loads = [Load(report.local_write(disk, n), "", "write", n) for n in IN_FLIGHT]
    await compare(run, contenders, loads)


async def measure(run: Run) -> None:
    run.results.settings[report.flush_time(report.FAST)] = round(flush_ms(run.directory, []), 2)
    await measure_clients(run)
    if "records" in run.arguments.only:
        await measure_records(run)
    if disks := [disk for part, disk in DISKS.items() if part in run.arguments.only]:
        systems = [SYSTEMS[name] for name in run.arguments.systems]
        systems += [from_checkout(run.arguments.checkout)] if run.arguments.checkout else []
        systems = available(run, systems)
        for disk in disks if systems else ():
            with run.part(disk):
                try:
                    await measure_local(run, disk, systems)
                except Unavailable as error:
                    skip(run, disk, error)
    summary = report.Report.of(run.results.settings, run.results.tables)
    for name, ratio, target in summary.ratios():
        run.results.add_target(name, ratio, target)
    if any(report.local_write(d, 1) in summary.medians for d in disks) and find_spec("matplotlib"):
        summary.plot(run.directory / report.PLOT.name)


def main() -> int:
    parser = create_parser("peers", __doc__, report.PARTS, seconds=0.4, storage=False)
    parser.set_defaults(rounds=11)
    add = parser.add_argument
    add(
        "--systems", nargs="+", choices=list(SYSTEMS),
        default=["raftify", "tuned", "hashicorp", "hashicorp-1024", "dragonboat"],
        help="the systems of the parts fast and slow (default: %(default)s)",
    )  # fmt: skip
    add(
        "--checkout", type=lambda path: Path(path).resolve(), metavar="DIR",
        help="also measure the package DIR/raftify in the parts fast and slow",
    )  # fmt: skip
    add(
        "--build-dir", type=Path, default=TOP / "build" / "peers", metavar="DIR",
        help="for the built programs; delete one to build it again (default: build/peers)",
    )  # fmt: skip
    add(
        "--publish",
        action="store_true",
        help="write the measured parts to the README and the manual",
    )
    run = Run(parser)
    checkout = run.arguments.checkout
    if checkout and not (checkout / "raftify" / "__init__.py").exists():
        parser.error(f"--checkout: {checkout} does not contain the package raftify")
    code = run.main(measure)
    if code != INTERRUPTED and run.results.tables:
        # The next run replaces peers.json.
        copy = run.directory / time.strftime("peers-%Y%m%d-%H%M%S.json")
        shutil.copy(run.directory / "peers.json", copy)
        if run.arguments.publish:
            report.publish_files(copy)
        elif not run.results.objections:
            print(f"to publish this run: python -m benchmarks.peers.report {copy}")
    return code


if __name__ == "__main__":
    sys.exit(main())
