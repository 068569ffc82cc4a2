"""The leader applies the object that it has decoded earlier. No caller can notice that."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, ClassVar

import pytest
from msgspec import UNSET, UnsetType

from raftify import AbstractLogEntry, AbstractStateMachine
from raftify.concurrency.tasks import settle
from raftify.errors import OutcomeUnknown, UnsupportedCommand
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.state_machine.entries import EntryClasses
from raftify.testing.simulation import LinkConditions, SimulatedCluster
from raftify.wire.records import Release
from tests.support.inspection import inside
from tests.support.simulation import simulated

SLOW = -1
FAILING = -2


@dataclass
class Keep(AbstractLogEntry[list[int]]):
    items: list[int]


@dataclass
class Pay(AbstractLogEntry[list[int]]):
    amount: Decimal

    @property
    def items(self) -> list[int]:
        return [int(isinstance(self.amount, Decimal))]


@dataclass
class Fee(AbstractLogEntry[list[int]]):
    note: str
    amount: Decimal = 0  # type: ignore[assignment]
    limit: int | UnsetType = UNSET

    @property
    def items(self) -> list[int]:
        return [int(isinstance(self.amount, Decimal))]


@dataclass
class Counted(AbstractLogEntry[list[int]]):
    items: list[int]
    created: ClassVar[int] = 0

    def __post_init__(self) -> None:
        Counted.created += 1


@dataclass
class Lying(AbstractLogEntry[list[int]]):
    def encode(self) -> bytes:
        return Keep([7]).encode()


@dataclass
class Foreign(AbstractLogEntry[list[int]]):
    pass


class Keeper(AbstractStateMachine):
    """Keeps the list of each entry, and changes it."""

    entry_type = Keep | Pay | Fee | Lying | Counted

    def __init__(self) -> None:
        self.lists: list[list[int]] = []

    async def apply(self, entry: Keep) -> list[int]:
        items = entry.items
        items.append(len(self.lists))
        self.lists.append(items)
        if items[0] == SLOW:
            await asyncio.sleep(0.1)
        if items[0] == FAILING:
            raise ValueError
        return items

    async def snapshot(self) -> bytes:
        return json.dumps(self.lists).encode()

    async def restore(self, data: bytes) -> None:
        self.lists = json.loads(data)


Cluster = SimulatedCluster[Keeper]


@pytest.mark.slow
@simulated(machine=Keeper)
async def test_the_state_shares_no_object_with_a_caller(cluster: SimulatedCluster[Keeper]) -> None:
    raft, entry = (await cluster.leader()).raft, Keep([5])
    results = [await raft.propose(entry), *await raft.propose_many([entry, entry])]
    results += [await raft.propose(entry), await raft.propose(Lying())]
    assert entry == Keep([5])
    for each in (entry.items, *results):
        each.clear()
    await cluster.converge()
    for node in cluster.running():
        assert node.machine.lists == [[5, 0], [5, 1], [5, 2], [5, 3], [7, 4]]


@pytest.mark.slow
@simulated(machine=Keeper)
async def test_an_own_entry_of_another_class_is_refused(cluster: Cluster) -> None:
    with pytest.raises(UnsupportedCommand):
        await (await cluster.leader()).raft.propose(Foreign())


@pytest.mark.slow
@simulated(machine=Keeper)
async def test_each_member_gets_the_declared_type(cluster: Cluster) -> None:
    whole: Any = 5
    await (await cluster.leader()).raft.propose(Pay(whole))
    await assert_lists(cluster, [[1, 0]])


@pytest.mark.slow
@pytest.mark.parametrize("ending", [b"}", b',"$defaults":["amount"]}'])
@simulated(machine=Keeper)
async def test_the_leader_adds_a_missing_field(cluster: Cluster, ending: bytes) -> None:
    await (await cluster.leader()).raft.propose(b'{"Fee":{"note":"a"}' + ending)
    await assert_lists(cluster, [[1, 0]])


def test_each_member_can_read_an_unset_field_beside_the_text_nan() -> None:
    entry = Fee("NaN", Decimal(1))
    assert Fee.decode(entry.encode()) == entry


@pytest.mark.slow
@simulated(machine=Keeper)
async def test_the_leader_decodes_an_entry_once(cluster: Cluster) -> None:
    leader = await cluster.leader()
    for node in cluster.running():
        node.apply_latency = 0
        if node is not leader:
            inside(node).part(StateMachineRunner)._decode = lambda _: Keep([])
    entry = Counted([])
    async with cluster.client() as client:
        for caller, data in [(leader.raft, entry), (client, entry.encode())]:
            Counted.created = 0
            await caller.propose(data)  # type: ignore[attr-defined]
            assert Counted.created == 1


async def assert_lists(cluster: Cluster, expected: list[list[int]]) -> None:
    await cluster.converge()
    assert [node.machine.lists for node in cluster.running()] == [expected] * 3


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
@simulated(machine=Keeper)
async def test_the_leader_changes_while_its_log_has_a_copy(
    cluster: Cluster, is_replaced: bool
) -> None:
    old, entry = await cluster.leader(), Keep([5])
    for node in cluster.running():
        if node is not old:
            cluster.network.set_link(node.name, old.name, LinkConditions(loss=1))
    if is_replaced:
        cluster.network.isolate(old.name)
    with pytest.raises(OutcomeUnknown):
        await old.raft.propose(entry, timeout=5)
    cluster.heal()
    await old.raft.propose(entry, timeout=30)
    await assert_lists(cluster, [[5, 0]] if is_replaced else [[5, 0], [5, 1]])


@simulated(machine=Keeper)
async def test_a_batch_ends_early_or_is_undone(cluster: Cluster) -> None:
    entries = [Keep([5]), Keep([SLOW]), Keep([6]), Keep([FAILING]), Keep([7])]
    await (await cluster.leader()).raft.propose_many(entries, return_exceptions=True)
    await assert_lists(cluster, [[5, 0], [SLOW, 1], [6, 2], [7, 3]])


@simulated(machine=Keeper)
async def test_the_classes_of_the_cluster_count_at_the_append(cluster: Cluster) -> None:
    leader = await cluster.leader()
    proposing = asyncio.create_task(leader.call(lambda raft: raft.propose(Keep([5]))))
    queue = inside(leader).part(ReadyLoopQueue)
    put = queue.put_run

    def put_and_change(*arguments: Any) -> None:
        inside(leader).state.cluster_release = Release(2, EntryClasses(Pay).schemas)
        put(*arguments)

    vars(queue)["put_run"] = put_and_change
    with pytest.raises(UnsupportedCommand):
        await proposing


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True])
@simulated(machine=Keeper)
async def test_the_leader_changes_during_many_proposals_of_a_client(
    cluster: Cluster, is_cancelled: bool
) -> None:
    """The old leader has appended the first entries. All are sent again, in their order."""
    old = await cluster.leader()
    async with cluster.client(timeout=20) as client:
        await client.propose(Keep([]))
        for node in cluster.running():
            if node is not old:
                cluster.network.cut(old.name, node.name)
                cluster.network.cut(node.name, old.name)
        entries = [Keep([number]) for number in range(10, 1110)]
        call = asyncio.create_task(client.propose_many(entries, return_exceptions=True))
        await cluster.until(lambda: not old.leads)
        if is_cancelled:
            await settle(call)
            cluster.heal()
            assert await client.propose(Keep([5]))
            await asyncio.sleep(30)  # a forgotten attempt would send its entry in this time
            assert all(node.machine.lists[-1][0] == 5 for node in cluster.running())
            return
        outcomes = await call
    cluster.heal()
    results = [each for each in outcomes if isinstance(each, list)]
    assert [items[0] for items in results] == [*range(10, 1110)]
    await assert_lists(cluster, [[0], *results])
