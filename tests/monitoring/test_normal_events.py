"""The first start and a change of the leader are no outage, and make no old warning look new."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from rich.console import Console

from raftify.cli.status import _reason_to_wait, show_status
from raftify.errors import PeerUnreachable
from raftify.features.releases import Releases
from raftify.monitoring.diagnosis import ProblemStarts, derive_status
from raftify.monitoring.observations import ClusterStatus, Observations
from raftify.testing.simulation import LinkConditions, SimulatedCluster
from raftify.wire.report import NodeReport, ProblemKind
from tests.monitoring.test_partitions import OPERATOR, poller_of, roles, status_of
from tests.support.inspection import inside
from tests.support.releases.site import Site, at_site
from tests.support.reports import MEMBERS, event, report
from tests.support.simulation import simulated

REFUSED = PeerUnreachable("refused")
NO_LEADER = {"role": "follower", "leader_id": 0, "without_leader_seconds": 0.5}


def observe(*results: NodeReport | PeerUnreachable) -> Observations:
    observed = Observations(["n:1", "n:2", "n:3"])
    for i, result in enumerate(results, 1):
        observed.record(f"n:{i}", result, 0)
    return observed


@asynccontextmanager
async def watch(cluster: SimulatedCluster) -> AsyncIterator[list[ClusterStatus]]:
    """Collect the statuses that a console shows during the block."""
    async with poller_of(cluster) as poller:
        shown = [await poller.status()]

        async def collect() -> None:
            while True:
                await asyncio.sleep(0.05)
                shown.append(await poller.status())

        task = asyncio.create_task(collect())
        yield shown
        assert task.cancel()
        await asyncio.wait([task])


# -- the first start -------------------------------------------------------------------------


def new(**changes: object) -> NodeReport:
    """Return the report of a node with an empty data directory."""
    empty = {"term": 0, "last_term": 0, "membership": {}, "cluster_fingerprint": ""}
    return report(0, **NO_LEADER | empty | changes)


def founder(**changes: object) -> NodeReport:
    """Return the report of node 1 when it has written the first log."""
    return report(1, **NO_LEADER | {"term": 1, "last_term": 1} | changes)


OLD = {"without_leader_seconds": 11}
LATE = {"events": [event("election", 11)]}


@pytest.mark.parametrize(
    "results",
    [
        [new(), new(), new()],
        [new(**OLD), new(**OLD), new()],
        [founder(), new(), new()],
        [founder(), REFUSED, REFUSED],
        [report(1), report(2), new()],
    ],
)
def test_a_first_start_is_one_line_and_no_success(results: list[NodeReport]) -> None:
    status = derive_status(observe(*results), 0)
    assert [problem.kind for problem in status.problems] == ["starting"]
    assert (status.healthy, _reason_to_wait(status)) == (False, status.problems[0])
    show_status(Console(file=(output := io.StringIO())), status)
    assert output.getvalue().startswith("starting: ")


@pytest.mark.parametrize(
    ("results", "text"),
    [
        ([founder(last_term=2), new(), new()], "If the data is lost"),
        ([founder(last_term=None), new(), new()], "If the data is lost"),
        ([founder(**OLD), REFUSED, REFUSED], "no majority"),
        ([new(), REFUSED, REFUSED], "no member answers"),
        ([new(**OLD), new(**OLD), new(**OLD)], "not a member"),
        ([report(1), report(2), REFUSED], "does not answer"),
        ([report(1, **LATE), report(2, **LATE), new()], "empty data directory"),
        ([report(1, term=3), report(2, term=3), new()], "empty data directory"),
    ],
)
def test_an_outage_is_no_first_start(results: list[NodeReport], text: str) -> None:
    assert text in derive_status(observe(*results), 0).problems[0].text


def test_a_first_status_after_lost_disks_claims_no_first_start() -> None:
    (problem,) = derive_status(observe(new(), new(), new()), 0).problems
    assert problem.text == "the nodes that answer have no data"


def test_a_known_cluster_that_loses_all_disks_is_not_starting() -> None:
    observed = observe(report(1), report(2), report(3))
    for address in observed.seeds:
        observed.record(address, new(), 1)
    assert not observed.is_starting()


# -- a transfer ------------------------------------------------------------------------------


def member(node_id: int, **changes: object) -> NodeReport:
    return report(node_id, **{"leader_changes": 1, "last_contact_seconds": {9: 0.1}} | changes)


@pytest.mark.parametrize(
    ("third", "is_transfer"),
    [
        (member(3, term=3, **NO_LEADER), True),
        (member(3, term=3, role="leader", leader_id=3), True),
        (member(3), False),
        (member(3, last_contact_seconds={1: 1.1}, **NO_LEADER), False),
        (member(3, leader_id=0, without_leader_seconds=1.1), False),
        (member(3, leader_changes=0, **NO_LEADER), False),
        (REFUSED, False),
    ],
)
def test_only_a_transfer_delays_the_status(third: NodeReport, is_transfer: bool) -> None:
    observed = observe(member(1), member(2), third)
    assert observed.is_changing_leader(0) is is_transfer
    assert not (is_transfer and observed.is_complete(0))
    observed.record("n:3", third, 2)
    assert not observed.is_changing_leader(2)


@pytest.mark.slow
@simulated()
async def test_the_status_stays_healthy_during_transfers(cluster: SimulatedCluster) -> None:
    leader, *followers = await roles(cluster)
    cluster.network.set_conditions(LinkConditions(delay=0.04, jitter=0.02))
    async with watch(cluster) as shown:
        for target in (*followers, leader):
            transfer = asyncio.create_task(leader.raft.admin.transfer_leader(target.id))
            await asyncio.sleep(0.1)
            assert (await status_of(cluster)).healthy
            await transfer
            await asyncio.sleep(1)
            assert shown[-1].leader_id == target.id
    assert [status.problems for status in shown if not status.healthy] == []


@pytest.mark.slow
@simulated()
async def test_the_status_does_not_hide_constant_transfers(cluster: SimulatedCluster) -> None:
    nodes = await roles(cluster)
    cluster.network.set_conditions(LinkConditions(delay=0.04, jitter=0.02))
    async with watch(cluster) as shown:
        for i in range(1, 13):
            await nodes[0].raft.admin.transfer_leader(nodes[i % 3].id)
        assert not all(status.healthy for status in shown)
        await asyncio.sleep(1)
        assert shown[-1].healthy


# -- ages ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "name"), [("mixed releases", ""), ("clock", "cluster"), ("voters", "redundancy")]
)
def test_a_warning_keeps_its_age_during_an_election(kind: str, name: str) -> None:
    members = MEMBERS | {"voters": [1, 2], "learners": [3]} if kind == "voters" else MEMBERS
    problems = [] if kind == "voters" else [event(kind, 0, name=name, is_warning=True)]
    observed, starts = Observations(["n:1"]), ProblemStarts()
    derive_status(observed, 0, starts)
    for now, leader, leader_seconds in ((10, 1, 60), (100, 0, None), (101, 2, 0.5)):
        for i in (1, 2, 3):
            values = {"role": "follower", "term": now, "leader_id": leader, "membership": members}
            if i == leader:
                values |= {"role": "leader", "leader_seconds": leader_seconds, "problems": problems}
            observed.record(f"n:{i}", report(i, **values), now)
        status = derive_status(observed, now, starts)
    assert [(problem.kind, problem.seconds) for problem in status.problems] == [(kind, 91)]


@pytest.mark.parametrize(("leader_seconds", "age"), [(31, None), (600, 30)])
def test_a_warning_that_began_with_the_leader_has_no_known_age(
    leader_seconds: int, age: int | None
) -> None:
    warning = event("clock", 30, name="cluster", is_warning=True)
    leader = report(1, leader_seconds=leader_seconds, problems=[warning])
    (problem,) = derive_status(observe(leader, report(2), report(3)), 0).problems
    assert problem.seconds == age


@pytest.mark.slow
@at_site()
async def test_each_leader_knows_the_age_of_a_stuck_rollout(site: Site) -> None:
    async def age() -> float | None:
        problems = (await status_of(site.cluster)).problems
        (warning,) = (each for each in problems if each.kind is ProblemKind.MIXED_RELEASES)
        return warning.seconds

    one, two, three = await site.begin()
    await site.end_writes()
    site.cluster.network.register_host(OPERATOR)
    await site.roll("declared", [three])
    start = (now := asyncio.get_running_loop().time)()
    await asyncio.sleep(20)
    for leader in (two, three, one):
        await site.client.admin.transfer_leader(leader.id)
        await asyncio.sleep(2)
        assert await age() == pytest.approx(now() - start, abs=3)
    await site.roll("declared", [three])
    await asyncio.sleep(2)
    assert await age() == pytest.approx(now() - start, abs=3)

    await site.roll("old", [three])
    await asyncio.sleep(3)
    await site.roll("declared", [three])
    await asyncio.sleep(2)
    assert await age() == pytest.approx(2, abs=3)


@pytest.mark.slow
@simulated()
async def test_the_release_of_a_removed_member_is_forgotten(cluster: SimulatedCluster) -> None:
    leader, _, removed = await roles(cluster)
    await asyncio.sleep(0.5)
    await removed.leave()
    await asyncio.sleep(0.5)
    assert inside(leader).part(Releases)._known.keys() == inside(leader).membership.peers.keys()
