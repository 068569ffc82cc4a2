"""A rolling upgrade and a `for_each` on three members with child processes."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from time import perf_counter

from benchmarks.driver import P99, Cluster, InvalidRun, Program
from benchmarks.peers.disk import slow_disk
from benchmarks.records import SECONDS, SLOWEST
from benchmarks.run import Run
from benchmarks.upgrades.node import TIMEOUT
from benchmarks.upgrades.usage import DISK, PSS, Usage
from examples.support.children import TOP, Child

UPGRADE, SWEEP = "rolling upgrade", "for_each"
ELECTIONS = "elections"
#: Seconds between two samples. Each one takes about 30 ms of the cores that the members need.
_SAMPLE_SECONDS = 1.0
_NOTE = (
    "The new release converts each record, and builds a unique index with random keys. The "
    "`for_each` changes each of these keys. A client changes one record at a time, so its slowest "
    "write is the pause. The elections do not include the one that replaces the old leader. Memory "
    "and disk are the peaks of the largest member with its child processes. PSS divides shared "
    "pages among their processes. RSS counts them for each process, and includes the mapped files "
    "of LMDB, which the kernel can free. CPU time is the sum of all members."
)


class Steps:
    """Runs the steps on one cluster, and records a row for each."""

    def __init__(self, run: Run, cluster: Cluster, client: Child, records: int) -> None:
        self.table = run.results.table(f"{records:,} records of three fields", _NOTE)
        self._arguments = run.arguments
        self._cluster = cluster
        self._client = client
        self._records = records

    async def run(self) -> None:
        start = perf_counter()
        await self._client.call("fill", self._records, timeout=TIMEOUT)
        self.table.record("fill", {SECONDS: perf_counter() - start})
        await self._predict()
        await self._measure(UPGRADE, self._upgrade)
        await self._verify()
        if not self._arguments.only_upgrade:
            await self._measure(SWEEP, self._sweep)
            if not self._arguments.sweep_seconds:  # otherwise only some records have new codes
                await self._verify()

    async def _predict(self) -> None:
        start = perf_counter()
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "raftify.cli.main", "check-upgrade", "--json"),
            *("benchmarks.upgrades.shop:IndexedShop", ",".join(self._cluster.addresses)),
            stdout=asyncio.subprocess.PIPE,
            cwd=TOP,
        )
        output, _ = await process.communicate()
        if process.returncode:
            raise InvalidRun(f"check-upgrade has failed: {output.decode()}")
        result = json.loads(output)
        values = {SLOWEST: result["pause_seconds"], DISK: result["disk_bytes"] / 2**20}
        self.table.record("predicted by check-upgrade", {SECONDS: perf_counter() - start, **values})

    async def _measure(self, name: str, step: Callable[[], Awaitable[dict[str, float]]]) -> None:
        """Run `step` while the client writes. It returns further values for its row."""
        client = self._client
        if not self._arguments.quick:
            await asyncio.to_thread(os.sync)  # the files of the previous step would delay this one
        await self._cluster.find_leader()
        usage = Usage(self._cluster)
        start = perf_counter()
        writing = asyncio.create_task(
            client.call("write_until_end", self._records, timeout=TIMEOUT)
        )
        task = asyncio.ensure_future(step())
        while not task.done():
            await asyncio.wait([task], timeout=_SAMPLE_SECONDS)
            usage.sample()
        seconds = perf_counter() - start
        await client.call("end")
        values = task.result()
        calls, p99, slowest = await writing
        self._cluster.acknowledged += calls
        latencies = {SECONDS: seconds, SLOWEST: slowest, P99: 1000 * p99}
        self.table.record(name, latencies | values | usage.values())

    async def _upgrade(self) -> dict[str, float]:
        """Restart the followers and then the leader with the new release. Wait for its switch."""
        cluster = self._cluster
        cluster.program = replace(cluster.program, options={"is_new": True})
        *followers, leader = sorted(cluster.nodes, key=lambda index: index == cluster.leader_index)
        for index in followers:
            await self._stop(index)
            await (await cluster.start(index)).call("ready", timeout=TIMEOUT)
        await cluster.find_leader()
        term = cluster.term
        await self._stop(leader)
        # The old release has stopped, so this write returns when the upgrade has ended.
        write = asyncio.create_task(self._client.call("write_once", timeout=TIMEOUT))
        await cluster.start(leader)
        kills = await self._kill_leaders_until(write)
        cluster.acknowledged += 1
        await cluster.find_leader()
        return {ELECTIONS: cluster.term - term - 1, **kills}

    async def _stop(self, index: int) -> None:
        await self._cluster.nodes[index].quit(timeout=TIMEOUT)
        del self._cluster.nodes[index]

    async def _sweep(self) -> dict[str, float]:
        cluster = self._cluster
        term = cluster.term
        await self._client.call("recode_all", self._arguments.sweep_seconds, timeout=TIMEOUT)
        await cluster.find_leader()
        return {ELECTIONS: cluster.term - term}

    async def _kill_leaders_until(self, task: asyncio.Task[object]) -> dict[str, float]:
        """Wait for `task`. Meanwhile, kill and restart the leader if the options ask for that."""
        cluster = self._cluster
        interval = self._arguments.kill_every
        kills = 0
        while not (await asyncio.wait([task], timeout=interval))[0]:
            await cluster.find_leader()
            await cluster.kill(cluster.leader_index)
            await cluster.start(cluster.leader_index)
            kills += 1
        task.result()
        return {"killed leaders": kills} if interval else {}

    async def _verify(self) -> None:
        """Check each record and each entry of the index, on each member."""
        nodes = self._cluster.nodes.values()
        expected = [self._records, self._records, self._cluster.acknowledged]
        for found in await asyncio.gather(*(node.call("count", timeout=TIMEOUT) for node in nodes)):
            if found != expected:
                raise InvalidRun(f"a member has {found} records, entries and sales, not {expected}")


async def measure_cluster(run: Run, records: int) -> None:
    arguments = run.arguments
    with tempfile.TemporaryDirectory(prefix="work-", dir=run.directory) as directory:
        prefix = slow_disk(Path(directory), 1000 * arguments.flush_ms) if arguments.flush_ms else []
        command = (*prefix, sys.executable, "-m", "benchmarks.upgrades.node")
        async with Cluster.open(Program(command, {"is_new": False}), run.directory) as cluster:
            cluster.allows_elections = True  # the table shows them
            steps = Steps(run, cluster, await cluster.client(), records)
            await steps.run()
    median = steps.table.median
    targets = {f"{UPGRADE}: {PSS}": (median(UPGRADE, PSS), 400)}
    if not arguments.kill_every:
        targets[f"{UPGRADE}: {ELECTIONS}"] = median(UPGRADE, ELECTIONS), 0
        if records <= 100_000:
            targets[f"{UPGRADE}: {SLOWEST}"] = median(UPGRADE, SLOWEST), 15
    if not arguments.only_upgrade:
        targets[f"{SWEEP}: {ELECTIONS}"] = median(SWEEP, ELECTIONS), 0
        targets[f"{SWEEP}: {P99}"] = median(SWEEP, P99), 100
    for name, (value, limit) in targets.items():
        run.results.add_target(name, value, limit, at_most=True)
