"""Members with different entry classes: the leader refuses an entry, or a member pauses."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from functools import partial, reduce
from itertools import product
from operator import or_
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftify import AbstractLogEntry, DeadlineExceeded, OutcomeUnknown, Rejected
from raftify.errors import QuotaExceeded, UnsupportedCommand
from raftify.node.apply.entries import state_command
from raftify.node.shared.peers import PeerActivity
from raftify.state_machine.entries import EntryType
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.testing.simulation.network import LinkConditions
from raftify.wire.records import LeaderDigest, Release
from raftify.wire.report import ProblemKind
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster, LocalNode
from tests.support.old_sessions import (
    append_old_entries,
    open_old_session,
    request,
    stored_sessions,
)
from tests.support.releases import first, second, third
from tests.support.releases.journal import Journal, PlainJournal, line_of
from tests.support.simulation import FEW_HEARTBEATS, simulated, start_with, until

Cluster = SimulatedCluster[Journal]
Node = SimulatedNode[Journal]

OLD: EntryType = first.ENTRY_TYPE
NEW: EntryType = third.ENTRY_TYPE
#: Entries that the old release can read.
COMPATIBLE = [
    first.Set("from the old release"),
    third.Set("with all defaults"),
    third.Set("with a nested default", points=[third.Point(1)]),
]
#: Entries that only the new release can read.
INCOMPATIBLE = [
    third.Delete("new class"),
    third.Set("new field", ttl=5),
    third.Set("new enum member", third.Color.BLUE),
    third.Set("new nested field", points=[third.Point(1), third.Point(1, 2)]),
    third.Set("new nested class", options=third.Options(4)),
    third.Set(7),  # a wider type
]
DELETE = third.Delete("a")

scenario = simulated(0, raft_config=FEW_HEARTBEATS, state_check_interval=1.0)


@pytest.fixture(params=[Journal, PlainJournal], ids=["async", "plain"])
def journal(request: pytest.FixtureRequest) -> Any:
    return request.param


async def start(cluster: Cluster, journal: type[Journal], *releases: EntryType) -> list[Node]:
    """Create a cluster with the last release, and then install the others. Node 1 leads."""
    cluster.make_machine = partial(journal, releases[-1])
    nodes = await cluster.start(len(releases), first_leader=1)
    await cluster.converge()
    for node, release in zip(nodes, releases, strict=True):
        if release != releases[-1]:
            await install(cluster, node, release)
    await lead(cluster, nodes[0])
    return nodes


def restart(node: Node, release: EntryType) -> None:
    node.crash(power_lost=False)
    start_with(node, partial(type(node.machine), release))


async def install(cluster: Cluster, node: Node, release: EntryType) -> None:
    """Restart `node` with `release`, and wait until the other running members know that."""
    restart(node, release)
    others = [other for other in cluster.running() if other is not node]
    await cluster.until(lambda: all(knows_release(other, of=node) for other in others))
    await cluster.until(lambda: all(knows_release(node, of=other) for other in others))


def knows_release(node: Node, *, of: Node) -> bool:
    return inside(node).part(PeerActivity).releases.get(of.id) == inside(of).state.release


def has_cluster_release(node: Node) -> bool:
    return inside(node).state.release == inside(node).state.cluster_release


def has_problem(node: Node, kind: ProblemKind) -> bool:
    return any(problem.kind is kind for problem in inside(node).problems)


async def wait_for_pause(cluster: Cluster, node: Node) -> None:
    def has_paused() -> bool:
        return bool(inside(node).pause) and has_problem(node, ProblemKind.STATE_MACHINE)

    await cluster.until(lambda: has_paused() or not node.running)
    assert node.running, node.failure


async def lead(cluster: Cluster, node: Node) -> None:
    await cluster.converge()
    await node.raft.admin.transfer_leader(node.id)


async def assert_all_have(cluster: Cluster, entries: list[Any]) -> None:
    """Assert that each member runs, and has applied exactly `entries`."""
    await cluster.converge()
    for node in cluster.nodes.values():
        assert node.running
        assert node.machine.lines == [line_of(entry) for entry in entries]


# -- the leader refuses ---------------------------------------------------------------------


@pytest.mark.slow
@scenario
async def test_a_new_class_at_the_first_upgraded_member_stops_no_old_member(
    cluster: Cluster, journal: type[Journal]
) -> None:
    leader, _, _ = await start(cluster, journal, NEW, OLD, OLD)
    with pytest.raises(UnsupportedCommand, match="rollout"):
        await leader.raft.propose(DELETE)

    await leader.raft.propose(third.Set("a"))
    await assert_all_have(cluster, [third.Set("a")])


@pytest.mark.slow
@scenario
async def test_an_added_field_stops_no_upgraded_follower(
    cluster: Cluster, journal: type[Journal]
) -> None:
    *_, leader = await start(cluster, journal, second.ENTRY_TYPE, second.ENTRY_TYPE, OLD)
    await lead(cluster, leader)
    await leader.raft.propose(first.Set("a"))
    await assert_all_have(cluster, [second.Set("a", ttl=0)])


@pytest.mark.slow
@scenario
async def test_each_leader_refuses_only_the_new_entries_until_the_rollout_ends(
    cluster: Cluster, journal: type[Journal]
) -> None:
    nodes = await start(cluster, journal, OLD, OLD, OLD)
    accepted: list[Any] = []
    async with cluster.client() as client:
        for next_to_upgrade in nodes:
            for leader in nodes:
                await lead(cluster, leader)
                await client.propose_many(COMPATIBLE)
                accepted += COMPATIBLE
                for entry in INCOMPATIBLE:
                    with pytest.raises(UnsupportedCommand):
                        await client.propose(entry)
            await install(cluster, next_to_upgrade, NEW)
        await cluster.converge()
        leader = await cluster.leader()
        await leader.raft.propose_many(INCOMPATIBLE)

    await assert_all_have(cluster, accepted + INCOMPATIBLE)
    await cluster.until(lambda: not has_problem(leader, ProblemKind.MIXED_RELEASES))


@pytest.mark.slow
@scenario
async def test_a_rollback_is_safe_until_a_new_entry_is_accepted(
    cluster: Cluster, journal: type[Journal]
) -> None:
    nodes = await start(cluster, journal, NEW, NEW, NEW)
    await nodes[0].raft.propose_many(COMPATIBLE)

    for node in reversed(nodes):
        await install(cluster, node, OLD)
    await cluster.until(lambda: all(has_cluster_release(node) for node in nodes))
    with pytest.raises(UnsupportedCommand) as refused:
        await nodes[0].raft.propose(DELETE)

    assert "rollout" not in str(refused.value)
    await assert_all_have(cluster, COMPATIBLE)


@pytest.mark.slow
@scenario
async def test_a_member_that_is_down_counts_for_the_next_leader_until_its_removal(
    cluster: Cluster, journal: type[Journal]
) -> None:
    one, two, old = await start(cluster, journal, NEW, NEW, OLD)
    await cluster.until(lambda: knows_release(two, of=old))
    old.crash()

    for leader in (one, two):
        await lead(cluster, leader)
        with pytest.raises(UnsupportedCommand):
            await leader.raft.propose(DELETE)

    await cluster.until(lambda: has_problem(two, ProblemKind.MIXED_RELEASES))
    await two.raft.change_config(remove=[old.id])
    assert await two.raft.propose(DELETE) == line_of(DELETE)


@dataclass
class Set(AbstractLogEntry[str]):
    """`second.Set` in a release that changes the default of `ttl`."""

    key: str
    color: first.Color = first.Color.RED
    points: list[first.Point] = field(default_factory=list)
    ttl: int = 60


@pytest.mark.slow
@scenario
async def test_a_changed_default_changes_no_entry_whose_writer_or_leader_had_the_field(
    cluster: Cluster, journal: type[Journal]
) -> None:
    one, two, _ = await start(cluster, journal, second.Set, Set, second.Set)
    for leader in (one, two):
        await lead(cluster, leader)
        await leader.raft.propose_many([second.Set("zero"), Set("sixty"), first.Set("leader's")])

    await install(cluster, one, Set)

    under_one = [Set("zero", ttl=0), Set("sixty", ttl=60), Set("leader's", ttl=0)]
    under_two = [Set("zero", ttl=0), Set("sixty", ttl=60), Set("leader's", ttl=60)]
    await assert_all_have(cluster, under_one + under_two)


# -- a member pauses ------------------------------------------------------------------------


async def start_with_absent_member(cluster: Cluster, journal: type[Journal]) -> list[Node]:
    """Return the members of a cluster with the new release. The last one is down."""
    one, two, old = await start(cluster, journal, NEW, NEW, NEW)
    old.crash()
    return [one, two, old]


async def start_with_paused_member(cluster: Cluster, journal: type[Journal]) -> list[Node]:
    """Return the leader, a follower, and an old member that has paused at `DELETE`."""
    one, two, old = await start_with_absent_member(cluster, journal)
    await one.raft.propose(DELETE)
    restart(old, OLD)
    await wait_for_pause(cluster, old)
    await cluster.until(lambda: knows_release(one, of=old))
    return [one, two, old]


@pytest.mark.slow
@pytest.mark.parametrize("entry", INCOMPATIBLE, ids=lambda entry: str(entry.key))
@scenario
async def test_an_old_member_pauses_directly_before_the_new_entry(
    cluster: Cluster, journal: type[Journal], entry: Any
) -> None:
    leader, _, old = await start_with_absent_member(cluster, journal)
    entries = [first.Set("before"), entry, first.Set("after")]
    await leader.raft.propose_many(entries)

    restart(old, OLD)
    await wait_for_pause(cluster, old)
    assert old.machine.lines == [line_of(entries[0])]
    with pytest.raises(DeadlineExceeded):
        await old.raft.read(lambda machine: machine.lines, timeout=1)

    await install(cluster, old, NEW)
    await assert_all_have(cluster, entries)


@pytest.mark.slow
@scenario
async def test_a_paused_member_restarts_and_provides_the_quorum(
    cluster: Cluster, journal: type[Journal]
) -> None:
    leader, follower, old = await start_with_paused_member(cluster, journal)
    # The start of the old member must not compare its state with this digest.
    await cluster.until(lambda: has_later_digest(old))
    restart(old, OLD)
    await wait_for_pause(cluster, old)
    await cluster.until(lambda: knows_release(leader, of=old))

    follower.crash()
    await leader.raft.propose(DELETE)

    await install(cluster, follower, NEW)
    await old.stop()
    await install(cluster, old, NEW)
    await assert_all_have(cluster, [DELETE, DELETE])


def has_later_digest(node: Node) -> bool:
    """Return True if the log of `node` has a digest of a state that it has not reached."""
    storage = inside(node).storage
    applied = inside(node).applied
    entries = storage.entries(applied + 1, storage.initial_state().hard_state.commit + 1, 1 << 20)
    commands = map(state_command, entries)
    return any(each.index > applied for each in commands if isinstance(each, LeaderDigest))


@pytest.mark.slow
@scenario
async def test_a_paused_member_that_is_elected_gives_up_its_leadership(
    cluster: Cluster, journal: type[Journal]
) -> None:
    one, two, old = await start_with_paused_member(cluster, journal)
    two.crash()
    await one.raft.propose(DELETE)
    one.crash()

    # Node 2 lacks the last entry, so only the paused member can win the election.
    restart(two, NEW)
    await cluster.until(lambda: old.leads)
    await cluster.until(lambda: two.leads)

    await two.raft.propose(DELETE)
    assert two.machine.lines == [line_of(DELETE)] * 3


@scenario
async def test_the_snapshot_of_a_paused_member_has_the_sessions_from_before_the_entry(
    cluster: Cluster, journal: type[Journal]
) -> None:
    leader, _, old = await start_with_absent_member(cluster, journal)
    session = await open_old_session(leader)
    await append_old_entries(leader, request(session, 0, first.Set("a").encode()))
    sessions_before = stored_sessions(leader)
    # Its header lets the members drop the earlier request.
    await append_old_entries(leader, request(session, 1, DELETE.encode(), lowest=1))
    assert stored_sessions(leader) != sessions_before

    restart(old, OLD)
    await wait_for_pause(cluster, old)
    assert stored_sessions(old) == sessions_before
    assert await old.raft.admin.make_snapshot() == inside(old).applied

    await install(cluster, old, NEW)
    await assert_all_have(cluster, [first.Set("a"), DELETE])
    assert stored_sessions(old) == stored_sessions(leader)


@pytest.mark.slow
@simulated(0, raft_config=FEW_HEARTBEATS, snapshot_keep_entries=0)
async def test_a_snapshot_of_the_leader_ends_the_pause(
    cluster: Cluster, journal: type[Journal]
) -> None:
    leader, follower, old = await start_with_paused_member(cluster, journal)
    cluster.network.isolate(old.name)
    await leader.raft.propose(DELETE)
    await cluster.until(lambda: (leader.last_contact_seconds(old.id) or 0) > 10)
    index = await leader.raft.admin.make_snapshot()
    await cluster.until(lambda: leader.view.disk.first_index > index)

    cluster.heal()
    await old.applied(index)
    await cluster.until(lambda: not has_problem(old, ProblemKind.STATE_MACHINE))
    await cluster.until(lambda: knows_release(leader, of=old))

    await follower.raft.propose(first.Set("a"))
    await assert_all_have(cluster, [DELETE, DELETE, first.Set("a")])

    # The member has no veto. It pauses again, and copies nothing, because it is outdated.
    await leader.raft.propose(DELETE)
    await wait_for_pause(cluster, old)
    await asyncio.sleep(5)
    assert inside(old).pause


@pytest.mark.slow
@simulated(0, raft_config=FEW_HEARTBEATS, storage_reserve_bytes=100_000)
async def test_a_paused_member_that_fills_its_quota_keeps_running(
    cluster: Cluster, journal: type[Journal]
) -> None:
    leader, follower, old = await start_with_paused_member(cluster, journal)
    old.storage.size_bytes = 1_000_000
    restart(old, OLD)
    await wait_for_pause(cluster, old)
    await cluster.until(lambda: knows_release(leader, of=old))
    follower.crash()
    # Until then, the leader counts the free space of that follower.
    await cluster.until(lambda: (leader.last_contact_seconds(follower.id) or 0) > 3)
    large = first.Set("x" * 20_000)
    accepted: list[Any] = [DELETE]

    async def fill() -> None:
        for _ in range(100):
            await leader.raft.propose(large)
            accepted.append(large)

    # The paused member cannot compact its log, and the quorum needs it.
    with pytest.raises(QuotaExceeded):
        await fill()
    assert len(accepted) > 1

    await install(cluster, follower, NEW)
    await cluster.until(lambda: len(follower.machine.lines) == len(accepted))
    await leader.raft.propose(large)
    assert old.running

    old.storage.size_bytes = 100_000_000
    await install(cluster, old, NEW)
    await assert_all_have(cluster, [*accepted, large])


# -- faults. The simulation of the kind `rollout` has many more -----------------------------


async def write_once(cluster: Cluster, entry: Any, acknowledged: list[str]) -> None:
    async with cluster.client() as client:
        with suppress(Rejected, OutcomeUnknown):
            acknowledged.append(await client.propose(entry, timeout=2))


async def assert_none_is_lost_or_doubled(cluster: Cluster, acknowledged: list[str]) -> None:
    """Install the new release everywhere, and check the lines of all members."""
    for node in cluster.nodes.values():
        assert node.failure is None
        restart(node, NEW)
    await cluster.converge()
    lines = cluster.nodes[1].machine.lines
    assert len(lines) == len(set(lines))
    assert set(lines) >= set(acknowledged) > set()
    assert all(node.machine.lines == lines for node in cluster.nodes.values())


@pytest.mark.slow
@scenario
async def test_random_crashes_with_either_release_lose_no_write(
    cluster: Cluster, journal: type[Journal]
) -> None:
    nodes = await start(cluster, journal, NEW, NEW, NEW)
    random = Random(0)
    acknowledged: list[str] = []
    for number in range(10):
        await write_once(cluster, first.Set(str(number)), acknowledged)
        await write_once(cluster, third.Delete(str(number)), acknowledged)
        node = random.choice(nodes)
        assert node.failure is None
        node.crash()
        restart(node, random.choice([OLD, NEW, NEW]))

    await assert_none_is_lost_or_doubled(cluster, acknowledged)


@pytest.mark.slow
@scenario
async def test_a_rollout_and_its_rollback_on_a_faulty_network_lose_no_write(
    cluster: Cluster, journal: type[Journal]
) -> None:
    nodes = await start(cluster, journal, OLD, OLD, OLD)
    faulty = LinkConditions(delay=0.005, jitter=0.01, loss=0.05, duplicate=0.1, reorder=0.2)
    acknowledged: list[str] = []
    for step, (release, node) in enumerate(product([NEW, OLD], nodes)):
        # The others cannot hear that this member has another release.
        cluster.network.isolate(node.name)
        assert node.failure is None
        restart(node, release)
        await write_once(cluster, first.Set(f"isolated {step}"), acknowledged)
        await write_once(cluster, third.Delete(f"isolated {step}"), acknowledged)
        cluster.heal()
        cluster.network.set_conditions(faulty)
        await write_once(cluster, first.Set(f"connected {step}"), acknowledged)
        await write_once(cluster, third.Delete(f"connected {step}"), acknowledged)

    cluster.heal()
    await assert_none_is_lost_or_doubled(cluster, acknowledged)


# -- gRPC -----------------------------------------------------------------------------------


def real_cluster(directory: Path, *releases: EntryType) -> LocalCluster:
    """Return a cluster whose starts get `releases`, one after the other."""
    machines: Any = map(Journal, releases)
    return LocalCluster(directory, lambda: next(machines))


def release_at(node: LocalNode, *, of: LocalNode) -> Release | None:
    return inside(node.raft).part(PeerActivity).releases.get(of.id)


@pytest.mark.slow
@pytest.mark.real
async def test_a_member_with_500_entry_classes_joins(tmp_path: Path) -> None:
    fields = [(f"field_{number}", int) for number in range(6)]
    bases = (AbstractLogEntry,)
    classes = [make_dataclass(f"Do{number}", fields, bases=bases) for number in range(501)]
    old_release = reduce(or_, classes[:500])
    new_release = old_release | classes[500]

    async with real_cluster(tmp_path, old_release, new_release) as cluster:
        leader = await cluster.bootstrap()
        member = await cluster.join(leader)
        await cluster.wait_until_applied()
        assert release_at(leader, of=member) == inside(member.raft).state.release
        with pytest.raises(UnsupportedCommand):
            await leader.raft.propose(classes[500](1, 2, 3, 4, 5, 6))


@pytest.mark.slow
@pytest.mark.real
async def test_a_refusal_and_a_pause_over_grpc(tmp_path: Path) -> None:
    async with real_cluster(tmp_path, OLD, OLD, OLD, NEW, NEW, NEW, OLD, NEW) as cluster:
        await cluster.grow_to(3)

        async def install_on(node_id: int) -> LocalNode:
            await cluster.stop(old := cluster.nodes[node_id])
            await (node := cluster.restart(old)).raft.ready(timeout=30)
            return node

        one = await install_on(1)
        await install_on(2)
        with pytest.raises(UnsupportedCommand):
            await one.raft.propose(DELETE, timeout=30)

        # The member must not apply the entry before its rollback. The snapshot of its stop would
        # contain the effect, and it would have no reason to pause.
        three = await install_on(3)
        state = inside(one.raft).state
        await until(lambda: state.cluster_release == state.release, 30)
        await cluster.stop(three)
        await one.raft.propose(DELETE, timeout=30)

        paused = cluster.restart(three)
        await until(lambda: bool(inside(paused.raft).pause), 30)
        await one.raft.propose(DELETE, timeout=30)
        assert vars(paused.machine)["lines"] == []

        upgraded = await install_on(3)
        await cluster.wait_until_applied()
        assert vars(upgraded.machine)["lines"] == [line_of(DELETE)] * 2
