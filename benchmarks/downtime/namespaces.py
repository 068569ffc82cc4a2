"""Run each node in its own network namespace, so that its machine can be lost.

On loopback, the kernel answers for a frozen or killed process. A lost machine answers nothing.
Here each node has a virtual cable to a bridge. The bridge and the client are in a further
namespace. No namespace has a route to the outside.

The namespaces have no names. Each belongs to a process `cat`, which ends with this program. So the
kernel removes them, also after a crash.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Self

from benchmarks.driver import Cluster, InvalidRun, Program
from examples.support.children import Child

_SUBNET = "10.77.0"
_FIRST_PORT = 7200
_IS_ROOT = os.geteuid() == 0
#: Another user needs a user namespace for the right to change the network.
_CREATE_USER = () if _IS_ROOT else ("--user", "--map-root-user")
_ENTER_USER = () if _IS_ROOT else ("--user", "--preserve-credentials")


class Namespace:
    """A network namespace. `enter` is a command that executes the command after it there."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.enter = ("nsenter", f"--target={pid}", *_ENTER_USER, "--net")

    @classmethod
    @asynccontextmanager
    async def create(cls, parent: Namespace | None = None) -> AsyncIterator[Self]:
        """Provide a new namespace. With `parent`, the two can be connected."""
        unshare = (*parent.enter, "unshare") if parent else ("unshare", *_CREATE_USER)
        process = await _execute(*unshare, "--net", "cat")
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            # Before the echo, the process can still be in the network of the real machine.
            process.stdin.write(b"\n")
            if (line := await process.stdout.readline()) != b"\n":
                raise InvalidRun(f"cannot create a network namespace: {line.decode().strip()}")
            yield cls(process.pid)
        finally:
            process.stdin.close()
            await process.wait()

    async def ip(self, *commands: str) -> None:
        """Run commands of the program `ip` in this namespace."""
        process = await _execute(*self.enter, "ip", "-batch", "-")
        output, _ = await process.communicate("".join(f"{each}\n" for each in commands).encode())
        if process.returncode:
            raise InvalidRun(f"cannot configure a network namespace: {output.decode().strip()}")


async def _execute(*command: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


class NamespaceCluster(Cluster):
    """A cluster whose nodes have separate network stacks."""

    _switch: Namespace
    _machines: Sequence[Namespace]

    @classmethod
    @asynccontextmanager
    async def create(cls, program: Program, parent: Path, size: int) -> AsyncIterator[Self]:
        async with AsyncExitStack() as stack:
            switch = await stack.enter_async_context(Namespace.create())
            machines = [
                await stack.enter_async_context(Namespace.create(switch)) for _ in range(size)
            ]
            await _connect(switch, machines)
            cluster = await stack.enter_async_context(super().create(program, parent, size))
            cluster._switch = switch
            cluster._machines = machines
            cluster.addresses = [
                f"{_host(index)}:{_FIRST_PORT + port}"
                for port in range(program.ports_per_node)
                for index in range(size)
            ]
            yield cluster

    async def lose(self, index: int) -> None:
        """Let a node's machine lose its power: no packet reports the end of the process."""
        await self._switch.ip(f"link set cable{index} nomaster")
        await self.nodes[index].kill()

    async def start(self, index: int) -> Child:
        await self._switch.ip(f"link set cable{index} master bridge0")
        return await super().start(index)

    async def _spawn(self, name: str, index: int, directory: str, *command: str) -> Child:
        namespace = self._machines[index] if directory else self._switch
        # gRPC would use a proxy for these addresses. No system has TLS by default, as on loopback.
        proxies = [f"--unset={each}" for each in os.environ if each.lower().endswith("_proxy")]
        prefix = (*namespace.enter, "env", *proxies, "RAFTIFY_INSECURE=1")
        command = command or self._program.command
        return await super()._spawn(name, index, directory, *prefix, *command)


def _host(index: int) -> str:
    return f"{_SUBNET}.{index + 1}"


async def _connect(switch: Namespace, machines: Sequence[Namespace]) -> None:
    # Without its own hardware address, the bridge would change it when it loses a cable.
    await switch.ip(
        "link add bridge0 address 02:00:00:00:00:fe type bridge",
        f"address add {_SUBNET}.254/24 dev bridge0",
        "link set bridge0 up",
    )
    for index, machine in enumerate(machines):
        await switch.ip(
            f"link add cable{index} type veth peer name eth0 netns {machine.pid}",
            f"link set cable{index} up",
        )
        await machine.ip(
            f"address add {_host(index)}/24 dev eth0", "link set eth0 up", "link set lo up"
        )


async def why_unavailable() -> str:
    """Return why this machine cannot run a `NamespaceCluster`, or an empty string."""
    for program in ("unshare", "nsenter", "ip"):
        if shutil.which(program) is None:
            return f"network namespaces need Linux and the program {program}"
    try:
        async with Namespace.create() as switch, Namespace.create(switch) as machine:
            await _connect(switch, [machine])
    except InvalidRun as error:
        return str(error)
    return ""
