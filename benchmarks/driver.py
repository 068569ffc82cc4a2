"""Start a cluster of any system, measure it, and check that the measurement is valid."""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from time import perf_counter
from typing import Self

from benchmarks.load import Round
from benchmarks.process import Setup
from examples.support.children import TOP, Child, ChildFailed, Children, free_ports
from examples.support.process_cluster import STEP_TIMEOUT_SECONDS, NodeState

RATE, P50, P99 = "per second", "p50 ms", "p99 ms"
LEADER_CPU, FOLLOWER_CPU = "leader, CPU µs", "each follower, CPU µs"
#: The default place for results and data. The temporary directory may be in memory.
RESULTS = TOP / "bench-results"
#: Duration of a warm-up relative to its measurement.
_WARM_UP = 0.2
_MEMBERS = 3


class InvalidRun(Exception):
    """A check has failed, so the measured values must not be used."""


@dataclass(frozen=True, slots=True)
class Program:
    """The command of the processes of a system. The default is raftify."""

    command: tuple[str, ...] = (sys.executable, "-m", "benchmarks.node")
    ports_per_node: int = 1


class Cluster:
    """The processes of one system. `acknowledged` is the number of all successful writes."""

    def __init__(self, program: Program, children: Children, directory: Path, size: int) -> None:
        self._program = program
        self._children = children
        self._directory = directory
        self.addresses = [f"127.0.0.1:{p}" for p in free_ports(size * program.ports_per_node)]
        #: The term at the last `find_leader`.
        self.term = 0
        self.nodes: dict[int, Child] = {}
        self.leader_index = 0
        self.acknowledged = 0

    @classmethod
    @asynccontextmanager
    async def create(cls, program: Program, parent: Path, size: int) -> AsyncIterator[Self]:
        """Provide a cluster whose nodes do not run yet, with its data below `parent`."""
        with tempfile.TemporaryDirectory(prefix="work-", dir=parent) as directory:
            async with Children() as children:
                cluster = cls(program, children, Path(directory), size)
                try:
                    yield cluster
                except (ChildFailed, InvalidRun):
                    cluster.print_logs()
                    raise

    @classmethod
    @asynccontextmanager
    async def open(cls, program: Program, parent: Path) -> AsyncIterator[Self]:
        """Run a new cluster with its data below `parent`. Call `check` at the end."""
        async with cls.create(program, parent, _MEMBERS) as cluster:
            for index in range(_MEMBERS):
                await cluster.start(index)
            await cluster.find_leader()
            yield cluster
            await cluster.check()

    @property
    def leader(self) -> Child:
        return self.nodes[self.leader_index]

    async def start_client(self, *command: str) -> Child:
        """Start a client, and wait until it answers. The default command is that of the system."""
        client = await self._spawn("client", self.leader_index, "", *command)
        await client.call("cpu")
        return client

    async def start(self, index: int) -> Child:
        data = self._directory / f"node-{index + 1}"
        data.mkdir(mode=0o700, exist_ok=True)
        self.nodes[index] = await self._spawn(data.name, index, str(data))
        return self.nodes[index]

    async def kill(self, index: int) -> None:
        await self.nodes.pop(index).kill()

    async def _spawn(self, name: str, index: int, directory: str, *command: str) -> Child:
        setup = Setup(index, self.addresses, directory)
        return await self._children.execute(
            *(command or self._program.command),
            json.dumps(asdict(setup)),
            log=self._directory / f"{name}.txt",
        )

    def print_logs(self) -> None:
        for path in sorted(self._directory.glob("*.txt")):
            lines = path.read_text(errors="replace").splitlines()[-20:]
            print(f"--- {path.name}", *lines, sep="\n", file=sys.stderr)

    async def _until(
        self, what: str, condition: Callable[[list[NodeState]], bool]
    ) -> list[NodeState]:
        deadline = perf_counter() + STEP_TIMEOUT_SECONDS
        while not condition(states := [await node.call("state") for node in self.nodes.values()]):
            if perf_counter() > deadline:
                raise InvalidRun(f"timed out while waiting for {what}: {states}")
            await asyncio.sleep(0.02)
        return states

    async def find_leader(self) -> None:
        """Wait until one node is the leader and all nodes have its term."""
        states = await self._until(
            "a leader",
            lambda states: (
                sum(s["leader"] for s in states) == len({s["term"] for s in states}) == 1
            ),
        )
        self.leader_index = next(i for i, s in zip(self.nodes, states, strict=True) if s["leader"])
        self.term = states[0]["term"]

    async def catch_up(self) -> list[NodeState]:
        """Wait until each running node has applied at least the acknowledged writes."""
        return await self._until(
            f"{self.acknowledged:,} applied writes on each node",
            lambda states: all(s["writes"] >= self.acknowledged for s in states),
        )

    async def check(self) -> None:
        """Wait until each running node has applied exactly the acknowledged writes.

        Raises:
            InvalidRun: a node has another number, or the leader has changed since `find_leader`.
        """
        states = await self.catch_up()
        if any(s["term"] != self.term for s in states):
            raise InvalidRun(f"the leader of term {self.term} was replaced: {states}")
        if any(s["writes"] != self.acknowledged for s in states):
            raise InvalidRun(f"only {self.acknowledged:,} writes were acknowledged: {states}")

    async def load(self, source: Child, command: str, *arguments: object) -> Round:
        """Run a command that returns a `Round`, and count its writes."""
        result: Round = await source.call(command, *arguments)
        if command == "write":
            self.acknowledged += result["acknowledged"]
        return result

    async def measure(
        self, source: Child, command: str, in_flight: int, seconds: float
    ) -> dict[str, float]:
        """Run `command` after a warm-up. Return rate, latency and the CPU time for one request."""
        processes = list(self.nodes.values())
        await self.load(source, command, in_flight, _WARM_UP * seconds)
        await self.check()
        before = await _cpu_seconds(processes)
        result = await self.load(source, command, in_flight, seconds)
        # The CPU time includes the remaining work of a slow follower.
        await self.check()
        used = {
            process: 1e6 * (end - start) / result["acknowledged"]
            for process, start, end in zip(
                processes, before, await _cpu_seconds(processes), strict=True
            )
        }
        return {
            RATE: result["per_second"],
            P50: result["p50_ms"],
            P99: result["p99_ms"],
            LEADER_CPU: used.pop(self.leader),
            FOLLOWER_CPU: fmean(used.values()),
        }


async def _cpu_seconds(processes: Sequence[Child]) -> list[float]:
    return [await process.call("cpu") for process in processes]
