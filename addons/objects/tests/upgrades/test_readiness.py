"""A conflict with the stored shape stops a rollout. No other state of an upgrade does."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, replicated
from addons.objects.tests.upgrades.rollouts import V1, V3, NumberedItems, Store, install, leader_in
from raftify.errors import UnsupportedCommand
from raftify.monitoring.prometheus import _samples
from raftify.testing.simulation import SimulatedNode
from raftify_objects import Migration, StoredAs, Table
from raftify_objects.errors import UpgradeRefused
from raftify_objects.upgrades.passes import StepLimits


@StoredAs("V1")
class WithoutMigration(Store):
    prices: Table[str, bytes]
    drafts: Table[int, str]


class Hotfix(Migration, version=2):
    pass


@StoredAs("V1")
class OtherBranch(V3, migrations=[Hotfix, NumberedItems]):
    pass


async def scrape(node: SimulatedNode[Any]) -> tuple[bool, set[str]]:
    """Return whether the node is ready, and the kinds in its metric `problem`."""

    async def read(_raft: object) -> tuple[bool, set[str]]:
        health = await node.runtime.readiness.check()
        samples = _samples(health, node.runtime.report())
        kinds = {labels["kind"] for name, _, labels, _ in samples if name == "problem"}
        return not health.caught_up, kinds

    return await node.call(read)


@replicated(V1)
async def test_a_release_without_its_migration_is_never_ready(members: Members) -> None:
    leader, first, _ = await members.roles()
    await members.call(leader, V1.fill)
    await members.restart(first, WithoutMigration)
    for _ in range(100):
        await asyncio.sleep(0.02)
        assert (await first.call(lambda _: first.runtime.readiness.check())).caught_up
    assert await scrape(first) == (False, {"shape"})
    assert await scrape(leader) == (True, set())
    await members.call(leader, Store.note, 1)


@replicated(V3)
async def test_members_with_the_same_fields_and_another_migration_refuse(members: Members) -> None:
    await members.call(await members.cluster.leader(), Store.note, 1)
    await install(members, OtherBranch)
    leader = await members.cluster.leader()
    with pytest.raises(UpgradeRefused, match="Hotfix"):
        await members.call(leader, Store.note, 2)
    assert await scrape(leader) == (False, {"shape"})


@replicated(V1)
async def test_a_running_upgrade_and_a_refused_step_leave_the_leader_ready(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.upgrades.steps.LIMITS", StepLimits(records=3))
    await members.call(await members.cluster.leader(), V1.fill, "no number")
    await install(members, V3, 0.03)
    leader = await leader_in(members, "is_staging")
    assert await scrape(leader) == (True, set())
    assert leader.machine.is_upgrading
    with pytest.raises(UpgradeRefused):
        await members.call(leader, Store.note, 1)
    assert await scrape(leader) == (True, {"shape"})


@replicated(V1)
async def test_mixed_releases_leave_the_leader_ready(members: Members) -> None:
    await members.call(await members.cluster.leader(), V1.fill)
    for node in reversed(await members.roles()):
        fields = {f"table_{node.id}": Table[int, int]}
        await members.restart(node, type("V1", (V1,), {"__annotations__": fields}))
        await members.cluster.converge()
    leader = await members.cluster.leader()
    with pytest.raises(UnsupportedCommand):
        await members.call(leader, Store.note, 1)
    assert await scrape(leader) == (True, {"shape"})
