"""Releases of one class for the upgrades in a cluster, and their rolling installation."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from decimal import Decimal
from typing import Any

from addons.objects.tests.support.states import Members, all_records
from raftify.testing.simulation import SimulatedNode
from raftify_objects import Migration, State, StoredAs, Table, command, context, each, query
from raftify_objects.shapes.shape import Shape
from raftify_objects.upgrades.staging import is_staged

#: The number of the prices that `fill` stores, without the last one.
COUNT = 30


class Store(State):
    notes: Table[int, str]

    @command
    def note(self, key: int) -> int:
        self.notes[key] = "written"
        return context().revision

    @command
    def note_later(self, key: int, seconds: float) -> None:
        context().schedule(timedelta(seconds=seconds), Store.note, key).named("note")


class V1(Store):
    prices: Table[str, float]
    drafts: Table[int, str]

    @command
    def fill(self, last: str = "999") -> None:
        self.prices.update({str(key): key + 0.5 for key in range(COUNT)} | {last: 999.5})

    @command
    def remove(self, key: str) -> None:
        del self.prices[key]

    @command
    def remove_later(self, key: str) -> None:
        context().schedule(timedelta(days=1), V1.remove, key).named("later")

    @query
    def price(self, item: int) -> float:
        return self.prices[str(item)]


class ExactPrices(Migration, version=2, drops=("drafts",)):
    prices: Table[str, Decimal]

    @each("prices")
    def convert(self, item: str, price: float) -> None:
        self.prices[item] = Decimal(str(price))


class NumberedItems(Migration, version=3):
    prices: Table[int, Decimal]

    @each("prices")
    def convert(self, item: str, price: Decimal) -> None:
        self.prices[int(item)] = price


@StoredAs("V1")
class V3(Store, version=3, migrations=[ExactPrices, NumberedItems]):
    prices: Table[int, Decimal]

    @query
    def price(self, item: int) -> Decimal:
        return self.prices[item]


def is_converted(state: V3) -> bool:
    return dict(state.prices.items()) == {key: key + Decimal("0.5") for key in (*range(COUNT), 999)}


async def install(members: Members, kind: type[State], disk_latency: float = 0.0) -> None:
    """Restart each member with `kind`, the leader last. A slow disk prolongs the upgrade."""
    leader, *followers = await members.roles()
    for node in followers:
        await members.restart(node, kind)
        await members.cluster.converge()
    if disk_latency:
        for node in members.callers:
            node.disk_latency = disk_latency
    await members.restart(leader, kind)


def stored_shape(node: SimulatedNode[Any]) -> Shape:
    return Shape.decode(node.machine.shape)


async def leader_in(members: Members, phase: str) -> SimulatedNode[Any]:
    """Wait for a leader whose stored shape has `is_staging` or `moves`."""
    async with asyncio.timeout(60):
        while True:
            node = await members.cluster.leader()
            if node.machine.is_upgrading and getattr(stored_shape(node), phase):
                return node
            await asyncio.sleep(0.01)


async def has_no_rest(members: Members) -> bool:
    return not any(map(is_staged, all_records((await members.cluster.leader()).machine)))
