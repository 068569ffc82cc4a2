"""A node of an example with an HTTP API, in its own process."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Mapping, Sequence
from io import BytesIO
from pathlib import Path
from typing import Self

import aiohttp

from tests.support.ports import free_ports
from tests.support.programs import end, start_python

START_SECONDS = 60.0
#: For tests that expect no warning. With short ticks, a node warns if a busy machine freezes it.
LONG_TICK = ("--tick", "0.5")


class WebNode:
    """The addresses, the directory and the process of a node."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        """`python arguments...` starts the node. {raft}, {http} and {dir} are replaced."""
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.raft_addr, self.http_addr = (f"127.0.0.1:{port}" for port in free_ports(2))
        #: The value of --cluster.
        self.cluster = self.raft_addr
        self._arguments = [
            argument.format(raft=self.raft_addr, http=self.http_addr, dir=directory / "log")
            for argument in arguments
        ]
        self._process: asyncio.subprocess.Process | None = None
        #: The standard output of the last process, as far as it was read.
        self.output = b""

    @property
    def process(self) -> asyncio.subprocess.Process:
        """The last process, which may have exited."""
        assert self._process is not None, "the node was not started"
        return self._process

    def start_options(self) -> list[str]:
        """Return the options that each start adds to the arguments."""
        return ["--cluster", self.cluster, "--tick", "0.05"]

    async def spawn(self, *options: str) -> None:
        """Start the program. Do not wait until it serves HTTP."""
        self.output = b""
        arguments = [*self._arguments, *self.start_options(), *options]
        with (self.directory / "stderr.txt").open("wb") as errors:
            self._process = await start_python(*arguments, stderr=errors)

    async def start(self, *options: str) -> None:
        await self.spawn(*options)
        await self.wait_for_http()

    async def wait_for_http(self) -> None:
        """Wait until the program reports that it serves HTTP."""
        stdout = self.process.stdout
        assert stdout is not None
        async with asyncio.timeout(START_SECONDS):
            while line := await stdout.readline():
                self.output += line
                if b"serves HTTP" in line:
                    return
        raise AssertionError(f"the node exited before it served HTTP: {self.errors()}")

    def errors(self) -> str:
        return (self.directory / "stderr.txt").read_text()

    async def wait_for_exit(self) -> int:
        """Wait until the process exits. Return its exit code."""
        async with asyncio.timeout(START_SECONDS):
            rest, _ = await self.process.communicate()
        self.output += rest
        assert self.process.returncode is not None
        return self.process.returncode

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send a signal and wait until the process exits. Return its exit code."""
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(number)
        return await self.wait_for_exit()

    async def cannot_start(self, *options: str) -> str:
        """Check that the start fails with code 2 and a one-line message. Return the message."""
        await self.spawn(*options)
        assert await self.wait_for_exit() == 2, self.errors()
        assert "Traceback" not in self.errors()
        assert b"serves HTTP" not in self.output
        name = self._arguments[1].split(".")[1]
        # There may be log lines of the node, which start with a time.
        (line,) = [line for line in self.errors().splitlines() if line.startswith(f"{name}: ")]
        return line

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        if self._process is not None:
            await end(self._process)

    async def request(
        self, method: str, path: str, body: bytes | None = None
    ) -> tuple[int, str, Mapping[str, str]]:
        """Return status, body and headers of one request."""
        timeout = aiohttp.ClientTimeout(total=START_SECONDS)
        url = f"http://{self.http_addr}{path}"
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.request(method, url, data=None if body is None else BytesIO(body)) as response,
        ):
            return response.status, await response.text(), response.headers


async def start_cluster(nodes: Sequence[WebNode], *options: str) -> None:
    """Start new nodes, which create a cluster."""
    for node in nodes:
        node.cluster = ",".join(other.raft_addr for other in nodes)
    await asyncio.gather(*(node.start(*options) for node in nodes))
