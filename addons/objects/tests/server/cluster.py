"""Three processes with a `Node` each, and their clients."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from os import environ
from pathlib import Path
from typing import Generic, TypeVar

from addons.objects.tests.server import member
from addons.objects.tests.server.ledger import Ledger
from addons.objects.tests.support.states import read_one_member
from examples.support.children import TOP
from raftify.errors import PeerUnreachable
from raftify_objects import Client
from tests.support.forked_python import PYTHON
from tests.support.ports import free_address
from tests.support.programs import end, read_until

L = TypeVar("L", bound=Ledger)
T = TypeVar("T")
MEMBERS = range(3)
TIMEOUT = 45


class ThreeProcesses(Generic[L]):
    """`pythons` and `environments` apply to the next start of each member."""

    def __init__(self, kind: type[L], directory: Path, runner: str) -> None:
        self._kind, self._runner = kind, runner
        self.directories = [directory / str(i) for i in MEMBERS]
        self.addresses = [free_address() for _ in MEMBERS]
        # Forks have the same string hashes, so one member is a new interpreter.
        self.pythons = [PYTHON, PYTHON, (sys.executable,)]
        self.environments = [dict[str, str]() for _ in MEMBERS]
        self.processes: dict[int, Process] = {}
        self.ids: dict[int, int] = {}
        self.clients = [Client(kind, cluster=a) for a in self.addresses]
        self.client = Client(kind, cluster=self.addresses).with_options(timeout=TIMEOUT)

    async def start(self, *members: int) -> None:
        for i in members:
            self.processes[i] = await asyncio.create_subprocess_exec(
                *self.pythons[i], "-m", member.__name__,
                f"{self._kind.__module__}:{self._kind.__name__}", self.addresses[i],
                ",".join(self.addresses), self.directories[i], self._runner,
                stdin=PIPE, stdout=PIPE, cwd=TOP, env={**environ, **self.environments[i]},
            )  # fmt: skip
        for i in members:
            self.ids[i] = int(await read_until(self.processes[i], "\n"))

    async def restart(self, i: int, **environment: str) -> None:
        """Stop a member cleanly, and start it again."""
        self.processes[i].terminate()
        assert await self.processes[i].wait() == 0
        await end(self.processes[i])
        self.environments[i].update(environment)
        await self.start(i)

    async def kill(self, *members: int) -> None:
        assert [self.processes[i].returncode for i in members] == [None] * len(members)
        await asyncio.gather(*(end(self.processes[i]) for i in members))

    async def leader(self) -> int:
        pid, parent = await self.client.call(Ledger.processes)
        if self._runner == "child":
            pid = parent
        return next(i for i in MEMBERS if self.processes[i].pid == pid)

    async def elect(self, i: int) -> None:
        if await self.leader() != i:
            await self.client.raft.admin.transfer_leader(self.ids[i], timeout=TIMEOUT)
        assert await self.leader() == i

    async def wait_for_voters(self) -> None:
        """Wait until a member with a new id has replaced its old one."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                now = (await self.client.raft.metrics()).membership.conf_state
                if {*now.voters} == {*self.ids.values()} and not now.voters_outgoing:
                    return
                await asyncio.sleep(0.05)

    async def agreed(self, query: Callable[[L], T]) -> T:
        """Return the result of `query`, which each member must give from its own records."""
        _, revision = await self.client.read(Ledger.position)
        first, *others = [await self._read(i, revision, query) for i in MEMBERS]
        assert others == [first, first]
        return first

    async def _read(self, i: int, revision: int, query: Callable[[L], T]) -> T:
        address = self.addresses[i]
        async with asyncio.timeout(TIMEOUT):
            while True:
                assert self.processes[i].returncode is None
                with suppress(PeerUnreachable):  # it has no data yet, or rebuilds its records
                    pid, applied = await read_one_member(self._kind, address, Ledger.position)
                    if self._runner == "child":
                        pid = parent_of(pid)
                    assert pid == self.processes[i].pid
                    if applied >= revision:
                        return await read_one_member(self._kind, address, query)
                await asyncio.sleep(0.02)  # another process applies the entries


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@asynccontextmanager
async def three_processes(
    kind: type[L], directory: Path, runner: str = "thread"
) -> AsyncIterator[ThreeProcesses[L]]:
    """Yield a cluster that is not started. End its processes and clients after the block."""
    cluster = ThreeProcesses(kind, directory, runner)
    try:
        yield cluster
    finally:
        await asyncio.gather(*map(end, cluster.processes.values()))
        await asyncio.gather(*(client.close() for client in (cluster.client, *cluster.clients)))
