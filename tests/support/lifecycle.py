"""Machines that are started as with `Raft.open`, for tests of start, restart and recovery."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Sequence
from functools import partial

import pytest

from raftify.errors import DeadlineExceeded, RaftifyError
from raftify.node.start.discovery import ClusterSettings
from raftify.state_machine import AbstractStateMachine
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.simulation import FEW_HEARTBEATS, simulated


class Journal(AbstractStateMachine):
    """Keeps all applied entries."""

    def __init__(self) -> None:
        self.entries: list[str] = []

    def apply(self, data: bytes) -> bytes:
        self.entries.append(data.decode())
        return b""

    def snapshot(self) -> bytes:
        return json.dumps(self.entries).encode()

    def restore(self, snapshot: bytes) -> None:
        self.entries = json.loads(snapshot)


Machine = SimulatedNode[Journal]


#: `simulated` for tests that add their own machines. Lost and old disks violate the invariants.
with_machines = partial(simulated, 0, machine=Journal, invariants=False, raft_config=FEW_HEARTBEATS)


def add_machines(
    cluster: SimulatedCluster[Journal], labels: str = "ABC", *, known: str = ""
) -> list[Machine]:
    """Create a machine for each of `labels`. Their `cluster` lists contain the machines `known`.

    By default, the lists contain all of them.
    """
    cluster.add_machines(len(labels))
    machines = dict(zip(labels, cluster.nodes.values(), strict=True))
    set_known(machines.values(), [machines[label] for label in known or labels])
    return list(machines.values())


def set_known(machines: Iterable[Machine], known: Sequence[Machine], *, name: str = "") -> None:
    """Set the arguments `cluster` and `name` of `Raft.open` for the next start of `machines`."""
    for machine in machines:
        addresses = tuple(other.address for other in known)
        machine.settings = ClusterSettings(addresses, name=name, can_create=True)


async def start(*machines: Machine, timeout: float = 60) -> None:
    """Start the machines and wait until all of them are ready; see `Raft.ready`."""
    for machine in machines:
        machine.start()
    await ready(*machines, timeout=timeout)


async def ready(*machines: Machine, timeout: float = 60) -> None:
    await asyncio.gather(*(machine.raft.ready(timeout=timeout) for machine in machines))


async def can_write(machine: Machine, entry: str = "x", *, timeout: float = 5) -> bool:
    """Return True if the program on this machine can write `entry`."""
    try:
        await machine.raft.propose(entry.encode(), timeout=timeout)
    except RaftifyError:
        return False
    return True


async def check_lost_majority(*machines: Machine) -> None:
    """Check that each machine reports the loss of a majority, and accepts no write."""

    async def check(machine: Machine) -> None:
        with pytest.raises(DeadlineExceeded, match=r"a majority that is lost.* recover"):
            await machine.raft.ready(timeout=20)
        assert not await can_write(machine)

    await asyncio.gather(*map(check, machines))


class Client:
    """Writes unique entries, and records which cluster acknowledged them."""

    def __init__(self) -> None:
        self.acknowledged: dict[str, set[str]] = {}
        self._count = 0

    def count(self) -> int:
        """Return the number of acknowledged writes."""
        return sum(map(len, self.acknowledged.values()))

    async def write(self, machine: Machine, *, timeout: float = 5) -> bool:
        """Write an entry through `machine`. Return True if it was acknowledged."""
        self._count += 1
        entry, process = str(self._count), machine.start_count
        if not await can_write(machine, entry, timeout=timeout) or machine.start_count != process:
            return False
        uid = inside(machine).state.cluster_uid
        self.acknowledged.setdefault(uid, set()).add(entry)
        assert len(self.acknowledged) == 1, "two clusters acknowledged writes"
        return True

    async def check(self, *machines: Machine) -> None:
        """Check that `machines` are one cluster, which has all acknowledged writes."""
        for machine in machines:
            assert await self.write(machine)
        for machine in machines:
            await machine.raft.read_index()
            missing = set().union(*self.acknowledged.values()) - set(machine.machine.entries)
            assert not missing, f"{machine.name} has lost acknowledged writes: {sorted(missing)}"


def voters(machine: Machine) -> set[str]:
    """Return the names of the machines that are voters, as `machine` knows them."""
    membership = inside(machine).membership
    return {membership.peers[i].address.split(":")[0] for i in membership.conf_state.voters}
