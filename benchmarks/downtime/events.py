"""Cause faults and starts in a cluster, and measure the downtime of the writes."""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from time import perf_counter

from benchmarks.downtime.namespaces import NamespaceCluster
from benchmarks.downtime.writer import Writer, writing
from benchmarks.driver import Cluster
from benchmarks.systems.catalog import System
from examples.support.children import Child, Children

#: The range of the seconds before a fault. The nodes reconnect to a restarted one meanwhile. The
#: time is random, so that the fault has no fixed distance to a heartbeat.
_REST = (1.05, 1.15)
#: Further seconds before a machine of raftify is lost. A node that has just started does not check
#: the leader's machine, because it has not measured its round trips yet.
_MEASURING_SECONDS = 2.2
#: The seconds for which the event "none" is observed.
_NO_FAULT_SECONDS = 0.2
_BUSY_PROCESSES = 4
#: It computes until its standard input is closed.
_BUSY_PROGRAM = "import select\nwhile not select.select([0], [], [], 0)[0]: sum(range(100_000))"


@dataclass(frozen=True, slots=True)
class Sample:
    """The downtime at one event.

    Attributes:
        writer: "client" or "node".
        errors: the names of the errors of the failed writes. None if failures are normal: at a
            start, and on a follower that forwards no write.
    """

    event: str
    writer: str
    system: str
    ms: float
    errors: list[str] | None
    new_terms: int


class Experiment:
    """Measures one system. A system without a client has followers that forward no write."""

    def __init__(
        self, system: System, arguments: argparse.Namespace, samples: list[Sample]
    ) -> None:
        self._system = system
        self._arguments = arguments
        self._samples = samples
        self._is_raftify = not system.folder

    async def measure(self, event: str) -> None:
        """Add the samples of `event`."""
        clusters = self._arguments.samples if event == "new" else 1
        kind = NamespaceCluster if event == "lose" else Cluster
        for _ in range(clusters):
            async with kind.create(
                self._system.program, self._arguments.results, self._arguments.nodes
            ) as cluster:
                seconds = await self._start_all(cluster)
                if event == "new":
                    self._record(event, "node", seconds, None, cluster.term)
                elif event == "restart":
                    await self._measure_restarts(cluster)
                else:
                    await self._measure_faults(cluster, event)

    async def _start(self, cluster: Cluster, indexes: Iterable[int]) -> float:
        """Start nodes together. Return the time of the start, for raftify after the imports."""
        began = perf_counter()
        nodes = [await cluster.start(index) for index in indexes]
        if self._is_raftify:
            await asyncio.gather(*(node.call("cpu") for node in nodes))
            began = perf_counter()
            await asyncio.gather(*(node.call("start") for node in nodes))
        return began

    async def _start_all(self, cluster: Cluster) -> float:
        """Start all nodes. Return the seconds until the first acknowledged write."""
        began = await self._start(cluster, range(self._arguments.nodes))
        writer = Writer(*cluster.nodes.values())
        async with writing(cluster, [writer]):
            seconds = writer.times[0] - began
        await cluster.catch_up()
        await cluster.find_leader()
        return seconds

    async def _measure_restarts(self, cluster: Cluster) -> None:
        for _ in range(self._arguments.samples):
            term = cluster.term
            await asyncio.gather(*map(cluster.kill, list(cluster.nodes)))
            seconds = await self._start_all(cluster)
            self._record("restart", "node", seconds, None, cluster.term - term)

    async def _measure_faults(self, cluster: Cluster, event: str) -> None:
        client = await cluster.start_client(*self._system.client) if self._system.client else None
        for _ in range(1 if event == "busy" else self._arguments.samples):
            await asyncio.sleep(random.uniform(*_REST))
            if event == "lose" and self._is_raftify:
                await asyncio.sleep(_MEASURING_SECONDS)
            await self._measure_fault(cluster, client, event)
            stopped = set(range(self._arguments.nodes)) - cluster.nodes.keys()
            await self._start(cluster, stopped)
            await cluster.catch_up()

    async def _measure_fault(self, cluster: Cluster, client: Child | None, event: str) -> None:
        await cluster.find_leader()
        term = cluster.term
        ends_leader = event in ("kill", "lose", "stop", "freeze")
        if client:
            nodes = cluster.nodes.values()
            survivors = [node for node in nodes if not (ends_leader and node is cluster.leader)]
            # With a writer on each node, the writes alone would use all cores of a small machine.
            writers = {"client": Writer(client), "node": Writer(random.choice(survivors))}
        else:
            writers = {"node": Writer(*cluster.nodes.values())}
        async with writing(cluster, list(writers.values())):
            began = perf_counter()
            await self._cause(cluster, event)
            # The first acknowledgement can be a late one of the former leader.
            for _ in range(2):
                await asyncio.gather(*(writer.next_write() for writer in writers.values()))
        if ends_leader:
            await cluster.kill(cluster.leader_index)  # a frozen process still exists
        await cluster.find_leader()
        if not ends_leader and cluster.term != term:
            cluster.print_logs()  # they have the cause, and are deleted with the cluster
        for name, writer in writers.items():
            errors = writer.errors if client else None
            self._record(event, name, writer.longest_downtime(began), errors, cluster.term - term)

    async def _cause(self, cluster: Cluster, event: str) -> None:
        match event:
            case "kill":
                await cluster.leader.kill()
            case "lose":
                assert isinstance(cluster, NamespaceCluster)
                await cluster.lose(cluster.leader_index)
            case "stop":
                await cluster.leader.quit()
            case "freeze":
                os.kill(cluster.leader.pid, signal.SIGSTOP)
            case "none":
                await asyncio.sleep(_NO_FAULT_SECONDS)
            case "busy":
                log = cluster.leader.log.with_name("busy.txt")
                async with Children() as children:
                    for _ in range(_BUSY_PROCESSES):
                        await children.execute(sys.executable, "-c", _BUSY_PROGRAM, log=log)
                    await asyncio.sleep(self._arguments.busy_seconds)

    def _record(
        self, event: str, writer: str, seconds: float, errors: list[str] | None, new_terms: int
    ) -> None:
        sample = Sample(event, writer, self._system.title, 1000 * seconds, errors, new_terms)
        self._samples.append(sample)
        print(f"{sample.system}, {event}, {writer}: {sample.ms:,.0f} ms", flush=True)
