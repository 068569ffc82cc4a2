"""A `Testbed` of real processes in network namespaces, with LMDB, gRPC and a secret."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from examples.support.children import Child, Children
from raftify import RaftServiceClient, create_client
from raftify.testing.simulation import LinkConditions
from raftify.wire.report import Problem
from tests.robustness.chaos.gray.faults import OPERATOR
from tests.robustness.chaos.gray.packets import PacketNetwork
from tests.support.cli_process import CliProcess

_MEMBER = "tests.robustness.chaos.gray.member"


class Processes:
    """Several clusters share one network, so its machines have the name of `directory` in front."""

    def __init__(self, network: PacketNetwork, directory: Path) -> None:
        self.addresses: dict[str, str] = {}
        self._network, self._directory = network, directory
        self._members: dict[str, Child] = {}
        self._cli = CliProcess(under=network.prefix(self._machine(OPERATOR)))

    def _machine(self, name: str) -> str:
        return f"{self._directory.name}-{name}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        network, directory = self._network, self._directory
        directory.mkdir()
        async with AsyncExitStack() as stack:
            for name in "node1", "node2", "node3", OPERATOR:
                self.addresses[name] = await network.attach(self._machine(name))
                stack.push_async_callback(network.detach, self._machine(name))
            del self.addresses[OPERATOR]
            await stack.enter_async_context(self._cli)
            children = await stack.enter_async_context(Children())
            for name, address in self.addresses.items():
                self._members[name] = await children.spawn(
                    _MEMBER, name, str(directory / name), address, *self.addresses.values(),
                    log=directory / f"{name}.txt", under=network.prefix(self._machine(name)),
                )  # fmt: skip
            await asyncio.gather(*(member.call("ready") for member in self._members.values()))
            await self.status()
            yield

    def client(self, *addresses: str) -> RaftServiceClient:
        return create_client(addresses)

    async def status(self) -> list[Problem]:
        _, output, errors = await self._cli.run(
            "status", ",".join(self.addresses.values()), "--json"
        )
        assert output, errors
        return [Problem(**problem) for problem in json.loads(output)["problems"]]

    async def kill(self, name: str) -> None:
        await self._members[name].kill()

    async def set_link(self, source: str, target: str, conditions: LinkConditions) -> None:
        await self._network.set_link(self._machine(source), self._machine(target), conditions)

    async def set_frozen(self, name: str, *, is_frozen: bool) -> None:
        os.kill(self._members[name].pid, signal.SIGSTOP if is_frozen else signal.SIGCONT)

    async def block_apply(self, name: str) -> None:
        await self._members[name].call("block_apply")

    async def move_wall_clock(self, name: str, seconds: float) -> None:
        await self._members[name].call("move_wall_clock", seconds)

    async def slow_disk(self, name: str, seconds: float | None) -> None:
        await self._members[name].call("slow_disk", seconds)

    async def block_loop(self, name: str, seconds: float) -> None:
        await self._members[name].call("block_loop", seconds)
