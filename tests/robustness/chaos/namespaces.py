"""Machines as network namespaces on a bridge, with separate network stacks of the kernel.

To block one direction, the sender gets a permanent neighbour entry with a wrong hardware address of
the receiver. Its frames are lost without an error, and no connection is reset, as with a failed
switch. This requires neither a firewall nor routing rules.

The program itself runs in new namespaces (see `enter`), so that the kernel removes everything when
its last process exits.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys

from tests.support.network.interface import Network

#: Without the prefix RAFTIFY_, because `Config.load` would read it as a setting.
_ENTERED = "CHAOS_ENTERED"
_BRIDGE = "chaos0"
_PORT = 7000
#: A hardware address that no machine has.
_UNUSED_ADDRESS = "02:00:00:00:ff:ff"
#: Bandwidth of a slow link if the kernel cannot delay packets: 25 KB/s.
_SLOW_RATE = "200kbit"
_TRIAL = """
set -e
ip link set lo up
ip link add try0 type bridge
ip link add try1 type veth peer name try2
mount -t tmpfs none /run
ip netns add try
"""


class CommandFailed(RuntimeError):
    """A system command failed. The message contains its error output."""


def enter() -> str:
    """Restart this program in new network and mount namespaces, if the system supports that.

    Returns:
        "" in the restarted program, or the reason why namespaces are not available.
    """
    if os.environ.get(_ENTERED):
        # It is down in a new namespace. A run without a `NamespaceNetwork` needs it, too.
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return ""
    if sys.platform != "linux":
        return "network namespaces need Linux"
    for tool in ("unshare", "ip", "nsenter", "mount", "ss"):
        if shutil.which(tool) is None:
            return f"the program `{tool}` is missing"
    unshare = ["unshare", "--net", "--mount", "--propagation", "private"]
    if os.geteuid() != 0:
        unshare += ["--user", "--map-root-user"]
    trial = subprocess.run(
        [*unshare, "sh", "-c", _TRIAL], capture_output=True, text=True, check=False
    )
    if trial.returncode != 0:
        last = (trial.stderr.strip() or "no reason given").splitlines()[-1]
        return f"this system allows no network namespaces: {last}"
    os.environ[_ENTERED] = "1"
    module = sys.modules["__main__"].__spec__
    assert module is not None
    name = module.name.removesuffix(".__main__")
    os.execvp(unshare[0], [*unshare, sys.executable, "-m", name, *sys.argv[1:]])
    raise AssertionError("another program runs now")


class NamespaceNetwork(Network):
    """A network of namespaces. Requires a successful call of `enter`."""

    kind = "network namespaces"

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._next = 1
        self._can_delay: bool | None = None

    async def open(self) -> None:
        # `ip netns` stores the names of namespaces in /run.
        await run("mount", "-t", "tmpfs", "none", "/run")
        await run("ip", "link", "add", _BRIDGE, "type", "bridge")
        await run("ip", "address", "add", "10.77.0.1/16", "dev", _BRIDGE)
        await run("ip", "link", "set", _BRIDGE, "up")

    async def close(self) -> None:
        for name in list(self._numbers):
            await self.detach(name)
        await run("ip", "link", "delete", _BRIDGE, check=False)
        await run("umount", "/run", check=False)

    async def attach(self, name: str) -> str:
        number, self._next = self._next, self._next + 1
        self._numbers[name] = number
        outside = f"veth{number}"
        await run("ip", "netns", "add", name)
        await run(
            "ip", "link", "add", outside, "type", "veth",
            "peer", "name", "eth0", "netns", name, "address", _hardware(number),
        )  # fmt: skip
        await run("ip", "link", "set", outside, "master", _BRIDGE, "up")
        await run("ip", "-n", name, "address", "add", f"{_host(number)}/16", "dev", "eth0")
        await run("ip", "-n", name, "link", "set", "eth0", "up")
        await run("ip", "-n", name, "link", "set", "lo", "up")
        return f"{_host(number)}:{_PORT}"

    async def detach(self, name: str) -> None:
        number = self._numbers.pop(name)
        # Otherwise the device would exist until the last socket in the namespace is closed.
        await run("ip", "link", "delete", f"veth{number}")
        await run("ip", "netns", "delete", name)

    def prefix(self, name: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{name}"]

    def routes(self, name: str) -> dict[str, str]:
        return {}

    async def cut(self, source: str, target: str) -> None:
        await self._set_neighbour(source, target, _UNUSED_ADDRESS)

    async def restore(self, source: str, target: str) -> None:
        await self._set_neighbour(source, target, _hardware(self._numbers[target]))

    async def _set_neighbour(self, source: str, target: str, hardware: str) -> None:
        await run(
            "ip", "-n", source, "neighbour", "replace", _host(self._numbers[target]),
            "lladdr", hardware, "dev", "eth0", "nud", "permanent",
        )  # fmt: skip

    async def slow(self, name: str, seconds: float) -> None:
        tc = ["tc", "-n", name, "qdisc"]
        if seconds == 0:
            await run(*tc, "delete", "dev", "eth0", "root", check=False)
            return
        if self._can_delay is not False:
            delay = ["netem", "delay", f"{1000 * seconds:.0f}ms"]
            self._can_delay = await run(*tc, "replace", "dev", "eth0", "root", *delay, check=False)
        if not self._can_delay:
            narrow = ["tbf", "rate", _SLOW_RATE, "burst", "4kb", "latency", "2s"]
            await run(*tc, "replace", "dev", "eth0", "root", *narrow)

    async def reset(self, name: str) -> None:
        # This needs a kernel with CONFIG_INET_DIAG_DESTROY, which the usual distributions have.
        await run(*self.prefix(name), "ss", "--kill", "--tcp", "state", "established")


async def run(*command: str, check: bool = True) -> bool:
    """Run a system command and return True if it succeeded.

    Raises:
        CommandFailed: the command failed and `check` is set.
    """
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
    )
    _, errors = await process.communicate()
    if check and process.returncode != 0:
        raise CommandFailed(f"{' '.join(command)}: {errors.decode().strip()}")
    return process.returncode == 0


def _host(number: int) -> str:
    return f"10.77.{number // 250 + 1}.{number % 250 + 1}"


def _hardware(number: int) -> str:
    return f"02:00:00:00:{number // 256:02x}:{number % 256:02x}"
