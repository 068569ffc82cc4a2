"""The fault run of the primitives: members crash, pause, lose their network and have wrong clocks.

`make sim KIND=coordination` executes many runs; the arguments are those of `make sim`.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext, suppress
from functools import partial
from operator import itemgetter
from typing import Any, cast

from raftify import ChangesLost, Cluster, Config, Lease, RaftifyError, WaitTimeout
from raftify.coordination.primitives.connection import OwnKey
from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.operations import Compare, Put, Txn, TxnOp
from raftify.coordination.store.state import Coordination
from raftify.raft.storage.records.store import RecordStorage
from raftify.testing.fault_injection import RunReport, SimulationFailed
from raftify.testing.simulation import LinkConditions, SimulatedCluster, Trace, simulate
from raftify.testing.simulation.instrumentation import WALL_CLOCK_START
from raftify.testing.simulation.node import SimulatedNode
from tests.support.coordination import ServiceMembers
from tests.support.simulation import stop_all

TTL = 2.0
RECOVERY_RULE = "higher tokens after a recovery"


class FaultRun:
    """With `has_wild_clocks`, clocks differ by more than 1 % during the first three faults.

    Only tokens protect a lock then. The rules about time apply to the leases after these faults.
    """

    def __init__(self, members: ServiceMembers, *, has_wild_clocks: bool) -> None:
        self.members, self.world, self.random = members, members.cluster, members.cluster.random
        self.has_wild_clocks, self.is_producing = has_wild_clocks, True
        self.problems, self.counts, self.numbers = set[str](), Counter[str](), itertools.count()
        self.holders: list[tuple[str, Any, Lease]] = []
        self.sent_at: dict[str, float] = {}
        self.seen: dict[str, list[int]] = {node.name: [] for node in self.world.running()}
        self.wild_until = -math.inf
        self.isolated: object = None
        #: The applied index and the state of each node at its crash. A leader can have acknowledged
        #: a renewal that the others apply only after their next election.
        self.crashed: list[tuple[int, Coordination]] = []
        self.next_holder: asyncio.Future[SimulatedNode[Any]] | None = None
        #: The highest revision of the cluster before the recovery.
        self.lost_revision = 0
        self.added, self.processed = set[int](), set[int]()
        #: The items whose value a later `put` with the same key can have replaced.
        self.replaced = set[int]()
        #: For each node, the key and the item of its last `put` with a key.
        self.last_keyed: dict[str, tuple[str, int]] = {}
        #: Items with their tokens.
        self.deliveries: list[tuple[int, int]] = []
        self.acknowledged: list[tuple[int, int]] = []
        self.programs: list[asyncio.Task[None]] = []
        self.faults = Counter[str]()

    def check(self, rule: str, holds: bool) -> None:
        self.counts[rule] += 1
        if not holds:
            self.problems.add(rule)

    async def start(self, node: SimulatedNode[Any]) -> None:
        caller = self.members.callers[node]
        backend = caller.with_timeout(3), await self.members.start_service(node)

        async def repeat(step: Callable[..., Awaitable[None]], cluster: Cluster) -> None:
            while True:
                with suppress(RaftifyError):
                    await step(cluster, node)
                await asyncio.sleep(self.random.random())

        async def program(_: object) -> None:
            steps = (self.lock, self.semaphore, self.elect, self.produce, self.consume, self.watch)
            async with (
                Cluster(lambda: nullcontext(backend)) as cluster,
                asyncio.TaskGroup() as group,
            ):
                # Request names and holders are in the log, so they must depend only on the seed.
                cluster._connection.random = self.random
                cluster._connection.process_name = lambda: node.name
                for step in steps:
                    group.create_task(repeat(step, cluster))

        self.programs.append(asyncio.create_task(node.call(program)))

    async def hold(self, name: str, count: int, node: SimulatedNode[Any], lease: Lease) -> None:
        self.holders = [h for h in self.holders if h[1].alive and not h[2].lost.is_set()]
        others = sum(held == name and not process.paused for held, process, _ in self.holders)
        if self.world.now - TTL > self.wild_until:
            self.check("lost before the next holder", others < count)
        if self.lost_revision:
            self.check(RECOVERY_RULE, lease.token > self.lost_revision)
        self.holders.append((name, node.process, lease))
        if count == 1 and self.next_holder and not self.next_holder.done():
            self.next_holder.set_result(node)
        is_holder = Compare(cast("OwnKey", lease._own).key, "create_revision", "==", lease.token)
        write = Txn((is_holder,), (TxnOp(put=Put(name.encode(), b"%d" % lease.token)),))
        for _ in range(2):
            await self.members.callers[node].call(Coordination.txn, write)
            await asyncio.sleep(self.random.choice([0, 0.2, TTL]))

    async def lock(self, cluster: Cluster, node: SimulatedNode[Any]) -> None:
        async with cluster.lock("lock", ttl=TTL, wait=self.random.choice([0, 1, None])) as lease:
            await self.hold("lock", 1, node, lease)

    async def semaphore(self, cluster: Cluster, node: SimulatedNode[Any]) -> None:
        async with cluster.lock("semaphore", ttl=TTL, count=2) as lease:
            await self.hold("semaphore", 2, node, lease)

    async def elect(self, cluster: Cluster, node: SimulatedNode[Any]) -> None:
        work = partial(self.hold, "election", 1, node)
        await cluster.election("election", ttl=TTL).run(work, name=node.name)

    async def produce(self, cluster: Cluster, node: SimulatedNode[Any]) -> None:
        if self.is_producing:
            number = next(self.numbers)
            self.sent_at[str(number)] = self.world.now
            await cluster.map("m", int).set(str(number), number, ttl=TTL)
            if number % 3:
                await self.put_with_key(cluster, node, number)
            else:
                await cluster.queue("q", int).put(number, delay=self.random.choice([0, 1]))
            self.added.add(number)

    async def put_with_key(self, cluster: Cluster, node: SimulatedNode[Any], number: int) -> None:
        """Use one key until a call fails, because that call can still replace a later value."""
        key, previous = self.last_keyed.pop(node.name, (str(number), -1))
        self.replaced.add(previous)
        if await cluster.queue("q", int).put(number, key=key, delay=self.random.choice([0, 1])):
            self.replaced.discard(previous)
        self.last_keyed[node.name] = key, number

    async def consume(self, cluster: Cluster, _: object) -> None:
        while True:
            async with cluster.queue("q", int).take(ttl=1, time_limit=0.5, max_attempts=2) as job:
                self.deliveries.append((job.item, job.token))
                await asyncio.sleep(self.random.choice([0, 0, 0, 0, 0.1, 1.5]))
                if self.random.random() < 0.2:
                    raise WaitTimeout
                self.processed.add(job.item)
            self.acknowledged.append((job.item, job.token))

    async def watch(self, cluster: Cluster, node: SimulatedNode[Any]) -> None:
        seen = self.seen[node.name]
        after = seen[-1] if seen else node.machine.state.history_start
        try:
            async for event in await cluster.map("m", int).watch(after=after):
                seen.append(event.version)
                if event.is_deleted and (sent := self.sent_at[event.key]) > self.wild_until:
                    self.check("no lease ends early", self.world.now - sent >= TTL / 1.004)
        except ChangesLost:
            self.check("complete watches", after <= self.lost_revision != 0)
            seen.clear()

    async def measure_leases(self) -> None:
        """Add up the time with a leader since the last renewal of each lease."""
        ages, step = Counter[tuple[int, float, int]](), 0.02
        while True:
            await asyncio.sleep(step)
            self.check_holders()
            leaders = [n for n in self.world.running() if n.leads and n is not self.isolated]
            if leaders and self.world.now > self.wild_until:
                leader = max(leaders, key=lambda node: node.runtime.state.term)
                for lease in leader.machine.state.leases.values():
                    # A recovery also loses the last entries of the clock.
                    ages[key := (lease.id, lease.deadline, self.lost_revision)] += 1
                    self.check("no lease ends late", ages[key] * step <= lease.ttl + 1)

    def check_holders(self) -> None:
        """Compare the time on which each holder relies with the newest state of its lease."""
        if self.world.now - TTL <= self.wild_until:
            return
        for _, process, lease in self.holders:
            if process.alive and not process.paused and not lease.lost.is_set():
                states = [*map(_applied_state, self.world.running()), *self.crashed]
                _, state = max(states, key=itemgetter(0))
                stored = state.leases.get(cast("OwnKey", lease._own).lease)
                left = stored.deadline - state.clock.elapsed if stored else 0
                relied = process.run(lease._validity.remaining)
                self.check("the holder's time ends first", relied <= left)

    async def recover(self) -> None:
        """Lose the majority, and continue with a member that lacks the last writes."""
        await asyncio.sleep(TTL)
        *lost, survivor = nodes = await self.members.roles()
        kept = {*self.added}, [*self.acknowledged]
        await self.world.wait_applied()
        self.world.network.isolate(survivor.name)
        await asyncio.sleep(3 * TTL)
        for node in nodes:
            node.crash()
        self.added, self.acknowledged = kept
        self.last_keyed.clear()  # the survivor can have older items with these keys
        self.lost_revision = lost[0].machine.state.revision
        assert survivor.machine.state.revision < self.lost_revision
        self.world.heal()
        with closing(survivor.storage.open(self.world.config, self.world.logger)) as storage:
            assert isinstance(storage, RecordStorage)
            storage.recover(now=WALL_CLOCK_START)  # the real time would make each run different
        await self.members.restart(survivor)
        await self.start(survivor)
        for node in lost:
            node.wipe()
            await self.world.rejoin(node, survivor)
            self.members.attach(node)
            await self.start(node)

    async def inject(self, fault: str, *, is_wild: bool) -> None:
        random, nodes = self.random, await self.members.roles()
        for node in nodes:
            vars(node.runtime)["wall_clock_offset"] = random.choice([-86_400, 0, 86_400])
            if is_wild:
                self.wild_until = math.inf
                node.set_clock(rate=random.choice([0.5, 1, 2]), jump=random.choice([0, 3]))
            else:
                node.set_clock(rate=random.choice([0.996, 1.004]))
        await asyncio.sleep(random.uniform(1, 3))
        node = random.choice([nodes[0], *nodes])
        if fault == "isolate holder":
            self.next_holder = asyncio.get_running_loop().create_future()
            node = await asyncio.wait_for(self.next_holder, 60)
        if fault.startswith("isolate"):
            self.world.network.isolate(node.name)
            self.isolated = node
        elif fault == "cut":
            self.world.network.cut(node.name, nodes[nodes.index(node) - 1].name)
        elif fault == "delay":
            self.world.network.set_conditions(LinkConditions(delay=random.choice([0.03, 0.06])))
        elif fault == "crash":
            self.crashed.append(_applied_state(node))
            node.crash()
        else:
            node.pause()
        self.faults[fault] += 1
        await asyncio.sleep(3 * TTL if fault == "isolate holder" else random.uniform(0.5, 3 * TTL))
        self.world.heal()
        self.isolated, self.wild_until = None, min(self.wild_until, self.world.now)
        if not node.running:
            await self.members.restart(node)
            await self.start(node)

    async def run(self, *, recovers: bool, until: str = "") -> set[str]:
        """Return the rules that were violated. The faults end when the rule `until` is."""
        self.programs.append(asyncio.create_task(self.measure_leases()))
        for node in self.world.running():
            await self.start(node)
        if recovers:
            await self.recover()
        kinds = ["crash", "pause", "isolate"]
        faults = self.random.sample(kinds, 3) + self.random.sample([*kinds, "cut", "delay"], 5)
        for number, fault in enumerate([*faults, "isolate holder"]):
            if until not in self.problems:
                await self.inject(fault, is_wild=self.has_wild_clocks and number < 3)
        self.is_producing = False
        await self.drain_queue()
        for program in self.programs:
            program.cancel()
        for error in await asyncio.gather(*self.programs, return_exceptions=True):
            assert isinstance(error, RaftifyError | asyncio.CancelledError)
        await asyncio.sleep(2 * TTL)
        self.check_state(await self.members.state())
        return self.problems

    async def drain_queue(self) -> None:
        """Wait while the workers finish an item per second. The backlog depends on the faults."""
        before = math.inf
        while before:
            await asyncio.sleep(15)
            keys = (await self.members.state()).values
            length = sum(key.startswith(b"queues/q/items/") for key in keys)
            if before - length < 15:
                return
            before = length

    def check_state(self, state: Coordination) -> None:
        writes = [event.current for event in state.history]
        for name in (b"lock", b"election"):
            for a, b in itertools.pairwise(int(kv.value) for kv in writes if kv.key == name):
                self.check("one holder", a <= b)
        kept = (b"queues/q/dead/", b"queues/q/items/")
        remaining = {int(kv.value) for kv in state.values.values() if kv.key.startswith(kept)}
        self.check("no item is lost", self.added - self.replaced <= self.processed | remaining)
        for item, token in self.acknowledged:
            last = max(t for i, t in self.deliveries if i == item)
            self.check("no delivery after an ack", last == token and item not in remaining)
        versions = [kv.mod_revision for kv in writes if kv.key.startswith(b"maps/")]
        self.check("complete watches", all(seen == versions for seen in self.seen.values()))
        self.check("nothing remains", not state.leases and not state._first(b"queues/q/items/"))


def _applied_state(node: SimulatedNode[Any]) -> tuple[int, Coordination]:
    return node.runtime.state.applied, node.machine.state


def run_seed(seed: int, *, trace: Trace | None = None) -> RunReport:
    """Execute the run of `seed`. The observations in its report count the checks of each rule."""
    report = RunReport(seed, size=3)

    async def scenario(cluster: SimulatedCluster[CoordinationMachine]) -> None:
        await cluster.start(report.size)
        run = FaultRun(ServiceMembers(cluster), has_wild_clocks=seed % 3 == 2)
        if problems := await run.run(recovers=seed % 3 == 1):
            raise SimulationFailed(f"violated rules: {', '.join(sorted(problems))}")
        report.observations, report.faults = run.counts, run.faults
        report.operations["ok"] = len(run.added)
        await stop_all(cluster)

    config = Config(snapshot_entries=300, snapshot_keep_entries=20)
    result = simulate(scenario, machine=CoordinationMachine, config=config, seed=seed, trace=trace)
    report.seconds, report.steps, report.digest = (
        result.seconds,
        result.steps,
        result.trace.digest(),
    )
    return report
