"""A cluster with faults, and functions that run external programs."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from time import monotonic

import pytest

from benchmarks.coordination import SERVERS
from benchmarks.driver import Cluster

FAULTS = ("SIGKILL", "SIGSTOP")
#: Adds a duration in seconds to the table at the end of the run.
Report = Callable[[str, float], None]


class Servers(Cluster):
    """Three members of raftify or etcd."""

    @property
    def is_etcd(self) -> bool:
        return self._program is SERVERS["etcd"]

    @property
    def endpoints(self) -> list[str]:
        return self._addresses[:3]

    @property
    def gateways(self) -> list[str]:
        return self.endpoints if self.is_etcd else self._addresses[3:]

    async def check(self) -> None:
        """Check that all members run and have logged no exception. Writes are not counted."""
        await self.find_leader()
        for node in self.nodes.values():
            assert "Traceback" not in node.log.read_text(), node.log.read_text()

    @asynccontextmanager
    async def failed_leader(self, fault: str) -> AsyncIterator[None]:
        """Send a signal to the leader and wait for a new one. Restore the member at the end."""
        await self.find_leader()
        index = self.leader_index
        node = self.nodes.pop(index)
        os.kill(node.pid, signal.Signals[fault])
        await self.find_leader()
        yield
        if fault == "SIGKILL":
            await self.start(index)
        else:
            os.kill(node.pid, signal.SIGCONT)
            self.nodes[index] = node
        await self.find_leader()


def require(program: str | Path, advice: str) -> str:
    """Return the path of a program, or fail the test with `advice`."""
    return shutil.which(program) or pytest.fail(f"{program} is missing: {advice}", pytrace=False)


@asynccontextmanager
async def started(*command: str | Path) -> AsyncIterator[Process]:
    """Run a program during the block."""
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=STDOUT)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate(b"\n")


async def run(*command: str | Path, stdin: str = "", succeeds: bool | None = True) -> str:
    """Return the output of a program. Check its exit code unless `succeeds` is None."""
    async with started(*command) as process:
        output = (await process.communicate(stdin.encode()))[0].decode().strip()
    assert succeeds in (None, process.returncode == 0), f"{command}\n{output}"
    return output


async def until(what: str, condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll an external program until `condition` is true."""
    deadline = monotonic() + 90
    while not await condition():
        assert monotonic() < deadline, f"timed out while waiting for {what}"
        await asyncio.sleep(0.1)
