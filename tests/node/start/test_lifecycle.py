"""`Raft.open`: first start, restart, lost disks and changed addresses."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftify.testing.simulation import LinkConditions, SimulatedCluster
from tests.support.inspection import inside
from tests.support.lifecycle import (
    Journal,
    add_machines,
    can_write,
    check_lost_majority,
    ready,
    set_known,
    start,
    with_machines,
)


@pytest.mark.slow
@with_machines()
async def test_a_single_node_creates_its_cluster(cluster: SimulatedCluster[Journal]) -> None:
    (a,) = add_machines(cluster, "A")
    await start(a)
    assert await can_write(a)
    a.crash()
    await start(a)
    assert await can_write(a)


@with_machines()
async def test_three_nodes_create_a_cluster_and_restart_after_a_power_failure(
    cluster: SimulatedCluster[Journal],
) -> None:
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    assert (a.id, b.id, c.id) == (1, 2, 3)
    assert await can_write(a, "before")
    for machine in (a, b, c):
        machine.crash()
    await start(c, b, a)
    assert "before" in c.machine.entries


@pytest.mark.slow
@with_machines()
async def test_a_distant_node_becomes_a_voter_during_continuous_writes(
    cluster: SimulatedCluster[Journal],
) -> None:
    """It never has the last committed entry, because others commit it sooner."""
    *members, new = add_machines(cluster, "ABCD", known="ABC")
    await start(*members)
    for member in members:
        cluster.network.set_link(member.name, new.name, LinkConditions(delay=0.005))

    async def write() -> None:
        while True:
            await members[0].raft.propose(b"x")

    writers = [asyncio.create_task(write()) for _ in range(5)]
    await start(new, timeout=10)
    for writer in writers:
        writer.cancel()
    await asyncio.wait(writers)


@with_machines()
async def test_a_lost_disk_is_replaced(cluster: SimulatedCluster[Journal]) -> None:
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    assert await can_write(a, "before")
    b.wipe()
    await start(b)
    assert b.id == 4
    assert "before" in b.machine.entries
    await cluster.converge()
    assert inside(a).voters == (1, 3, 4)


@pytest.mark.slow
@with_machines()
async def test_two_lost_disks_are_reported(cluster: SimulatedCluster[Journal]) -> None:
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    b.wipe()
    c.wipe()
    b.start()
    c.start()
    await check_lost_majority(a, b, c)


@pytest.mark.slow
@with_machines()
async def test_all_addresses_change(cluster: SimulatedCluster[Journal]) -> None:
    machines = add_machines(cluster)
    await start(*machines)
    assert await can_write(machines[0], "before")
    for machine in machines:
        machine.crash()
        machine.address = machine.address.replace("7000", "7001")
    set_known(machines, machines)
    await start(*machines)
    assert "before" in machines[2].machine.entries
    await asyncio.sleep(10)
    peers = inside(machines[0]).membership.peers
    assert [peer.address for peer in peers.values()] == ["n1:7001", "n2:7001", "n3:7001"]


@pytest.mark.slow
@with_machines()
async def test_an_initial_member_without_its_disk_does_not_create_a_second_cluster(
    cluster: SimulatedCluster[Journal],
) -> None:
    """A starts with cluster=[A], B and C join; later A's volume is not mounted."""
    a, b, c = add_machines(cluster, known="A")
    await start(a)
    await start(b, c)
    a.wipe()
    await start(a)
    assert inside(a).state.cluster_uid == inside(b).state.cluster_uid


@pytest.mark.slow
@with_machines()
async def test_a_second_cluster_stops_accepting_writes(cluster: SimulatedCluster[Journal]) -> None:
    """The same, but B and C are down when A starts, and return later."""
    a, b, c = add_machines(cluster, known="A")
    await start(a)
    await start(b, c)
    for machine in (b, c):
        machine.crash()
    a.wipe()
    await start(a)
    assert await can_write(a), "the case that cannot be prevented"
    b.start()
    c.start()
    await ready(b, c)
    await asyncio.sleep(3)
    assert not await can_write(a)
    assert await can_write(b)
    for machine in (b, c):
        machine.crash()
    await asyncio.sleep(20)
    assert not await can_write(a), "the clients of the others may come back"
    await start(b, c)
    for _ in range(3):
        a.crash()
        a.start()
        assert not await can_write(a), "it must not lead after a restart, either"


@pytest.mark.slow
@with_machines()
async def test_a_name_that_was_added_later_identifies_the_machine(
    cluster: SimulatedCluster[Journal],
) -> None:
    """It was ignored, and after the loss of the disk and the address there was a fourth member."""
    machines = a, b, c = add_machines(cluster)
    await start(a, b, c)
    c.crash()
    set_known([c], machines, name="third")
    await start(c)
    await cluster.until(lambda: any(p.name == "third" for p in inside(a).membership.peers.values()))
    c.wipe()
    c.address = "n3:7001"
    await start(c)
    await cluster.until(lambda: inside(a).voters == (1, 2, 4))


@pytest.mark.slow
@with_machines(logger=logging.getLogger("tests.start"))
async def test_a_node_of_an_old_cluster_is_reported(
    cluster: SimulatedCluster[Journal], caplog: pytest.LogCaptureFixture
) -> None:
    """All disks are replaced, and one of the old ones returns. The new cluster continues."""
    machines = a, _, c = add_machines(cluster)
    await start(*machines)
    old = [machine.wipe() for machine in machines]
    await start(*machines)
    c.mount(old[2])
    c.start()
    await cluster.until(lambda: "fewer nodes answer for it" in caplog.text)
    assert await can_write(a)
    assert not await can_write(c)


@pytest.mark.slow
@with_machines()
async def test_nodes_that_stop_after_the_creation_have_not_lost_their_disks(
    cluster: SimulatedCluster[Journal],
) -> None:
    """The message about lost disks recommends `recover`, which would split this cluster."""
    a, b, c = add_machines(cluster)
    await start(a, b, c)
    assert await can_write(a)
    b.crash()
    c.crash()
    for _ in range(200):
        await asyncio.sleep(0.1)
        assert "lost" not in inside(a).waiting_for
    assert "for an answer of" in inside(a).waiting_for
    assert inside(a).report().is_waiting_for_leader
