"""A cluster of `raftify-cli serve` processes, which a test can kill and freeze."""

from __future__ import annotations

from asyncio.subprocess import Process
from contextlib import AsyncExitStack
from pathlib import Path

from tests.support.cli_process import ROOT
from tests.support.example_processes import program, read_until
from tests.support.ports import free_address


class Servers(AsyncExitStack):
    """Ends all of its processes at the end of the block. `environment` applies to all of them."""

    def __init__(self, directory: Path, **environment: str) -> None:
        super().__init__()
        self._directory, self._environment = directory, environment
        self.addresses = [free_address() for _ in range(3)]
        self.nodes: dict[str, Process] = {}

    async def cli(self, *arguments: str) -> Process:
        started = program("-m", "raftify.cli.main", *arguments, cwd=ROOT, **self._environment)
        return await self.enter_async_context(started)

    async def spawn(self, address: str, *options: str) -> None:
        self.nodes[address] = await self.cli(
            "serve", "examples.bank.v1:Bank", f"--address={address}", "--log-level=error",
            f"--cluster={','.join(self.addresses)}", f"--data-dir={self._directory / address}",
            *options,
        )  # fmt: skip

    async def start(self) -> None:
        for address in self.addresses:
            await self.spawn(address)
        for node in self.nodes.values():
            await read_until(node, " serves ")

    async def console(self, *options: str) -> tuple[Process, str]:
        """Start `raftify-cli console`. Returns the process and the URL."""
        listen = free_address()
        process = await self.cli("console", self.addresses[0], f"--listen={listen}", *options)
        await read_until(process, listen)
        return process, f"http://{listen}/"
