"""A digest reports that states differ. It stops no node, and replaces no state."""

from __future__ import annotations

import asyncio

import pytest

from raftify.node.apply.entries import state_command
from raftify.wire.records import LeaderDigest
from raftify.wire.report import ProblemKind
from tests.features.test_backups import download
from tests.support.inspection import inside
from tests.support.releases.ledger import contradictions
from tests.support.releases.site import CHECK_INTERVAL, Site, at_site

pytestmark = pytest.mark.slow


with_digest = pytest.mark.parametrize("style", ["digest", "bytes", "sqlite"])


@with_digest
@at_site(invariants=False)
async def test_a_forgotten_version_is_reported_at_the_first_member_and_repaired(
    site: Site, style: str
) -> None:
    leader, first, last = await site.begin()
    await site.stop(first)
    assert await site.write(amount=90)
    site.start(first, "forgot")
    await site.cluster.until(lambda: bool(site.alarms()), timeout=3)
    assert [each.node_id for each in site.alarms()] == [first.id]
    assert inside(first).report().is_diverged

    await site.roll("old", [first])
    await site.client.admin.keep_state(last.id)
    await site.assert_exact()
    assert inside(leader).report().state_differences == 0


@at_site(invariants=False)
async def test_the_last_upgraded_member_keeps_the_only_state_with_all_writes(site: Site) -> None:
    *upgraded, last = await site.begin()
    await site.roll("forgot", upgraded)
    await site.client.admin.transfer_leader(last.id)
    assert await site.write(amount=90)
    await site.end_writes()
    kept = last.machine.euros()
    await site.roll("forgot", [last])
    await asyncio.sleep(2 * CHECK_INTERVAL)
    assert site.alarms()
    assert last.machine.euros() == kept != upgraded[0].machine.euros()


@pytest.mark.parametrize("crash", [False, True])
@pytest.mark.parametrize("position", [0, 1])
@at_site(invariants=False)
async def test_a_member_whose_state_differs_is_not_the_next_leader(
    site: Site, position: int, crash: bool
) -> None:
    leader, *followers = await site.begin()
    diverged = followers.pop(position)
    await site.roll("forgot", [diverged])
    await site.cluster.until(lambda: bool(site.alarms()))
    await site.end_writes()
    await asyncio.sleep(3)  # for its next health probe
    await site.stop(leader, crash=crash)
    assert await site.write(amount=90, caller=site.client)
    assert followers[0].leads
    assert contradictions(site.results, followers[0].machine) == []


@pytest.mark.parametrize("together", [False, True])
@at_site()
async def test_a_changed_digest_stops_no_node(site: Site, together: bool) -> None:
    nodes = await site.begin()
    for group in [nodes] if together else [[node] for node in nodes]:
        for node in group:
            await site.stop(node)
        for node in group:
            site.start(node, "harmless")
        assert all([await site.becomes_ready(node) for node in group])
    await site.assert_exact()
    assert [each.name for each in site.problems(ProblemKind.DIGEST)] == ["start"] * 3


@pytest.mark.parametrize("size", [1, 3])
@at_site(invariants=False)
async def test_a_replay_with_a_forgotten_version_warns_although_all_agree(
    site: Site, size: int
) -> None:
    nodes = await site.begin(size)
    await asyncio.sleep(CHECK_INTERVAL + 1)
    for node in nodes:
        node.crash()
        site.start(node, "forgot")
    await asyncio.sleep(2 * CHECK_INTERVAL)
    assert await site.contradictions()
    assert [each.name for each in site.problems(ProblemKind.DIGEST)] == ["start"] * size


@at_site()
async def test_a_problem_stays_when_a_comparison_agrees(site: Site) -> None:
    leader, node, _ = await site.begin()
    await site.end_writes()
    node.machine.add_row("ghost", 1)
    await site.cluster.until(lambda: bool(site.alarms()), timeout=CHECK_INTERVAL + 2)
    assert "ghost" in await node.raft.read(lambda ledger: ledger.rows(), stale=True)
    del node.machine.rows()["ghost"]
    await asyncio.sleep(2 * CHECK_INTERVAL)
    assert [each.node_id for each in site.alarms()] == [node.id]
    await site.client.admin.keep_state(leader.id)
    await site.assert_exact()


@at_site(state_check_interval=1000)
async def test_a_new_leader_compares_at_once(site: Site) -> None:
    _, second, third = await site.begin()
    await site.end_writes()
    third.machine.add_row("ghost", 1)
    await site.client.admin.transfer_leader(second.id)
    await site.cluster.until(lambda: bool(site.alarms()), timeout=3)


@at_site()
async def test_a_backup_keeps_the_digests(site: Site) -> None:
    (node,) = await site.begin(1)
    await asyncio.sleep(1)
    storage = inside(node).storage
    entries = storage.entries(2, storage.last_index() + 1)
    (entry,) = (each for each in entries if isinstance(state_command(each), LeaderDigest))
    assert not inside(node).report().last_backup_time
    assert entry.context in await download(node)
    assert inside(node).report().last_backup_time


@at_site(invariants=False)
async def test_a_difference_between_two_versions_is_only_a_warning(site: Site) -> None:
    _, node, _ = await site.begin()
    await site.roll("declared", [node])
    node.machine.add_row("ghost", 1)
    await site.cluster.until(lambda: bool(site.problems(ProblemKind.DIGEST)))
    assert site.alarms() == []
