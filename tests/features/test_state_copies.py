"""A follower copies the leader's state: to end its pause, or for `keep-state`."""

from __future__ import annotations

import asyncio

import pytest

from raftify import OutcomeUnknown
from raftify.concurrency.threads import Executors
from raftify.features.digests import DigestCheck
from raftify.features.state_copies import StateCopies
from raftify.node.apply.runner import StateMachineRunner
from raftify.state_machine.entries import entry_decoder
from raftify.testing.simulation.network import LinkConditions
from tests.support.inspection import inside
from tests.support.releases.ledger import Book, Book2
from tests.support.releases.site import CHECK_INTERVAL, STYLES, Node, Site, at_site
from tests.support.simulation import delete_stop_snapshot


def ghosts(node: Node) -> set[str]:
    return {key for key in node.machine.rows() if key.startswith("ghost")}


async def begin_with_two_versions(site: Site, size: int = 3) -> list[Node]:
    """Return the members at version 2. Their logs begin with entries of version 1."""
    nodes = await site.begin(size)
    await site.roll("declared")
    await site.reach_version(2)
    await site.end_writes()
    await site.client.admin.transfer_leader(nodes[0].id)
    for node in nodes[1:]:
        await site.stop(node)
        delete_stop_snapshot(node)
        site.start(node)
        assert await site.becomes_ready(node)
    return nodes


@pytest.mark.slow
@at_site()
async def test_writes_continue_while_both_followers_copy(site: Site) -> None:
    leader, *followers = await begin_with_two_versions(site)
    for number in range(100):
        await leader.raft.propose(Book2(f"{number:01000}", 2))
    slow = LinkConditions(bytes_per_second=50_000)
    for node in followers:
        site.cluster.network.set_link(leader.name, node.name, slow)
        node.crash(power_lost=False)
        site.start(node, "cleanup")
    await site.cluster.until(
        lambda: all(inside(node).part(StateCopies)._copying for node in followers)
    )
    while any(inside(node).pause for node in followers):
        assert await site.write(Book2)
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_a_follower_acknowledges_entries_while_the_snapshot_is_taken(site: Site) -> None:
    leader, *followers = await begin_with_two_versions(site)
    writer = inside(leader).part(Executors).writer
    writer._latency.stalled = True  # type: ignore[attr-defined]
    for node in followers:
        node.crash(power_lost=False)
        site.start(node, "cleanup")
    await site.cluster.until(
        lambda: all(inside(node).part(StateCopies)._copying for node in followers)
    )
    for _ in range(3):
        assert await site.write(Book2)
    assert all(inside(node).pause for node in followers)
    leader.unstall()
    await site.assert_exact()


@at_site()
async def test_a_paused_member_whose_digest_differs_keeps_its_state(site: Site) -> None:
    _, node, _ = await begin_with_two_versions(site)
    assert await site.restart(node)
    inside(node).part(StateMachineRunner)._decode = entry_decoder(Book2)
    node.machine.add_row("ghost", 100)
    await site.cluster.until(lambda: inside(node).part(DigestCheck).difference is not None)
    assert await site.write(Book)
    await asyncio.sleep(CHECK_INTERVAL)
    assert inside(node).pause
    assert ghosts(node)


@pytest.mark.slow
@pytest.mark.parametrize("style", STYLES)
@at_site(invariants=False)
async def test_keep_state_repairs_a_damaged_leader(site: Site, style: str) -> None:
    leader, kept, _ = await site.begin()
    await site.end_writes()
    with leader.machine.batch():  # type: ignore[union-attr]
        leader.machine.add_row("ghost", 1)
    await asyncio.sleep(CHECK_INTERVAL + 2)
    assert len(site.alarms()) == (0 if style == "no digest" else 2)
    assert [ghosts(node) for node in site.nodes] == [{"ghost"}, set(), set()]

    await site.client.admin.keep_state(kept.id)
    assert not ghosts(leader)
    assert await site.restart(leader, crash=True)
    await site.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@at_site(invariants=False)
async def test_no_member_copies_the_successor_of_the_kept_member(site: Site, seed: int) -> None:
    kept, *others = await site.begin(5)
    await site.end_writes()
    for node in others:
        node.machine.add_row(f"ghost {node.id}", 1)
    keeping = asyncio.create_task(site.client.admin.keep_state(kept.id, timeout=10))
    await site.cluster.until(lambda: sum(not ghosts(node) for node in others) >= seed % 3)
    await asyncio.sleep(site.random.uniform(0.002, 0.006))
    kept.crash()
    with pytest.raises(OutcomeUnknown):
        await keeping
    await asyncio.sleep(2)
    assert all(ghosts(node) <= {f"ghost {node.id}"} for node in others)

    assert await site.restart(kept)
    await site.client.admin.keep_state(kept.id)
    await site.assert_exact()


@pytest.mark.slow
@at_site(invariants=False)
async def test_keep_state_continues_after_a_member_that_is_down(site: Site) -> None:
    kept, down, last = await site.begin()
    down.crash()
    last.machine.add_row("ghost", 1)
    with pytest.raises(OutcomeUnknown, match=f"node {down.id}: "):
        await site.client.admin.keep_state(kept.id, timeout=5)
    assert not ghosts(last)
    assert await site.restart(down)
    await site.assert_exact()


@pytest.mark.slow
@at_site(snapshot_keep_entries=0)
async def test_a_follower_that_lacks_the_entries_installs_the_copy(site: Site) -> None:
    leader, node, _ = await site.begin()
    node.disk_latency = 0.3
    await asyncio.sleep(1)
    await site.client.admin.keep_state(leader.id)
    node.disk_latency = 0.0
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_keep_state_succeeds_soon_after_its_timeout(site: Site) -> None:
    leader, node, _ = await site.begin()
    await site.end_writes()
    for number in range(100):
        await leader.raft.propose(Book(f"{number:01000}", 2))
    await site.cluster.converge()
    site.cluster.network.set_link(leader.name, node.name, LinkConditions(bytes_per_second=20_000))
    with pytest.raises(OutcomeUnknown):
        await site.client.admin.keep_state(leader.id, timeout=1)
    await site.client.admin.keep_state(leader.id)


@pytest.mark.slow
@at_site()
async def test_a_kept_member_with_other_classes_stays_the_leader(site: Site) -> None:
    kept, *_ = await site.begin()
    await site.roll("declared", [kept])
    await asyncio.sleep(3)
    for node in site.nodes:
        node.disk_latency = 0.05
    await site.client.admin.keep_state(kept.id)
    await site.assert_exact()
