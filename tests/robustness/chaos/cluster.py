"""The machines of a chaos test. The cluster starts, kills, replaces and monitors them."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from examples.support.children import Child, ChildFailed, Children
from tests.robustness.chaos.exit_codes import NOT_JOINED
from tests.robustness.chaos.volumes import Directory
from tests.support.network.interface import Network

#: Maximum time for the cluster to recover after a fault has ended, in seconds.
RECOVERY_TIMEOUT = 60.0
_STATE_TIMEOUT = 5.0
_LEAVE_TIMEOUT = 20.0
#: Frequent snapshots and log compaction, and fast detection of stalled disks.
SETTINGS: dict[str, Any] = {
    "snapshot_entries": 400,
    "snapshot_keep_entries": 100,
    "disk_stall_timeout": 1.0,
    "entry_cache_bytes": 1 << 20,
}


class NotRecovered(Exception):
    """The cluster did not recover from a fault, or a node exited unexpectedly."""


@dataclass
class Machine:
    """A machine with an address and a disk, on which a node can run."""

    name: str
    address: str
    volume: Directory
    child: Child | None = None
    node_id: int = 0

    @property
    def log_dir(self) -> Path:
        return self.volume.path / "log"

    @property
    def running(self) -> bool:
        return self.child is not None and self.child.running

    @property
    def node(self) -> Child:
        """The process of the node.

        Raises:
            ChildFailed: no node is running.
        """
        if self.child is None:
            raise ChildFailed(
                "ChildGone", f"{self.name} is down", rejected=False, outcome_unknown=True
            )
        return self.child


@dataclass
class Cluster:
    """All machines by name. `directory` contains their disks and the logs of the nodes."""

    network: Network
    create_volume: Callable[[Path], Directory]
    directory: Path
    children: Children
    machines: dict[str, Machine] = field(default_factory=dict)
    #: The nodes run a `SqliteStateMachine`.
    in_sqlite: bool = False
    _machine_count: int = 0

    async def form(self, size: int) -> None:
        for _ in range(size):
            await self.start(await self.add_machine())

    async def add_machine(self) -> Machine:
        """Create a machine with an empty disk, without starting a node."""
        self._machine_count += 1
        name = f"m{self._machine_count}"
        volume = self.create_volume(self.directory / name)
        await volume.open()
        machine = Machine(name, await self.network.attach(name), volume)
        self.machines[name] = machine
        for other in self.running():
            await other.node.call("routes", self.network.routes(other.name))
        return machine

    async def remove_machine(self, machine: Machine) -> None:
        """Remove a machine and its disk."""
        await self.end(machine)
        del self.machines[machine.name]
        await self.network.detach(machine.name)
        await machine.volume.close()

    async def start(self, machine: Machine, **settings: Any) -> None:
        """Start the node and wait until it is a member and responds.

        Raises:
            ChildFailed: the node exited.
        """
        child = await self._spawn(machine, settings)
        await self._wait_until_member(machine, child)

    async def try_to_join(self, machine: Machine) -> bool:
        """Start a node that joins the cluster. Return True if it became a member.

        Raises:
            NotRecovered: the node exited for another reason than an unsuccessful join.
        """
        child = await self._spawn(machine, {})
        try:
            await self._wait_until_member(machine, child)
        except ChildFailed:
            await self._check_exit_code(machine, child, NOT_JOINED)
            return False
        return True

    async def _wait_until_member(self, machine: Machine, child: Child) -> None:
        state = await child.call("state", timeout=RECOVERY_TIMEOUT)
        # From now on, the clients use this node.
        machine.child, machine.node_id = child, state["node_id"]

    async def start_and_kill(self, machine: Machine, seconds: float) -> None:
        """Start the node and kill it after `seconds`, regardless of its progress.

        Raises:
            NotRecovered: the node had already exited.
        """
        child = await self._spawn(machine, {})
        await asyncio.sleep(seconds)
        await child.kill()
        await self._check_exit_code(machine, child, -signal.SIGKILL)

    async def _spawn(self, machine: Machine, settings: dict[str, Any]) -> Child:
        arguments = [
            "--raft-addr", machine.address,
            "--log-dir", str(machine.log_dir),
            "--settings", json.dumps({**SETTINGS, **settings}),
            "--routes", json.dumps(self.network.routes(machine.name)),
            *["--sqlite"] * self.in_sqlite,
        ]  # fmt: skip
        others = [m for m in self.running() if m is not machine]
        if machine.node_id == 0 and others:
            arguments += ["--peer-addr", others[0].address]
        return await self.children.spawn(
            "tests.robustness.chaos.node",
            *arguments,
            log=self.directory / f"{machine.name}.txt",
            under=self.network.prefix(machine.name),
        )

    async def leave(self, machine: Machine) -> None:
        """Remove the node from the cluster and wait until it has exited.

        The node may exit before it responds to the command.

        Raises:
            ChildFailed: the removal failed.
            NotRecovered: the node exited with an error.
        """
        child = machine.node
        try:
            await child.call("leave", _LEAVE_TIMEOUT, timeout=2 * _LEAVE_TIMEOUT)
        except ChildFailed as error:
            if error.kind != "ChildGone":
                raise
        machine.child = None
        code = await child.quit()
        if code != 0:
            raise NotRecovered(f"{machine.name} exited with code {code} while leaving the cluster")

    async def kill(self, machine: Machine) -> None:
        """Kill the node with SIGKILL, if one is running.

        Raises:
            NotRecovered: the node had already exited.
        """
        child, machine.child = machine.child, None
        if child is not None:
            await child.kill()
            await self._check_exit_code(machine, child, -signal.SIGKILL)

    async def end(self, machine: Machine) -> None:
        """Stop the node normally, if one is running.

        Raises:
            NotRecovered: it had already exited, or exited with an error.
        """
        await self.stop_with_code(machine, 0)

    async def stop_with_code(self, machine: Machine, code: int) -> None:
        """Stop the node, if one is running, and check its exit code.

        Raises:
            NotRecovered: the exit code is not `code`.
        """
        child, machine.child = machine.child, None
        if child is not None:
            await self._check_exit_code(machine, child, code)

    async def _check_exit_code(self, machine: Machine, child: Child, code: int) -> None:
        actual = await child.quit()
        if actual != code:
            raise NotRecovered(
                f"{machine.name} exited with code {actual} instead of {code}; see {child.log}"
            )

    def running(self) -> list[Machine]:
        return [m for m in self.machines.values() if m.running]

    async def states(self, of: Sequence[Machine] = ()) -> dict[str, dict[str, Any]]:
        """Return the states of the nodes that respond, by machine name.

        Only the machines `of` are queried, or all if it is empty.
        """
        running = [m for m in of or self.machines.values() if m.running]
        responses = await asyncio.gather(
            *(m.node.call("state", timeout=_STATE_TIMEOUT) for m in running), return_exceptions=True
        )
        return {
            machine.name: response
            for machine, response in zip(running, responses, strict=True)
            if not isinstance(response, BaseException)
        }

    async def leader(self) -> Machine:
        """Return the machine of the leader; if there are two, that with the later term.

        Raises:
            NotRecovered: there was no leader within `RECOVERY_TIMEOUT`.
        """
        try:
            async with asyncio.timeout(RECOVERY_TIMEOUT):
                while True:
                    states = await self.states()
                    leaders = [(s["term"], n) for n, s in states.items() if s["role"] == "leader"]
                    if leaders:
                        return self.machines[max(leaders)[1]]
                    await asyncio.sleep(0.05)
        except TimeoutError:
            raise NotRecovered(f"no leader: {await self.states()}") from None

    async def term(self) -> int:
        """Return the highest term of all nodes."""
        states = await self.states()
        return max((int(s["term"]) for s in states.values()), default=0)

    async def wait_recovered(self, timeout: float = RECOVERY_TIMEOUT) -> None:
        """Wait until all nodes run, follow the same leader, and have applied all committed entries.

        Raises:
            NotRecovered: this did not happen within `timeout` seconds.
        """
        index = 0
        try:
            async with asyncio.timeout(timeout):
                while True:
                    states = await self.states()
                    if self._agree(states):
                        index = index or max(s["committed"] for s in states.values())
                        if all(s["applied"] >= index for s in states.values()):
                            return
                    await asyncio.sleep(0.05)
        except TimeoutError:
            raise NotRecovered(
                f"the cluster did not recover within {timeout:g} s: {self._describe(states)}"
            ) from None

    def _agree(self, states: dict[str, dict[str, Any]]) -> bool:
        """Return True if all machines run, are the members, and follow the same leader."""
        all_states = list(states.values())
        ids = {m.node_id for m in self.machines.values()}
        return (
            len(all_states) == len(self.machines)
            and len({(s["leader_id"], s["term"]) for s in all_states}) == 1
            and all_states[0]["leader_id"] in ids
            and all(set(s["membership"]["voters"]) == ids for s in all_states)
            and not any(s["membership"]["voters_outgoing"] for s in all_states)
        )

    def _describe(self, states: dict[str, dict[str, Any]]) -> str:
        keys = ("node_id", "role", "term", "leader_id", "committed", "applied")
        states_text = {n: {k: s[k] for k in keys} for n, s in states.items()}
        down = [m.name for m in self.machines.values() if not m.running]
        return f"{states_text}; down: {down or 'none'}; see {self.directory}"

    async def dumps(self) -> dict[str, dict[str, Any]]:
        """Return for each machine the digest of its state and the number of applied writes."""
        return {name: await machine.node.call("dump") for name, machine in self.machines.items()}

    async def close(self) -> None:
        """Kill all nodes and remove all machines."""
        for machine in list(self.machines.values()):
            child, machine.child = machine.child, None
            if child is not None:
                await child.kill()
            await self.remove_machine(machine)
