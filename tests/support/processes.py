"""Nodes in their own processes, for tests that kill them."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Self

from raftify.api.client.client import create_client
from raftify.errors import RaftifyError
from raftify.settings.config import Config
from tests.support.ports import free_address
from tests.support.programs import end, start_python

START_SECONDS = 40


class NodeProcess:
    """A process that runs `node_program`."""

    def __init__(self, address: str, log_dir: Path, arguments: list[str]) -> None:
        self.address = address
        self.log_dir = log_dir
        self.arguments = arguments
        self.node_id = 0
        self._process: asyncio.subprocess.Process | None = None

    @property
    def process(self) -> asyncio.subprocess.Process:
        assert self._process is not None
        return self._process

    async def start(self) -> None:
        options = ["--address", self.address, "--log-dir", str(self.log_dir), *self.arguments]
        self._process = await start_python(
            "-m", "tests.support.node_program", *options, stderr=None
        )
        self.node_id = int(await self._read("ready"))

    async def _read(self, kind: str) -> Any:
        assert self.process.stdout is not None
        async with asyncio.timeout(START_SECONDS):
            line = await self.process.stdout.readline()
        assert line, f"the node at {self.address} exited with code {await self.process.wait()}"
        actual_kind, value = json.loads(line)
        assert actual_kind == kind
        return value

    async def ask(self, command: str) -> Any:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{command}\n".encode())
        await self.process.stdin.drain()
        return await self._read(command)

    async def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.process.send_signal(signal.SIGKILL)
        await self.process.wait()

    async def quit(self) -> int:
        assert self.process.stdin is not None
        self.process.stdin.close()
        async with asyncio.timeout(START_SECONDS):
            return await self.process.wait()

    async def end(self) -> None:
        if self._process is not None:
            await end(self._process)


class ProcessCluster:
    """A cluster of processes in `directory`."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory = directory
        self.settings = json.dumps(settings)
        self.nodes: list[NodeProcess] = []
        self.client_config = Config()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await asyncio.gather(*(node.end() for node in self.nodes))

    async def add(self, *arguments: str, address: str | None = None) -> NodeProcess:
        address = address or free_address()
        name = f"node-{len(self.nodes) + 1}"
        all_arguments = [*arguments, "--settings", self.settings]
        node = NodeProcess(address, self.directory / name, all_arguments)
        self.nodes.append(node)
        await node.start()
        return node

    async def grow_to(self, size: int) -> None:
        first_node = await self.add()
        for _ in range(size - 1):
            await self.add("--peer", first_node.address)

    async def leader(self, timeout: float = 30) -> NodeProcess:
        """Return the leader when a quorum has confirmed it."""
        alive = [n for n in self.nodes if n.process.returncode is None]
        async with create_client(
            [n.address for n in alive], timeout=timeout, config=self.client_config
        ) as client:
            await client.read_index()
            view = await client.get_cluster_view()
            return next(n for n in self.nodes if n.node_id == view.leader_id)

    async def dumps(self) -> list[dict[str, Any]]:
        """Return the states of all nodes when they have applied all committed entries."""
        async with create_client(
            [n.address for n in self.nodes], timeout=30, config=self.client_config
        ) as client:
            index = await client.read_index()
        return [await self._dump_at(node, index) for node in self.nodes]

    async def _dump_at(self, node: NodeProcess, index: int) -> dict[str, Any]:
        async with asyncio.timeout(30):
            while True:
                dump: dict[str, Any] = await node.ask("dump")
                if dump["applied"] >= index:
                    return dump
                await asyncio.sleep(0.05)


class Writer:
    """Proposes numbered entries sequentially, and records which were acknowledged.

    It waits `pause` seconds after each entry. Without a pause, the cluster uses all processors.
    """

    def __init__(
        self, addresses: list[str], name: str, config: Config | None = None, *, pause: float = 0.0
    ) -> None:
        self.acknowledged: list[str] = []
        self.unknown: list[str] = []
        self.progress = asyncio.Event()
        self._addresses = addresses
        self._name = name
        self._config = config
        self._pause = pause
        self._stop = False

    async def run(self) -> None:
        number = 0
        async with create_client(self._addresses, timeout=20, config=self._config) as client:
            while not self._stop:
                number += 1
                entry = f"{self._name}-{number}"
                try:
                    await client.propose(entry.encode())
                except RaftifyError:
                    self.unknown.append(entry)
                else:
                    self.acknowledged.append(entry)
                self.progress.set()
                await asyncio.sleep(self._pause)

    async def until(self, count: int) -> None:
        """Wait until `count` more entries have been acknowledged."""
        target = len(self.acknowledged) + count
        async with asyncio.timeout(60):
            while len(self.acknowledged) < target:
                self.progress.clear()
                await self.progress.wait()

    def stop(self) -> None:
        self._stop = True


def check_writes(dumps: list[dict[str, Any]], writers: list[Writer]) -> None:
    """Check that all nodes have applied each acknowledged write once, and in the same order."""
    acknowledged = {entry for writer in writers for entry in writer.acknowledged}
    sent = acknowledged | {entry for writer in writers for entry in writer.unknown}
    assert acknowledged
    for dump in dumps:
        assert acknowledged <= set(dump["order"])
        assert set(dump["order"]) <= sent
        assert set(dump["counts"].values()) == {1}
        assert dump["order"] == dumps[0]["order"]


async def write_while(
    cluster: ProcessCluster, act: Callable[[list[Writer]], Awaitable[None]]
) -> list[Writer]:
    """Run four writers during `act(writers)`. Return the writers."""
    addresses = [node.address for node in cluster.nodes]
    writers = [Writer(addresses, f"w{i}") for i in range(4)]
    tasks = [asyncio.create_task(writer.run()) for writer in writers]
    try:
        await asyncio.gather(*(writer.until(20) for writer in writers))
        await act(writers)
        await asyncio.gather(*(writer.until(20) for writer in writers))
    finally:
        for writer in writers:
            writer.stop()
        await asyncio.gather(*tasks)
    return writers
