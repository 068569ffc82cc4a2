"""The primitives on members that crash, pause, lose their network and have wrong clocks."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import pytest

from raftify import Cluster, Lease, RaftifyError, WaitTimeout
from raftify.coordination import leases, store
from raftify.coordination.operations import Compare, Put, Txn, TxnOp
from raftify.coordination.state import Coordination
from raftify.coordination.watches import WatchHub
from raftify.testing.simulation.node import SimulatedNode
from tests.coordination.members import start_service
from tests.model.states import Members, replicated

TTL = 2.0


class FaultRun:
    """With `has_wild_clocks`, clocks differ by more than 1 %, and only tokens protect a lock."""

    def __init__(self, members: Members, *, has_wild_clocks: bool) -> None:
        self.members, self.world, self.random = members, members.cluster, members.cluster.random
        self.has_wild_clocks, self.is_producing = has_wild_clocks, True
        self.problems, self.counts, self.numbers = set[str](), Counter[str](), itertools.count()
        self.holders: list[tuple[str, Any, Lease]] = []
        self.sent_at: dict[str, float] = {}
        self.seen: dict[int, list[int]] = {node_id: [] for node_id in self.world.nodes}
        self.added, self.processed = set[int](), set[int]()
        #: Items with their tokens.
        self.deliveries: list[tuple[int, int]] = []
        self.acknowledged: list[tuple[int, int]] = []
        self.programs: list[asyncio.Task[None]] = []

    def check(self, rule: str, holds: bool) -> None:
        self.counts[rule] += 1
        if not holds:
            self.problems.add(rule)

    async def start(self, node: SimulatedNode[Any]) -> None:
        caller = self.members.callers[node]
        backend = caller.with_options(timeout=3), await start_service(caller)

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
                for step in steps:
                    group.create_task(repeat(step, cluster))

        self.programs.append(asyncio.create_task(node.call(program)))

    async def hold(self, name: str, count: int, node: SimulatedNode[Any], lease: Lease) -> None:
        self.holders = [h for h in self.holders if h[1].alive and not h[2].lost.is_set()]
        others = sum(held == name and not process.paused for held, process, _ in self.holders)
        self.check("lost before the next holder", self.has_wild_clocks or others < count)
        self.holders.append((name, node.process, lease))
        is_holder = Compare(lease._own.key, "create_revision", "==", lease.token)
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

    async def produce(self, cluster: Cluster, _: object) -> None:
        if self.is_producing:
            number = next(self.numbers)
            self.sent_at[str(number)] = self.world.now
            await cluster.map("m", int).set(str(number), number, ttl=TTL)
            await cluster.queue("q", int).put(number, delay=self.random.choice([0, 1]))
            self.added.add(number)

    async def consume(self, cluster: Cluster, _: object) -> None:
        while True:
            async with cluster.queue("q", int, max_attempts=2).take(ttl=1) as job:
                self.deliveries.append((job.item, job.token))
                await asyncio.sleep(self.random.choice([0, 0, 0, 0, 0.1, 1.5]))
                if self.random.random() < 0.2:
                    raise WaitTimeout
                self.processed.add(job.item)
            self.acknowledged.append((job.item, job.token))

    async def watch(self, cluster: Cluster, node: SimulatedNode[Any]) -> None:
        seen = self.seen[node.id]
        async for event in cluster.map("m", int).watch(after=seen[-1] if seen else 0):
            seen.append(event.version)
            if event.is_deleted:
                age = self.world.now - self.sent_at[event.key]
                self.check("no lease ends early", self.has_wild_clocks or age >= TTL / 1.004)

    async def inject(self, fault: str) -> None:
        random, nodes = self.random, await self.members.roles()
        for node in nodes:
            vars(node.runtime)["wall_clock_offset"] = random.choice([-86_400, 0, 86_400])
            if self.has_wild_clocks:
                node.set_clock(rate=random.choice([0.5, 1, 2]), jump=random.choice([0, 3]))
            else:
                node.set_clock(rate=random.choice([0.996, 1.004]))
        await asyncio.sleep(random.uniform(1, 3))
        node = random.choice([nodes[0], *nodes])
        if fault == "isolate":
            self.world.network.isolate(node.name)
        elif fault == "cut":
            self.world.network.cut(node.name, nodes[nodes.index(node) - 1].name)
        else:
            getattr(node, fault)()
        await asyncio.sleep(random.uniform(0.5, 3 * TTL))
        self.world.heal()
        if not node.running:
            await self.members.restart(node)
            await self.start(node)

    async def run(self) -> set[str]:
        """Return the rules that were violated."""
        for node in self.world.running():
            await self.start(node)
        for fault in self.random.sample(["crash", "pause", "isolate"] * 2 + ["cut"], 7):
            await self.inject(fault)
        self.is_producing = False
        await asyncio.sleep(15)
        for program in self.programs:
            program.cancel()
        for error in await asyncio.gather(*self.programs, return_exceptions=True):
            assert isinstance(error, RaftifyError | asyncio.CancelledError)
        await asyncio.sleep(2 * TTL)
        self.check_state(await self.members.state())
        return self.problems

    def check_state(self, state: Coordination) -> None:
        writes = [event.current for event in state.history]
        for name in (b"lock", b"election"):
            for a, b in itertools.pairwise(int(kv.value) for kv in writes if kv.key == name):
                self.check("one holder", a <= b)
        kept = (b"queues/q/dead/", b"queues/q/items/")
        remaining = {int(kv.value) for kv in state.values.values() if kv.key.startswith(kept)}
        self.check("no item is lost", self.added <= self.processed | remaining)
        for item, token in self.acknowledged:
            last = max(t for i, t in self.deliveries if i == item)
            self.check("no delivery after an ack", last == token and item not in remaining)
        versions = [kv.mod_revision for kv in writes if kv.key.startswith(b"maps/")]
        self.check("complete watches", all(seen == versions for seen in self.seen.values()))
        self.check("nothing remains", not state.leases and not state._first(b"queues/q/items/"))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@replicated(Coordination, invariants=False, snapshot_entries=300, snapshot_keep_entries=20)
async def test_the_guarantees_hold(members: Members, seed: int) -> None:
    run = FaultRun(members, has_wild_clocks=seed % 3 == 2)
    assert await run.run() == set()
    assert run.counts.keys() >= BUGS.keys()


def ending(changes: dict[str, str]) -> Callable[[Any], Any]:
    return lambda f: lambda self, timer, how, *args: f(self, timer, changes.get(how, how), *args)


#: For each rule: an attribute, and a function that returns its faulty version.
BUGS: dict[str, tuple[object, str, Callable[[Any], Any]]] = {
    "one holder": (Coordination, "_position_of", lambda f: lambda *a: f(*a[:-1], 2)),
    "lost before the next holder": (leases.Lease, "_expire", lambda _: lambda _: asyncio.sleep(0)),
    "no lease ends early": (store, "StoredLease", lambda f: lambda ttl, end: f(ttl, end - 0.1)),
    "no item is lost": (Coordination, "_end_timer", ending({"failed": "done"})),
    "no delivery after an ack": (Coordination, "_end_timer", ending({"done": "failed"})),
    "complete watches": (WatchHub, "watch", lambda f: lambda *a: f(*a[:-1], a[-1] + 20)),
}


@pytest.mark.long
@pytest.mark.parametrize("rule", BUGS)
@replicated(Coordination, invariants=False)
async def test_each_check_can_fail(
    members: Members, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, name, spoil = BUGS[rule]
    monkeypatch.setattr(owner, name, spoil(getattr(owner, name)))
    assert rule in await FaultRun(members, has_wild_clocks=False).run()
