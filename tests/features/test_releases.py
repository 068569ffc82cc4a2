"""Rollouts of releases that raise `machine_version`, while a client writes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftify import ConfigError, MemStorage, Raft, RaftifyError
from raftify.errors import UnsupportedCommand
from raftify.features.releases import Releases
from raftify.testing.simulation import SimulatedCluster
from raftify.wire.report import ProblemKind
from tests.features.test_backups import download
from tests.support.inspection import inside
from tests.support.releases.ledger import AsyncLedger, Book, Book2, Ledger, contradictions
from tests.support.releases.site import STYLES, Site, at_site

styles = pytest.mark.parametrize("style", STYLES)
typed_styles = pytest.mark.parametrize("style", [each for each in STYLES if each != "bytes"])


async def disturb(site: Site) -> None:
    """Perhaps crash a node, or let it purge its log."""
    node = site.random.choice(site.nodes)
    chance = site.random.random()
    if chance < 0.3:
        await site.restart(node, crash=True)
    elif chance < 0.5:
        with suppress(RaftifyError):
            await node.raft.admin.purge_log(await node.raft.admin.make_snapshot())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("style", "seed"),
    [
        pytest.param(style, seed, marks=[pytest.mark.slow] * (seed > 3))
        for seed, style in enumerate(STYLES * 4)
    ],
)
@at_site()
async def test_a_rollout_after_an_aborted_one_contradicts_no_result(
    site: Site, style: str, seed: int
) -> None:
    order = site.random.sample(await site.begin(), 3)
    site.kinds = [Book, Book, Book2]
    tried = order[: site.random.randint(1, 2)]
    steps = [(tried, "declared"), (tried[::-1], "old"), (order, "declared")]
    for nodes, release in steps:
        assert site.versions() == [1, 1, 1]
        for node in nodes:
            assert await site.restart(node, release, crash=site.random.random() < 0.3)
            await disturb(site)
    await site.reach_version(2)
    site.kinds = [Book2]
    await asyncio.sleep(4)  # the last call with `Book` ends
    for node in order:
        assert await site.restart(node, "cleanup", crash=site.random.random() < 0.4)
    await site.reach_version(3)
    await site.assert_exact()


@pytest.mark.slow
@styles
@pytest.mark.parametrize("crash", [False, True])
@at_site()
async def test_all_members_get_the_release_together(site: Site, style: str, crash: bool) -> None:
    nodes = await site.begin()
    await asyncio.sleep(2)
    for node in nodes:
        await site.stop(node, crash=crash)
    for node in nodes:
        site.start(node, "declared")
    await site.reach_version(2)
    assert await site.write(Book2)
    await site.assert_exact()
    assert site.problems(ProblemKind.DIGEST) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("style", ["digest", "sqlite"])
@at_site()
async def test_a_power_failure_around_the_switch(site: Site, style: str, seed: int) -> None:
    """The first victim returns with the old release."""
    nodes = await site.begin()
    await site.roll("declared", nodes[:2])
    await site.stop(nodes[2])
    site.start(nodes[2], "declared")
    await site.cluster.until(lambda: any(inside(node).part(Releases)._index for node in nodes))
    await asyncio.sleep(site.random.uniform(0, 0.012))
    victims = site.random.sample(nodes, site.random.randint(1, 3))
    for node in victims:
        node.crash()
    for node in victims:
        site.start(node, "old" if node is victims[0] else "")
    await asyncio.sleep(3)
    await site.roll("declared", victims[:1])
    await site.reach_version(2)
    await site.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("is_learner", [False, True])
@at_site()
async def test_a_dead_member_delays_the_switch_until_its_removal(
    site: Site, is_learner: bool
) -> None:
    *living, dead = await site.begin(4 - is_learner, learners=is_learner)
    dead.crash()
    await site.roll("declared", living)
    await asyncio.sleep(2)
    assert site.versions() == [1, 1, 1]
    (warning,) = site.problems(ProblemKind.MIXED_RELEASES)
    assert warning.text.endswith(f"(node {dead.id})")
    assert not await site.write(Book2)
    assert isinstance(site.last_error, UnsupportedCommand)

    await site.client.change_config(remove=[site.cluster.nodes.pop(dead.id).id])
    assert await site.write(Book2)
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_a_new_class_works_as_soon_as_the_last_member_is_ready(site: Site) -> None:
    await site.begin()
    await site.end_writes()
    await site.roll("declared")
    assert await site.write(Book2)


@pytest.mark.slow
@at_site()
async def test_a_leader_that_replays_its_log_refuses_no_class_in_use(site: Site) -> None:
    (node,) = await site.begin(1)
    await site.roll("declared")
    await site.reach_version(2)
    await site.end_writes()
    node.crash()
    node.apply_latency = 0.2
    site.start(node)
    await site.cluster.until(lambda: node.leads)
    assert site.versions() == [1]
    await node.raft.propose(Book2("new", 5), timeout=30)


@pytest.mark.slow
@styles
@at_site()
async def test_members_that_return_to_the_old_release_change_nothing(
    site: Site, style: str
) -> None:
    nodes = await site.begin()
    await site.roll("declared")
    await site.reach_version(2)
    for node in nodes[:2]:
        assert not await site.restart(node, "old")
        assert await site.write(Book2)
    assert not await site.restart(nodes[2], "old")
    assert len(site.problems(ProblemKind.STATE_MACHINE)) == 3
    assert not await site.write(Book)
    await site.roll("declared", nodes[::-1])
    await site.assert_exact()


@pytest.mark.slow
@at_site(snapshot_keep_entries=0)
async def test_an_outdated_leader_brings_the_only_current_member_up_to_date(site: Site) -> None:
    behind, outdated, lost = await site.begin()
    await site.roll("declared")
    await site.reach_version(2)
    behind.crash()
    await asyncio.sleep(4)
    await site.end_writes()
    await outdated.raft.admin.purge_log(await outdated.raft.admin.make_snapshot())
    for node in (lost, outdated):
        node.crash()
    site.start(outdated, "old")
    assert await site.restart(behind)


@pytest.mark.slow
@typed_styles
@at_site()
async def test_a_leader_with_old_classes_hands_over(site: Site, style: str) -> None:
    first, *_ = await site.begin()
    await site.roll("harmless")
    assert await site.write(Book2)
    await site.cluster.wait_applied()
    await first.raft.admin.make_snapshot()
    assert await site.restart(first, "old")
    await site.client.admin.transfer_leader(first.id)
    await site.cluster.until(lambda: not first.leads)
    assert await site.write(Book2)
    await site.stop(first)
    assert await site.write(Book2)
    await site.roll("harmless", [first])
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_an_upgraded_leader_does_not_hand_over_to_an_unwanted_one(site: Site) -> None:
    *upgraded, old = await site.begin()
    config = site.cluster.config
    old.config = replace(config, raft_config=replace(config.raft_config, priority=-1))
    await site.roll("old", [old])
    await site.roll("declared", upgraded)
    await asyncio.sleep(10)
    term = inside(old).term
    await asyncio.sleep(20)
    assert inside(old).term == term


@pytest.mark.slow
@typed_styles
@at_site()
async def test_a_skipped_release_pauses_one_member_and_copies_nothing(
    site: Site, style: str
) -> None:
    leader, node, _ = await site.begin()
    assert not await site.restart(node, "cleanup")
    assert await site.write(Book)
    assert inside(leader).storage.latest_snapshot().metadata.index == 1
    await site.roll("old", [node])
    await site.assert_exact()


@pytest.mark.slow
@typed_styles
@at_site()
async def test_a_client_still_sends_a_class_that_the_release_deletes(
    site: Site, style: str
) -> None:
    nodes = await site.begin()
    await site.roll("declared")
    await site.reach_version(2)
    for node in nodes:
        await site.restart(node, "cleanup")
    await site.reach_version(3)
    assert await site.write(Book2)
    assert not await site.write(Book)
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_an_old_machine_joins(site: Site) -> None:
    await site.begin(release="declared")
    site.cluster.make_machine = lambda: site.machine("old", 4)
    node = site.cluster.new_machine()
    joining = asyncio.create_task(site.cluster.rejoin(node))
    await site.cluster.until(lambda: node.running and bool(inside(node).pause))
    joining.cancel()
    assert await site.write(Book2)
    await site.roll("declared", [node])
    await site.assert_exact()


@pytest.mark.slow
@styles
@at_site()
async def test_nodes_with_two_releases_create_no_cluster(site: Site, style: str) -> None:
    cluster = site.cluster
    ids = count(1)
    cluster.make_machine = lambda: site.machine("old" if (i := next(ids)) < 3 else "declared", i)
    starting = asyncio.create_task(cluster.start(3))
    await asyncio.wait([starting], timeout=10)
    assert not starting.done()
    last = cluster.nodes[3]
    last.config = replace(cluster.config, initial_peers=cluster.initial_peers)
    assert await site.restart(last, "old")
    await starting


@pytest.mark.slow
@at_site()
async def test_a_new_cluster_begins_with_its_version_and_without_migrate(site: Site) -> None:
    site.kinds = [Book2]
    nodes = await site.begin(release="cleanup")
    assert site.versions() == [3, 3, 3]
    assert await site.restart(nodes[0], crash=True)
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_the_first_backup_of_a_release_has_no_older_entry(site: Site) -> None:
    (node,) = await site.begin(1)
    await site.end_writes()
    await site.roll("declared")
    await site.reach_version(2)
    assert b'{"Book":{"key"' in await download(node, stale=True)
    assert b'{"Book":{"key"' not in await download(node)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["fails", "is slow"])
@at_site(state_check_interval=0)
async def test_the_first_backup_continues_without_its_snapshot(site: Site, fault: str) -> None:
    (node,) = await site.begin(1)
    await site.end_writes()
    await site.roll("declared")
    assert await site.write(Book2, 5, prefix="latest")

    async def snapshot() -> bytes:
        if fault == "is slow":
            await asyncio.sleep(30)  # longer than the timeout of the backup
        raise OSError

    with patch.object(node.machine, "snapshot", snapshot):
        backup = await download(node)
    assert b'{"Book":{"key"' in backup
    assert b'{"Book2":{"key":"latest' in backup


@pytest.mark.slow
@at_site()
async def test_a_slow_snapshot_does_not_fail_the_first_backup_while_a_client_writes(
    site: Site,
) -> None:
    """The snapshot delays the entries that are committed after the backup has begun."""
    (node,) = await site.begin(1)
    await site.roll("declared")
    assert await site.write(Book2, 5, prefix="latest")
    plain_snapshot = node.machine.snapshot

    async def snapshot() -> bytes:
        await asyncio.sleep(30)  # longer than the timeout of the backup
        return plain_snapshot()

    with patch.object(node.machine, "snapshot", snapshot):
        assert b'{"Book2":{"key":"latest' in await download(node)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "migrations"), [("old", 1), ("declared", 0)])
@at_site()
async def test_a_cluster_from_a_snapshot_begins_with_the_version_of_the_snapshot(
    site: Site, tmp_path: Path, release: str, migrations: int
) -> None:
    (lost,) = await site.begin(1, release)
    await site.end_writes()
    assert await site.write(Book, 50)
    await lost.raft.admin.make_snapshot()
    storage, path = inside(lost).storage, tmp_path / "kept.snapshot"
    with storage.open_snapshot(storage.latest_snapshot()) as file:
        path.write_bytes(file.read())
    lost.crash()

    config = replace(site.cluster.config, bootstrap_from_snapshot=path)
    cluster = SimulatedCluster(site.cluster.loop, 1, lambda: Ledger("declared"), config=config)
    node = cluster.nodes[1] = cluster.new_machine(1)
    node.start()
    await cluster.until(lambda: inside(node).state.cluster_release.version == 2)
    site.results["new"] = await node.raft.propose(Book2("new", 5))
    assert contradictions(site.results, node.machine) == []
    assert (node.machine.cluster_version, node.machine.calls["migrate"]) == (2, migrations)
    await node.stop()


@pytest.mark.slow
@styles
@at_site()
async def test_a_single_node_undoes_both_steps_if_the_second_one_of_migrate_fails(
    site: Site, style: str
) -> None:
    (node,) = await site.begin(1)
    await site.roll("skipping", broken_version=3)
    await asyncio.sleep(5)
    assert (node.machine.cluster_version, node.machine.calls["migrate"]) == (1, 2)
    problems = site.problems(ProblemKind.FAILED_ENTRY)
    assert [each.name for each in problems if not each.is_warning] == ["migrate"]
    assert await site.write(Book, 50)
    await site.assert_exact()

    await site.roll("skipping")
    await site.reach_version(3)
    assert await site.write(Book2, 50)
    await site.assert_exact()


class SlowMigration(AsyncLedger):
    async def migrate(self) -> None:
        await asyncio.sleep(0.5)
        super().migrate()


@pytest.mark.slow
@at_site()
async def test_migrate_can_be_a_coroutine_and_no_read_sees_it_unfinished(site: Site) -> None:
    (node,) = await site.begin(1)
    await site.end_writes()
    before = node.machine.euros()
    await node.stop()
    site.cluster.make_machine = lambda: SlowMigration("declared")
    node.start()
    await site.cluster.until(lambda: node.machine.cluster_version == 2)
    assert await node.raft.read(Ledger.euros, stale=True) == before


@pytest.mark.parametrize(
    "attributes",
    [
        {"machine_version": "2"},
        {"machine_version": 2.0},
        {"min_machine_version": 0},
        {"min_machine_version": 2},
        {"machine_version": 2**32},
        {"migrate": SlowMigration.migrate},  # with a plain `apply`
    ],
)
def test_invalid_versions_are_refused(attributes: dict[str, Any]) -> None:
    machine = Ledger("old")
    vars(machine).update(attributes)
    with pytest.raises(ConfigError, match=r"machine_version|migrate"):
        Raft.bootstrap(1, "127.0.0.1:1", MemStorage.create(), machine)
