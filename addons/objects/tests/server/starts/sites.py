"""Members of `raftify-cli serve` that run copies of `gate.py` and of both packages."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import raftify
import raftify_objects
from addons.objects.tests.server.starts import gate
from addons.objects.tests.server.starts.gate import Gate
from raftify_objects import Client
from raftify_objects.problems import ObjectsProblem
from tests.support.ports import free_address
from tests.support.process_tree import TIMEOUT, children, eventually, is_alive
from tests.support.programs import program, read_until

#: The CLI with a faster start, and with the memory of a small container.
_PROGRAM = """
import runpy
from raftify_objects.server import children
vars(children).update(memory_limit=lambda: 512 << 20, _MAX_DELAY=0.25)
runpy.run_module("raftify.cli.main", run_name="__main__")
"""


@dataclass
class Site:
    """The members by their addresses, and the directory of their code."""

    directory: Path
    members: dict[str, Process]
    client: Client[Gate]

    @contextmanager
    def flag(self, name: str) -> Iterator[None]:
        """Let each import of `gate.py` find the file `name`."""
        (self.directory / name).touch()
        try:
            yield
        finally:
            (self.directory / name).unlink()

    @contextmanager
    def replaced(self, name: str, old: str, new: str) -> Iterator[None]:
        file = self.directory / name
        text = file.read_text()
        assert old in text
        file.write_text(text.replace(old, new))
        try:
            yield
        finally:
            file.write_text(text)

    def _unused(self, mark: str) -> Iterator[int]:
        """Yield the children that have left the file `mark`, and have no shared mapping yet."""
        for member in self.members.values():
            for pid in children(member.pid):
                with suppress(OSError):
                    is_unused = " rw-s " not in Path(f"/proc/{pid}/maps").read_text()
                    if is_unused and is_alive(pid) and (self.directory / f"{mark}-{pid}").exists():
                        yield pid

    async def spares(self, mark: str = "ready") -> list[int]:
        """Wait until the spare of each member is "ready" or "hanging". Return their ids."""
        await eventually(lambda: len([*self._unused(mark)]) == len(self.members))
        return [*self._unused(mark)]

    async def wait_for_problem(self, text: str) -> None:
        """Wait until each member reports `text` as the reason for which it avoids leading."""
        async with asyncio.timeout(TIMEOUT):
            for address in self.members:
                while text not in await self.problem(address):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.05)

    async def problem(self, address: str) -> str:
        async with Client(Gate, cluster=address) as client:
            problems = (await client.raft.metrics()).problems
        return " ".join(each.text for each in problems if each.kind == ObjectsProblem.COMMANDS)

    async def recover(self) -> None:
        """Wait until no member has a problem."""
        async with asyncio.timeout(TIMEOUT):
            for address in self.members:
                while await self.problem(address):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.05)


async def kill(*pids: int) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    await eventually(lambda: not any(map(is_alive, pids)))


@asynccontextmanager
async def open_site(directory: Path, size: int = 1) -> AsyncIterator[Site]:
    for package in (raftify, raftify_objects):
        shutil.copytree(package.__path__[0], directory / package.__name__)
    shutil.copy(gate.__file__, directory)
    (directory / "price").write_text("120")
    addresses = [free_address() for _ in range(size)]
    async with AsyncExitStack() as stack:
        members = {}
        for number, address in enumerate(addresses):
            # `under` gives a new interpreter, which imports the copies. With the long election
            # timeout, a busy machine does not change the leader.
            serve = program(
                "-c", _PROGRAM, "serve", "gate:Gate", "--setup=gate:set_up", f"--address={address}",
                f"--cluster={','.join(addresses)}", f"--data-dir=data{number}", cwd=directory,
                stderr=None, under=["env"], RAFTIFY_RAFT_CONFIG__ELECTION_TICK="50",
            )  # fmt: skip
            members[address] = await stack.enter_async_context(serve)
        for member in members.values():
            await read_until(member, " serves ")
        client = await stack.enter_async_context(Client(Gate, cluster=addresses))
        yield Site(directory, members, client.with_options(timeout=TIMEOUT))
