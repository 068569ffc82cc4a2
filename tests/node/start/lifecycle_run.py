"""Random runs of `Raft.open`: first starts, restarts, lost disks, other addresses and settings.

All machines have the same `cluster` list. They never acknowledge writes in two clusters, and no
acknowledged write is lost, unless all disks are lost. At the end, all machines are voters.

`make sim KIND=start SEEDS=1000` executes many runs; the arguments are those of `make sim`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random

from raftify.core.types import INVALID_INDEX
from raftify.errors import RaftifyError
from raftify.node.start.discovery import ClusterSettings
from raftify.testing.fault_injection.runner import RunReport
from raftify.testing.invariants import AllInvariants
from raftify.testing.invariants.durability import DurableOnQuorum
from raftify.testing.simulation import LinkConditions, SimulatedCluster, Trace, simulate
from raftify.testing.simulation.disk import DiskContent, DiskImage
from tests.support.inspection import inside
from tests.support.lifecycle import Client, Journal, Machine, add_machines, ready

#: Address with the DNS records of all machines.
_DNS_NAME = "cluster:7000"


class LifecycleRun:
    """One run. `seed` determines the size of the cluster, the settings and all events."""

    def __init__(self, cluster: SimulatedCluster[Journal], seed: int) -> None:
        self._cluster = cluster
        self._random = random = Random(f"lifecycle/{seed}")
        size = random.choice((1, 2, 3, 3, 3, 4, 5))
        self.machines = add_machines(cluster, "ABCDE"[:size])
        self._max_lost = (size - 1) // 2
        self._has_names = random.random() < 0.7
        self._uses_dns = random.random() < 0.3
        #: The first machine creates a cluster alone, and the others are added to the settings.
        self._grows = size > 1 and random.random() < 0.2
        self._can_lose_all = random.random() < 0.2
        self._invariants = AllInvariants(())
        if not self._can_lose_all:
            # The nodes of a second cluster would have the ids of the first one.
            self._invariants = AllInvariants()
            cluster.observers.append(self._invariants)
        #: Machines that lost their disk since the cluster last had all of its voters.
        self._lost = set(self.machines if self._grows else ())
        self._lost_at = 0.0
        self._old_disks: dict[Machine, DiskContent] = {}
        self._backups: dict[Machine, DiskImage] = {}
        #: The UIDs of clusters that have lost all disks.
        self._old_clusters: set[str] = set()
        self.client = Client()
        self.faults: Counter[str] = Counter()

    async def run(self) -> None:
        writer = asyncio.create_task(self._write())
        random, machines = self._random, self.machines
        if self._grows:
            self._start(machines[0], [machines[0]])
            await ready(machines[0])
            await asyncio.sleep(random.uniform(0, 5))
            machines[0].crash()
            self._cluster.note("the settings contain all machines now")
        faults = [fault for fault in self._faults() if random.random() < 0.6]
        faults += [self._lose_all] if self._can_lose_all else []
        if random.random() < 0.7:  # the other runs have faults during the first start
            await self._repair()
        for _ in range(random.randint(5, 40)):
            await asyncio.sleep(random.choice((0.1, 1, 5, 20)) * random.random())
            event = random.choice([self._start_some, self._start_some, self._repair, *faults])
            self.faults[event.__name__.strip("_")] += 1
            await event()
            if writer.done():
                await writer  # raises its error
        writer.cancel()
        await self._check_end()
        if self._max_lost and random.random() < 0.4:
            await self._exchange_disks()

    async def _exchange_disks(self) -> None:
        """Replace a disk, then let the previous one return. The cluster must recover each time.

        Among other faults, the next loss of a disk often hides that a machine has not joined.
        """
        machine = self._random.choice(self.machines)
        self._wipe(machine)
        await self._check_end()
        for _ in range(self._random.randint(1, 2)):
            self.faults["return_replaced_disk"] += 1
            self._mount(machine)
            await self._check_end()

    def _faults(self) -> list[Callable[[], Awaitable[None]]]:
        return [
            *(self._stop, self._crash, self._crash_later, self._cut, self._degrade, self._heal),
            *(self._lose_disk, self._return_disk, self._restore_backup, self._lose_majority),
            # Without a name, only the disk identifies a machine with a new address.
            *([self._move] if self._has_names else []),
        ]

    # -- events -----------------------------------------------------------------------------

    def _start(self, machine: Machine, known: list[Machine] | None = None) -> None:
        if machine.running:
            return
        known = known or self.machines
        addresses = tuple(other.address for other in known)
        size = None
        if self._uses_dns:
            self._cluster.network.dns_records[_DNS_NAME] = addresses
            addresses, size = (_DNS_NAME,), len(known)
        name = f"machine {machine.name}" if self._has_names else ""
        machine.settings = ClusterSettings(addresses, size, name, can_create=True)
        self._cluster.note(f"start {machine.name}")
        machine.start()

    def _pick(self, *, running: bool) -> Machine | None:
        found = [machine for machine in self.machines if machine.running is running]
        return self._random.choice(found) if found else None

    async def _start_some(self) -> None:
        for machine in self.machines:
            if not machine.running and self._random.random() < 0.7:
                self._start(machine)

    async def _repair(self) -> None:
        """Give all machines time to become voters. Most faults of disks need such a cluster."""
        await self._heal()
        for machine in self.machines:
            self._start(machine)
        await asyncio.sleep(self._random.uniform(4, 8))

    async def _stop(self) -> None:
        machine = self._pick(running=True)
        if machine is not None:
            self._cluster.note(f"stop {machine.name}")
            await machine.stop()

    async def _crash(self) -> None:
        for machine in self.machines:
            if machine.running and self._random.random() < 0.5:
                self._cluster.note(f"crash {machine.name}")
                machine.crash(power_lost=self._random.random() < 0.5)

    async def _crash_later(self) -> None:
        machine = self._pick(running=True)
        if machine is None:
            return
        self._cluster.note(f"crash {machine.name} soon")
        if self._random.random() < 0.5:
            machine.crash_after(int(self._random.expovariate(1 / 200)))
        else:
            machine.crash_in_write(self._random.randint(0, 5))

    async def _cut(self) -> None:
        names = [machine.name for machine in self.machines]
        if len(names) > 1:
            source, target = self._random.sample(names, 2)
            self._cluster.note(f"cut {source} -> {target}")
            self._cluster.network.cut(source, target)

    async def _degrade(self) -> None:
        self._cluster.note("lossy links, incomplete DNS responses")
        self._cluster.network.set_conditions(
            LinkConditions(delay=0.01, jitter=0.05, loss=0.1, reorder=0.1)
        )
        self._cluster.network.missing_records = 0.3

    async def _heal(self) -> None:
        self._cluster.note("heal")
        self._cluster.heal()
        self._cluster.network.missing_records = 0.0

    async def _move(self) -> None:
        """Change the address of a machine, and the settings for the next start of all machines."""
        machine = self._random.choice(self.machines)
        machine.crash()
        machine.address = f"{machine.name}:{int(machine.address.split(':')[1]) + 1}"
        self._cluster.note(f"{machine.name} moves to {machine.address}")
        if self._uses_dns:
            records = tuple(other.address for other in self.machines)
            self._cluster.network.dns_records[_DNS_NAME] = records

    # -- disks ------------------------------------------------------------------------------

    async def _can_lose(self, machine: Machine) -> bool:
        if await self._has_all_voters():
            self._lost.clear()
        return len(self._lost | {machine}) <= self._max_lost

    async def _has_all_voters(self) -> bool:
        """Return True if each machine is a voter with its current disk."""
        machines, now = self.machines, self._cluster.now
        if all(m.storage.durable.last_index == INVALID_INDEX for m in machines):
            # There is no cluster yet, and no node uses an old answer.
            return now - self._lost_at > 10
        if not all(machine.running for machine in machines):
            return False
        stores = {inside(machine).store_id for machine in machines}
        for machine in machines:
            if machine.leads:
                try:
                    await machine.raft.read_index(timeout=1)
                except RaftifyError:
                    continue
                membership = inside(machine).membership
                voters = {membership.peers[i].store_id for i in membership.conf_state.voters}
                return voters == stores and not membership.conf_state.voters_outgoing
        return False

    def _wipe(self, machine: Machine) -> None:
        for invariant in self._invariants.invariants:
            if isinstance(invariant, DurableOnQuorum):
                # The leader may commit an entry that the node has acknowledged before.
                invariant.ignore_node(machine.id)
        self._old_disks[machine] = machine.wipe()
        self._lost.add(machine)
        self._lost_at = self._cluster.now

    async def _lose_disk(self) -> None:
        machine = self._random.choice(self.machines)
        if await self._can_lose(machine):
            self._wipe(machine)

    async def _return_disk(self) -> None:
        """Start a machine with a disk that was replaced. This is the loss of the current disk."""
        if self._old_disks:
            machine = self._random.choice(list(self._old_disks))
            if await self._can_lose(machine):
                self._mount(machine)

    def _mount(self, machine: Machine) -> None:
        content = self._old_disks.pop(machine)
        self._wipe(machine)
        machine.mount(content)

    async def _restore_backup(self) -> None:
        """Replace a disk by an earlier copy of its data, or make such a copy."""
        machine = self._random.choice(self.machines)
        if machine not in self._backups:
            machine.crash()
            if machine.storage.durable.last_index:
                self._backups[machine] = machine.storage.backup()
        elif await self._can_lose(machine):
            self._wipe(machine)
            machine.storage.restore(self._backups.pop(machine))

    async def _lose_majority(self) -> None:
        """Start most machines with empty or copied disks, and some of the others.

        Nothing is acknowledged until the disks return.
        """
        random, machines = self._random, self.machines
        if not await self._has_all_voters() or not self.client.acknowledged:
            return
        for machine in machines:
            machine.crash()
        count = random.choice([len(machines) // 2 + 1] * 2 + [len(machines)])
        lost = random.sample(machines, count)
        # If all disks are lost, only a copy shows that there was a cluster.
        copied = lost[: random.choice([int(count == len(machines)), random.randint(1, count)])]
        copies = {m: m.storage.backup() for m in copied if m.storage.durable.last_index}
        if count == len(machines) and not copies:
            return
        before = self.client.count()
        disks = {machine: machine.wipe() for machine in lost}
        for machine, copy in copies.items():
            machine.storage.restore(copy)
        self._cluster.note(f"lose the majority: {', '.join(machine.name for machine in lost)}")
        for machine in machines:
            if machine in lost or random.random() < 0.5:
                self._start(machine)
        await asyncio.sleep(random.uniform(5, 20))
        assert self.client.count() == before, "a second cluster"
        for machine in lost:
            machine.mount(disks[machine])
        self._cluster.note("the disks are back")

    async def _lose_all(self) -> None:
        """Replace all disks, which allows a new cluster. Some old ones may return later."""
        for machine in self.machines:
            machine.crash()
        for machine in self.machines:
            self._old_clusters.add(machine.storage.durable.membership.cluster_uid)
            self._wipe(machine)
        self._lost.clear()
        self._backups.clear()
        self.client.acknowledged.clear()

    # -- clients and checks -----------------------------------------------------------------

    async def _write(self) -> None:
        while True:
            await asyncio.sleep(0.2 * self._random.random())
            machine = self._pick(running=True)
            if machine is not None:
                await self.client.write(machine, timeout=1)

    async def _check_end(self) -> None:
        """Repair everything. All machines must become voters and have all acknowledged writes."""
        await self._heal()
        addresses = [machine.address for machine in self.machines]
        for machine in self.machines:
            # All disks of an old cluster can return: then it continues, and there is no other one.
            uid = machine.storage.durable.membership.cluster_uid
            was_copied = machine.storage.was_set_aside and not machine.storage.durable.last_index
            if was_copied or uid in self._old_clusters - {"", *self.client.acknowledged}:
                machine.wipe()
            settings, is_new = machine.settings, not machine.storage.durable.last_index
            if is_new and settings is not None and list(settings.addresses) != addresses:
                machine.crash()  # the new settings have an effect only after a restart
            self._start(machine)
        await ready(*self.machines, timeout=120)
        await self._cluster.converge()
        await self.client.check(*self.machines)
        assert await self._has_all_voters(), "the voters are not the current disks"


def run_seed(seed: int, *, trace: Trace | None = None) -> RunReport:
    """Execute the run of `seed` and return its report."""
    runs: list[LifecycleRun] = []

    async def scenario(cluster: SimulatedCluster[Journal]) -> None:
        runs.append(LifecycleRun(cluster, seed))
        await runs[0].run()

    result = simulate(scenario, machine=Journal, seed=seed, trace=trace)
    run = runs[0]
    return RunReport(
        seed=seed,
        seconds=result.seconds,
        steps=result.steps,
        size=len(run.machines),
        operations=Counter(ok=run.client.count()),
        faults=run.faults,
        digest=result.trace.digest(),
    )
