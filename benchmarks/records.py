"""Measure the memory, the restarts, the pauses and the export of a large table. Needs Linux."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from subprocess import PIPE, Popen
from tempfile import TemporaryDirectory
from time import perf_counter

from benchmarks.driver import Cluster, InvalidRun, Program
from benchmarks.run import Run, create_parser
from examples.support.children import Child

_TIMEOUT = 3600.0
SECONDS, SLOWEST, MEMORY = "seconds", "slowest write, s", "peak MiB"
EXPORT_MEMORY = "peak RSS, MiB"
_EXPORT_NOTE = (
    "`raftify-cli export` downloads a backup, builds the records, and writes the SQLite file. A "
    "record has about 300 bytes. The memory includes the mapped pages of files."
)
_NOTE = (
    "During most steps, a client changes one record at a time. The memory is the anonymous memory "
    "of the largest member. A start lasts from that of the process until a linearizable read."
)


def anonymous_mib(node: Child) -> float:
    with suppress(OSError):  # the process has just ended
        if found := re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text()):
            return int(found[1]) / 1024
    return 0.0


class Steps:
    """Runs the steps on one cluster, and records a row for each."""

    def __init__(self, run: Run, cluster: Cluster, client: Child) -> None:
        self.records: int = 1000 if run.arguments.quick else run.arguments.records
        self.table = run.results.table(f"{self.records:,} records of 100 bytes", _NOTE)
        self.write_seconds = 0.1 if run.arguments.quick else 10.0
        self.cluster, self.client = cluster, client

    async def measure(
        self, name: str, step: Callable[[], Awaitable[object]], *, writes: bool = True
    ) -> None:
        cluster, client = self.cluster, self.client
        await asyncio.to_thread(os.sync)  # the files of the previous step would delay this one
        if writes:
            writing = asyncio.create_task(
                client.call("write_until_end", self.records, timeout=_TIMEOUT)
            )
        start, peak, task = perf_counter(), 0.0, asyncio.ensure_future(step())
        while not task.done():
            await asyncio.wait([task], timeout=0.05)
            peak = max([peak, *map(anonymous_mib, cluster.nodes.values())])
        task.result()
        values = {SECONDS: perf_counter() - start, MEMORY: peak}
        if writes:
            await client.call("end")
            calls, values[SLOWEST] = await writing
            values["writes per second"] = calls / values[SECONDS]
            cluster.acknowledged += calls
        self.table.record(name, values)

    async def wait_for(self, node: Child, records: int) -> None:
        if (found := await node.call("count", timeout=_TIMEOUT)) != records:
            raise InvalidRun(f"a node has {found:,} records instead of {records:,}")

    async def change(self, records: int, command: str, *arguments: object) -> None:
        await self.client.call(command, *arguments, timeout=_TIMEOUT)
        for node in self.cluster.nodes.values():
            await self.wait_for(node, records)

    async def snapshots(self) -> None:
        for node in self.cluster.nodes.values():
            await node.call("snapshot", timeout=_TIMEOUT)

    async def start(self, index: int) -> None:
        await self.wait_for(await self.cluster.start(index), self.records)

    async def run(self, *, only_restart: bool) -> None:
        cluster, measure = self.cluster, self.measure
        await measure("fill", lambda: self.change(self.records, "fill", self.records), writes=False)
        await cluster.find_leader()
        index = cluster.follower_index
        start = partial(self.start, index)
        await measure("only writes", partial(asyncio.sleep, self.write_seconds))
        await measure("clean stop", cluster.nodes.pop(index).quit)
        await measure("clean start", start)
        if only_restart:
            return
        await measure("a snapshot on each member", self.snapshots)
        await cluster.kill(index)
        await measure("start after a crash", start)
        await cluster.kill(index)
        cluster.wipe(index)
        await measure("join with an empty disk", start)
        await measure("clear", lambda: self.change(0, "clear"), writes=False)


def _export(addresses: list[str], path: Path, records: int) -> dict[str, float]:
    """Run `raftify-cli export`, and return its seconds and the peak of its memory."""
    arguments = "export", ",".join(addresses), str(path), "--overwrite", "--json"
    start = perf_counter()
    with Popen([sys.executable, "-m", "raftify.cli.main", *arguments], stdout=PIPE) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status or json.loads(output)["tables"]["invoices"] != records:
        raise InvalidRun(f"the export has failed: {output.decode()}")
    return {
        SECONDS: perf_counter() - start,
        EXPORT_MEMORY: usage.ru_maxrss / 1024,
        "file, MiB": path.stat().st_size / 2**20,
    }


async def measure_export(run: Run, program: Program) -> None:
    records: int = 1000 if run.arguments.quick else run.arguments.export_records
    table = run.results.table(f"An export of {records:,} records of five fields", _EXPORT_NOTE)
    async with Cluster.open(program, run.directory) as cluster:
        cluster.allows_elections = True
        client = await cluster.client()
        await client.call("add_invoices", records, timeout=_TIMEOUT)
        with TemporaryDirectory(prefix="work-", dir=run.directory) as directory:
            export = partial(_export, [*cluster.addresses], Path(directory, "export.db"), records)
            table.record("with a long log", await asyncio.to_thread(export))
            for node in cluster.nodes.values():
                await node.call("snapshot", timeout=_TIMEOUT)
            table.record("after a snapshot", await asyncio.to_thread(export))
    peak = max(table.median(row, EXPORT_MEMORY) for row in table.rows)
    run.results.add_target(f"export: {EXPORT_MEMORY}", peak, 300, at_most=True)


async def measure(run: Run) -> None:
    program = Program((sys.executable, "-m", "tests.robustness.load.large_state"))
    if "records" in run.arguments.only:
        await measure_members(run, program)
    if "export" in run.arguments.only:
        with run.part("export"):
            await measure_export(run, program)


async def measure_members(run: Run, program: Program) -> None:
    with run.part("records"):
        async with Cluster.open(program, run.directory) as cluster:
            cluster.allows_elections = True  # a pause shows in the slowest write
            steps = Steps(run, cluster, await cluster.client())
            await steps.run(only_restart=run.arguments.only_restart)
        median, add_target = steps.table.median, partial(run.results.add_target, at_most=True)
        add_target(MEMORY, max(median(row, MEMORY) for row in steps.table.rows), 300)
        for row in ("clean stop", "clean start"):  # each reads the whole file for its checksum
            add_target(f"{row}, s", median(row, SECONDS), 10)
        if run.arguments.only_restart:
            return
        for row in ("a snapshot on each member", "join with an empty disk"):
            add_target(f"{SLOWEST}: {row}", median(row, SLOWEST), 0.5)


if __name__ == "__main__":
    parser = create_parser("records", __doc__, ["records", "export"], seconds=1, storage=False)
    parser.add_argument("--records", type=int, default=10_000_000, help="default: %(default)s")
    parser.add_argument("--export-records", type=int, default=10**6, help="default: %(default)s")
    parser.add_argument("--only-restart", action="store_true", help="end after the clean start")
    parser.set_defaults(rounds=1)
    sys.exit(Run(parser).main(measure))
