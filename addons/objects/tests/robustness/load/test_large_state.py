"""The memory and the pauses of three members with a large table."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from time import perf_counter
from typing import NamedTuple

import pytest

from benchmarks.driver import Cluster, Program
from examples.support.children import Child
from tests.support.programs import needs_proc

RECORDS = 1_000_000
TIMEOUT = 600


class Times(NamedTuple):
    seconds: float
    slowest_write: float


def anonymous_mib(node: Child) -> float:
    with suppress(OSError):  # the process has just ended
        if found := re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text()):
            return int(found[1]) / 1024
    return 0.0


class Steps:
    """Runs steps on a cluster. `peak_mib` is the highest memory of a member during them."""

    def __init__(self, cluster: Cluster, client: Child) -> None:
        self._cluster = cluster
        self._client = client
        self.peak_mib = 0.0

    async def run(self, step: Awaitable[object]) -> None:
        task = asyncio.ensure_future(step)
        while not task.done():
            await asyncio.wait([task], timeout=0.05)
            self.peak_mib = max(self.peak_mib, *map(anonymous_mib, self._cluster.nodes.values()))
        task.result()

    async def run_beside_writes(self, step: Awaitable[object]) -> Times:
        await asyncio.to_thread(os.sync)  # the files of the previous step would delay this one
        writes = asyncio.create_task(self._client.call("write_until_end", RECORDS, timeout=TIMEOUT))
        start = perf_counter()
        await self.run(step)
        seconds = perf_counter() - start
        await self._client.call("end")
        calls, slowest = await writes
        self._cluster.acknowledged += calls
        return Times(seconds, slowest)

    async def change(self, command: str, *arguments: object, expected_records: int) -> None:
        await self._client.call(command, *arguments, timeout=TIMEOUT)
        for node in self._cluster.nodes.values():
            assert await node.call("count", timeout=TIMEOUT) == expected_records

    async def make_snapshots(self) -> None:
        for node in self._cluster.nodes.values():
            await node.call("snapshot", timeout=TIMEOUT)

    async def start(self, index: int) -> None:
        node = await self._cluster.start(index)
        assert await node.call("count", timeout=TIMEOUT) == RECORDS


@pytest.mark.release
@pytest.mark.real
@pytest.mark.timeout(TIMEOUT)
@needs_proc
async def test_a_million_records_need_little_memory_and_pause_no_write(tmp_path: Path) -> None:
    """The limits allow for a loaded machine. With the state in memory, it took 875 MiB and 9 s."""
    program = Program((sys.executable, "-m", "addons.objects.tests.robustness.load.large_state"))
    async with Cluster.open(program, tmp_path) as cluster:
        cluster.allows_elections = True  # a pause shows in the slowest write
        steps = Steps(cluster, await cluster.start_client())
        await steps.run(steps.change("fill", RECORDS, expected_records=RECORDS))
        await cluster.find_leader()
        index = cluster.follower_index
        await steps.run_beside_writes(asyncio.sleep(10))  # the memory with only writes
        await steps.run_beside_writes(cluster.nodes.pop(index).quit())
        clean_start = await steps.run_beside_writes(steps.start(index))
        snapshots = await steps.run_beside_writes(steps.make_snapshots())
        await cluster.kill(index)
        start_after_crash = await steps.run_beside_writes(steps.start(index))
        await cluster.kill(index)
        cluster.wipe(index)
        join = await steps.run_beside_writes(steps.start(index))
        await steps.run(steps.change("clear", expected_records=0))
    assert 0 < steps.peak_mib < 300
    assert clean_start.seconds < start_after_crash.seconds
    for step in (snapshots, join):
        # A write that waits for one of three snapshots takes a third of the step. A busy machine
        # prolongs both the step and the other writes.
        assert step.slowest_write < max(2, step.seconds / 8)
