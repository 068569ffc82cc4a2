"""Measure writes, reads and CPU usage of raftify in a cluster of three processes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import pstats
import statistics
import sys
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from time import perf_counter
from typing import Any
from urllib.request import ProxyHandler, build_opener

import lmdb

from benchmarks.driver import CPU, P50, P99, RATE, Cluster
from benchmarks.load import IN_FLIGHT, PAYLOAD, run_round
from benchmarks.node import BATCH
from benchmarks.results import Table
from benchmarks.run import Run, create_parser
from examples.support.children import free_ports

#: Seconds. The first is the default of CPython.
SWITCH_INTERVALS = (0.005, 0.001, 0.0001)
WRITES, READS, BATCHES = "Writes", "Linearizable reads", "Batches"
_HTTP = build_opener(ProxyHandler({}))
#: Seconds, as in deploy/monitoring/prometheus.yml.
_SCRAPE_INTERVAL = 15
_SCRAPES = "three scrapes, ms"
_LOCAL_WRITES = (WRITES, "local, 1,024 in flight")
_MANY, _LMDB = f"propose_many, {BATCH:,} entries", f"LMDB alone, {BATCH:,} per transaction"
#: The table and the row of two rates, and the target for their ratio.
RATIOS = {
    "reads on the leader / local writes": ((READS, "leader"), _LOCAL_WRITES, 1),
    "reads on a follower / local writes": ((READS, "follower"), _LOCAL_WRITES, 1),
    "lease reads / local writes": ((READS, "leader with lease"), _LOCAL_WRITES, 5),
    "propose_many / LMDB alone": ((BATCHES, _MANY), (BATCHES, _LMDB), 0.5),
}


async def writes(source: str, run: Run, cluster: Cluster) -> None:
    for count in IN_FLIGHT:
        values = await cluster.measure(await cluster.source(source), "write", count, run.seconds)
        run.results.table(WRITES).record(f"{source}, {count:,} in flight", values)


async def read_on(row: str, index: int, run: Run, cluster: Cluster) -> None:
    count = 16 if run.arguments.quick else 1024
    values = await cluster.measure(cluster.nodes[index], "read", count, run.seconds)
    run.results.table(READS, f"`Raft.query` with {count:,} in flight.").record(row, values)


async def reads(run: Run, cluster: Cluster) -> None:
    await read_on("leader", cluster.leader_index, run, cluster)
    await read_on("follower", cluster.follower_index, run, cluster)


async def other_reads(run: Run, row: str, **options: Any) -> None:
    with run.part(row):
        async with run.cluster(**options) as cluster:
            for _ in range(run.rounds):
                await read_on(row, cluster.leader_index, run, cluster)


async def batches(run: Run, cluster: Cluster) -> None:
    table = run.results.table(
        BATCHES,
        "One call or synced transaction at a time. The rate and the CPU time refer to entries.",
    )
    table.record(_MANY, await cluster.measure(cluster.leader, "write_batches", 1, run.seconds))
    await lmdb_alone(run, table)


async def lmdb_alone(run: Run, table: Table) -> None:
    keys = itertools.count()

    async def commit(count: int) -> None:
        records = [(key.to_bytes(8), PAYLOAD) for key in itertools.islice(keys, count)]
        with environment.begin(write=True) as transaction:
            transaction.cursor().putmulti(records, append=True)

    with (
        tempfile.TemporaryDirectory(prefix="work-", dir=run.directory) as path,
        lmdb.open(path, map_size=1 << 36) as environment,
    ):
        for row, count in ((_LMDB, BATCH), ("LMDB alone, 1 per transaction", 1)):
            result = await run_round(commit, count, 1, run.seconds / 4)
            rate = count * result["per_second"]
            table.record(row, {RATE: rate, P50: result["p50_ms"], P99: result["p99_ms"]})


async def computing(run: Run, cluster: Cluster) -> None:
    table = run.results.table("A single write while another thread of the leader computes")
    for interval in SWITCH_INTERVALS:
        values = await cluster.measure(
            cluster.leader, "write_while_computing", 1, run.seconds, interval
        )
        del values[CPU]  # the other thread uses most of it
        table.record(f"switch interval {1000 * interval:g} ms", values)


async def idle(run: Run, cluster: Cluster) -> None:
    for number, percent in enumerate(await cluster.idle_cpu(2 * run.seconds)):
        row = f"follower {number}" if number else "leader"
        run.results.table("CPU of an idle node").record(row, {"% of a core": percent})


async def with_exporter(run: Run, cluster: Cluster, count: int, row: str) -> dict[str, float]:
    ports = free_ports(3) if row == "on" else [0] * 3
    for node, port in zip(cluster.nodes.values(), ports, strict=True):
        await node.call("export", port)
    start = perf_counter()
    for port in filter(None, ports):
        (await asyncio.to_thread(_HTTP.open, f"http://127.0.0.1:{port}/metrics")).close()
    scrapes = {_SCRAPES: 1000 * (perf_counter() - start)}
    return await cluster.measure(cluster.leader, "write", count, run.seconds) | scrapes


async def exporter(run: Run, cluster: Cluster) -> None:
    for count in (1, 1024):
        table = run.results.table(
            f"Prometheus exporter, {count:,} local writes in flight",
            "Pairs in alternating order. The target counts the scrapes of all nodes as a time "
            f"without writes, once in {_SCRAPE_INTERVAL} s.",
        )
        for number in range(run.rounds):
            for row in ("on", "off") if number % 2 else ("off", "on"):
                table.record(row, await with_exporter(run, cluster, count, row))
        pairs = zip(table.rows["on"][RATE], table.rows["off"][RATE], strict=True)
        ratio = statistics.median(on / off for on, off in pairs)
        ratio *= 1 - table.median("on", _SCRAPES) / 1000 / _SCRAPE_INTERVAL
        run.results.add_target(f"exporter on / off, {count:,} in flight", ratio, 0.97)


async def start(run: Run) -> None:
    table = run.results.table("Start", "Each time includes the start of Python.")
    began = perf_counter()
    async with run.cluster() as cluster:
        table.record("three nodes, until a leader", {"ms": 1000 * (perf_counter() - began)})
        began = perf_counter()
        await cluster.load(await cluster.client(), "write", 1, 0.001)
        table.record("a client, until its first write", {"ms": 1000 * (perf_counter() - began)})


PARTS: dict[str, Callable[[Run, Cluster], Awaitable[None]]] = {
    "local": partial(writes, "local"),
    "client": partial(writes, "client"),
    "batches": batches,
    "reads": reads,
    "computing": computing,
    "idle": idle,
}


async def measure(run: Run) -> None:
    if parts := [part for name, part in PARTS.items() if name in run.arguments.only]:
        with run.part("default configuration"):
            async with run.cluster() as cluster:
                for part in parts * run.rounds:
                    await part(run, cluster)
    if "start" in run.arguments.only:
        with run.part("start"):
            for _ in range(run.rounds):
                await start(run)
    if "lease" in run.arguments.only:
        await other_reads(run, "leader with lease", lease_reads=True)
    if "coroutine" in run.arguments.only:
        await other_reads(run, "leader, query is a coroutine", async_query=True)
    if "exporter" in run.arguments.only:
        with run.part("exporter"):
            async with run.cluster() as cluster:
                await exporter(run, cluster)
    for name, (*cells, target) in RATIOS.items():
        with contextlib.suppress(KeyError):  # not selected
            rate, reference = (run.results.tables[title].median(row, RATE) for title, row in cells)
            run.results.add_target(name, rate / reference, target)


async def profile(run: Run) -> None:
    """Profile the leader's event loop under load. Print and save the result."""
    path, in_flight = str(run.directory / "leader.prof"), run.arguments.profile
    with run.part(f"profile, {in_flight:,} local proposals in flight"):
        async with run.cluster() as cluster:
            values = await cluster.measure(
                cluster.leader, "write_with_profile", in_flight, 4 * run.seconds, path
            )
        print(f"{values[RATE]:,.0f} writes/s under the profiler")
        pstats.Stats(path).sort_stats("tottime").print_stats(35)
        print(f"wrote {path}; for details, run: python -m pstats {path}")


def main() -> int:
    parser = create_parser(
        "cluster", __doc__, [*PARTS, "lease", "coroutine", "exporter", "start"], seconds=1.2
    )
    parser.set_defaults(only=[*PARTS, "lease", "coroutine"])  # the exporter needs more rounds
    parser.add_argument(
        "--profile", type=int, nargs="?", const=1024, metavar="IN_FLIGHT",
        help="only profile the leader, with this number of concurrent proposals (default: 1024)",
    )  # fmt: skip
    run = Run(parser)
    return run.main(profile if run.arguments.profile else measure)


if __name__ == "__main__":
    sys.exit(main())
