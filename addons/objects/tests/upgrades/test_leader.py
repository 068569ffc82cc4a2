"""What callers and operators see of an upgrade that needs many entries, in the simulation."""

from __future__ import annotations

import asyncio

import pytest

from addons.objects.tests.support.states import Members, SimulatedClient, replicated
from addons.objects.tests.upgrades.rollouts import leader_in
from addons.objects.tests.upgrades.shops import Shop, ThirdShop, contents, third_contents
from raftify.errors import Upgrading
from raftify_objects.errors import UpgradeRefused
from raftify_objects.host.service_calls import Leadership
from raftify_objects.problems import ObjectsProblem
from raftify_objects.upgrades.passes import StepLimits


@replicated(Shop, size=1)
async def test_callers_and_the_status_see_the_progress(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.upgrades.steps.LIMITS", StepLimits(records=2))
    (node,) = await members.roles()
    await members.call(node, Shop.fill, 6)
    node.disk_latency = 0.05
    await members.restart(node, ThirdShop)
    caller = SimulatedClient(ThirdShop, members.cluster)
    async with caller.client:
        await leader_in(members, "is_staging")
        with pytest.raises(Upgrading, match=r"commands wait for pass \d of 9"):
            await caller.with_options(timeout=0.3).call(ThirdShop.count)
    (problem,) = node.machine.problems
    assert (problem.kind, problem.is_warning) == (ObjectsProblem.UPGRADE, True)
    assert await members.read(node, lambda shop: shop.notes[1]) == "note"
    await members.cluster.until(lambda: not node.machine.problems)
    assert await members.call(node, ThirdShop.count) == 6
    assert await members.agreed(contents) == third_contents(6)


@replicated(Shop, size=1)
async def test_an_upgrade_continues_when_the_quota_has_room(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = await members.roles()
    await members.call(node, Shop.fill, 6)
    with monkeypatch.context() as full:
        full.setattr(Leadership, "available_bytes", 100)
        await members.restart(node, ThirdShop)
        with pytest.raises(UpgradeRefused, match="the storage quota has no room"):
            await members.call(node, ThirdShop.count)
    await asyncio.sleep(1.1)
    assert await members.call(node, ThirdShop.count) == 6
