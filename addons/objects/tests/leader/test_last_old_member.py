"""The clean stop of the last member of the old release, which leads, in the simulation."""

from __future__ import annotations

import asyncio

import pytest

from addons.objects.tests.support.states import Members, replicated
from raftify_objects import State, StoredAs, command, context, effect

pytestmark = pytest.mark.slow


@effect(timeout=100)
async def take_deposit() -> None:
    await asyncio.sleep(60)


class Shop(State):
    orders: int = 0

    @command
    def buy(self) -> int:
        context().schedule(None, take_deposit)
        self.orders += 1
        return self.orders


@StoredAs("Shop")
class ShopWithFees(Shop):
    fees: int = 0


@pytest.mark.parametrize("seed", range(3))
@replicated(Shop)
async def test_the_new_leader_keeps_its_role_and_switches(members: Members, seed: int) -> None:
    """The old leader has a running effect, so it stays until the new one has stored its report."""
    cluster = members.cluster
    old, *others = await members.roles()
    await members.call(old, Shop.buy)
    for node in others:
        await members.restart(node, ShopWithFees)
        await cluster.converge()
    assert await members.call(old, Shop.buy) == 2
    await asyncio.sleep(0.1)  # the effect begins
    began = cluster.now
    term = old.runtime.state.term

    await old.stop()

    assert await members.call(others[0], ShopWithFees.buy) == 3
    assert [node.runtime.state.term for node in others] == [term + 1] * 2
    assert cluster.now - began < cluster.config.election_timeout / 2
