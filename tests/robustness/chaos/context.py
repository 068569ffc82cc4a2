"""The context in which a fault runs: the cluster, its workload, and a random source."""

from __future__ import annotations

import asyncio
import os
import random
import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from tests.robustness.chaos.cluster import RECOVERY_TIMEOUT, Cluster, Machine, NotRecovered
from tests.robustness.chaos.exit_codes import DISK_FAILED
from tests.robustness.chaos.workload import Workload

#: The maximum election timeout, in seconds; see `node.make_config`.
ELECTION_SECONDS = 1.0
#: Minimum and maximum duration of most faults, in seconds.
FAULT_SECONDS = (2 * ELECTION_SECONDS, 4 * ELECTION_SECONDS)

Fault = Callable[["RunContext"], Awaitable[None]]


@dataclass
class RunContext:
    """The cluster under load, and the source of all random choices."""

    cluster: Cluster
    workload: Workload
    random: random.Random

    def machines(self) -> list[Machine]:
        return list(self.cluster.machines.values())

    async def leader_or_any(self) -> Machine:
        """Return the leader with a probability of 1/2, else a random follower."""
        leader = await self.cluster.leader()
        if self.random.random() < 0.5:
            return leader
        return self.random.choice(self.others(leader))

    def others(self, *excluded: Machine) -> list[Machine]:
        return [m for m in self.machines() if m not in excluded]

    async def minority(self) -> list[Machine]:
        """Return a random minority of the machines, in half of the cases with the leader."""
        first = await self.leader_or_any()
        max_size = (len(self.cluster.machines) - 1) // 2
        extra = self.random.randint(0, max_size - 1)
        return [first, *self.random.sample(self.others(first), extra)]

    async def wait(self, min_seconds: float, max_seconds: float) -> None:
        """Wait for a random time between `min_seconds` and `max_seconds`."""
        await asyncio.sleep(self.random.uniform(min_seconds, max_seconds))

    async def wait_for_other_leader(self, *excluded: Machine) -> None:
        """Wait until a node on a machine other than `those` is leader.

        Raises:
            NotRecovered: this did not happen within `RECOVERY_TIMEOUT`.
        """
        names = {m.name for m in excluded}
        states: dict[str, Any] = {}
        try:
            async with asyncio.timeout(RECOVERY_TIMEOUT):
                while True:
                    states = await self.cluster.states(self.others(*excluded))
                    if any(s["role"] == "leader" for s in states.values()):
                        return
                    await asyncio.sleep(0.05)
        except TimeoutError:
            raise NotRecovered(f"no new leader besides {names}: {states}") from None

    def stop(self, machine: Machine) -> None:
        """Freeze the node with SIGSTOP."""
        os.kill(machine.node.pid, signal.SIGSTOP)

    def resume(self, machine: Machine) -> None:
        """Resume the node with SIGCONT."""
        os.kill(machine.node.pid, signal.SIGCONT)

    async def wait_for_disk_error(self, machine: Machine, timeout: float) -> bool:
        """Return True if the node exits within `timeout` seconds because of a disk error.

        Raises:
            NotRecovered: it exited for another reason, or was killed by a signal.
        """
        try:
            async with asyncio.timeout(timeout):
                await machine.node.gone()
        except TimeoutError:
            return False
        # A disk error must not kill the process with a signal such as SIGBUS.
        await self.cluster.stop_with_code(machine, DISK_FAILED)
        return True

    async def make_leader(self, machine: Machine) -> None:
        """Transfer leadership to the node on `machine`.

        Raises:
            NotRecovered: the transfer failed.
        """
        leader = await self.cluster.leader()
        if leader is not machine:
            await leader.node.call("transfer", machine.node_id, 5.0)
        if await self.cluster.leader() is not machine:
            raise NotRecovered(f"the leader transfer to {machine.name} failed")
