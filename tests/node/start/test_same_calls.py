"""A program can call `bootstrap`, `request_id` and `join_cluster` again at every start."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from unittest.mock import Mock

import pytest

from raftify import MemStorage, Raft
from raftify.errors import (
    ConfChangeRejected,
    JoinRejected,
    NodeRemoved,
    NodeStopped,
    NoLeader,
    OutcomeUnknown,
    PeerUnreachable,
    StoreIdMismatch,
)
from raftify.node.start.discovery import Discovery
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.simulation import simulated, tally


def machines(cluster: SimulatedCluster, size: int) -> list[SimulatedNode]:
    cluster.nodes.update((i, cluster.new_machine(i)) for i in range(1, size + 1))
    return list(cluster.nodes.values())


async def start_in_order(cluster: SimulatedCluster, nodes: Sequence[SimulatedNode]) -> None:
    """The calls of examples/memstore/three_nodes.py."""
    nodes[0].start()
    for node in nodes[1:]:
        await cluster.rejoin(node, through=nodes[0])


@pytest.mark.slow
@simulated(0)
async def test_five_nodes_start_again_one_after_the_other(cluster: SimulatedCluster) -> None:
    """The first two nodes have no majority, so their calls must not need a leader."""
    nodes = machines(cluster, 5)
    await start_in_order(cluster, nodes)
    await nodes[4].raft.propose(b"a")
    for node in nodes:
        node.crash()
    await start_in_order(cluster, nodes[:2])
    # A new id needs a majority. The outcome is unknown if the deadline interrupts the last attempt.
    with pytest.raises((NoLeader, OutcomeUnknown), match="found no leader"):
        await cluster.ticket(cluster.new_machine(), nodes[0])
    for node in nodes[2:]:
        await cluster.rejoin(node, through=nodes[0])
    await nodes[4].raft.propose(b"b")
    assert (nodes[4].id, tally(nodes[4]).order) == (5, ["a", "b"])


@pytest.mark.slow
@pytest.mark.parametrize("writes", range(0, 8, 2))
@pytest.mark.parametrize("victim", range(3))
@simulated(0)
async def test_a_kill_during_the_first_start(
    cluster: SimulatedCluster, victim: int, writes: int
) -> None:
    """All nodes are in one process, which is killed during a write of one of them."""
    nodes = machines(cluster, 3)
    starting = asyncio.create_task(start_in_order(cluster, nodes))
    await cluster.until(lambda: nodes[victim].running)
    nodes[victim].crash_in_write(writes, power_lost=False)
    ended = asyncio.create_task(nodes[victim].ended())
    await asyncio.wait([starting, ended], return_when=asyncio.FIRST_COMPLETED)
    starting.cancel()
    for node in nodes:
        node.crash(power_lost=False)
    await asyncio.gather(starting, ended, return_exceptions=True)
    await start_in_order(cluster, nodes)
    await nodes[2].raft.propose(b"a")
    assert nodes[2].raft.metrics().membership.conf_state.voters == (1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("has_lost_its_disk", [False, True])
@simulated(0, invariants=False)  # a wiped disk has lost its term
async def test_a_removed_id_from_a_member_without_a_leader_cannot_join(
    cluster: SimulatedCluster, has_lost_its_disk: bool
) -> None:
    nodes = machines(cluster, 5)
    await start_in_order(cluster, nodes)
    leader, *_, stale, removed = nodes
    await stale.raft.read_index()
    removed.crash()
    for other in nodes[:3]:
        cluster.network.cut(stale.name, other.name, both_ways=True)
        cluster.network.cut(removed.name, other.name, both_ways=True)
    await leader.raft.change_config(remove=[removed.id])
    await cluster.until(lambda: stale.raft.get_leader_id() == 0)
    if has_lost_its_disk:
        removed.wipe()
    ticket = await cluster.ticket(removed, stale)
    assert ticket.reserved_id == 5
    cluster.network.heal()
    await stale.raft.read_index()  # otherwise it can be the first to answer, with another reason
    removed.start(ticket.reserved_id)
    if has_lost_its_disk:
        with pytest.raises(OutcomeUnknown, match="because of: node 5 was removed"):
            await removed.raft.join_cluster([ticket])
    else:
        await removed.raft.join_cluster([ticket])  # its own log still lists it as a voter
        with pytest.raises(NodeRemoved):
            await removed.outcome()
    await leader.raft.read_index()
    assert leader.raft.metrics().membership.member_ids() == {1, 2, 3, 4}


@pytest.mark.slow
@simulated(0, invariants=False)  # there are two clusters
async def test_a_member_rejects_the_ticket_of_a_first_node_that_lost_its_disk(
    cluster: SimulatedCluster,
) -> None:
    nodes = machines(cluster, 3)
    await start_in_order(cluster, nodes)
    for node in nodes:
        node.crash()
    nodes[0].wipe()
    with pytest.raises(JoinRejected, match="has the data of another cluster"):
        await start_in_order(cluster, nodes)
    assert nodes[0].raft.metrics().membership.member_ids() == {1}


@pytest.mark.slow
@pytest.mark.parametrize("absent_seconds", [0, 0.5, 5])
@simulated(0, invariants=False)  # there are two clusters
async def test_a_first_node_that_lost_its_disk_stops_before_it_serves_a_call(
    cluster: SimulatedCluster, absent_seconds: float
) -> None:
    first, second, _ = nodes = machines(cluster, 3)
    await start_in_order(cluster, nodes)
    first.crash()
    await asyncio.sleep(absent_seconds)
    # A supervisor starts the node again and again, sometimes with another empty directory.
    for attempt in range(10):
        if attempt % 2 == 0:
            first.wipe()
        first.start()
        calls = [first.raft.propose(b"lost"), first.raft.query(b"")]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(outcome, NodeStopped | OutcomeUnknown) for outcome in outcomes)
        with pytest.raises(StoreIdMismatch):
            await first.outcome()
    assert await second.raft.propose(b"kept") == b"kept:1"


@pytest.mark.slow
@simulated(0, invariants=False)  # there are two clusters
async def test_a_first_node_that_cannot_ask_its_callers_does_not_lead(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The name service of a new container can be late."""
    first, *_ = nodes = machines(cluster, 3)
    await start_in_order(cluster, nodes)
    first.crash()
    first.wipe()
    with monkeypatch.context() as patch:
        patch.setattr(GrpcRemoteNode, "discover", Mock(side_effect=PeerUnreachable("no name")))
        first.start()
        with pytest.raises(NoLeader):
            await first.raft.propose(b"lost")
    with pytest.raises(StoreIdMismatch):
        await first.outcome()


@pytest.mark.slow
@simulated(0, invariants=False)  # there are two clusters
async def test_a_first_node_waits_until_tcp_has_repeated_the_lost_calls(
    cluster: SimulatedCluster,
) -> None:
    first, *_ = nodes = machines(cluster, 3)
    await start_in_order(cluster, nodes)
    first.crash()
    first.wipe()
    cluster.network.isolate(first.name)
    first.start()
    await asyncio.sleep(1.25)
    assert not first.leads


@pytest.mark.slow
@simulated(0, invariants=False)  # there are two clusters
async def test_a_second_cluster_with_writes_keeps_them_and_accepts_no_more(
    cluster: SimulatedCluster,
) -> None:
    """The first node could not hear the others at its start, because they were down."""
    first, *others = nodes = machines(cluster, 3)
    await start_in_order(cluster, nodes)
    for node in nodes:
        node.crash()
    first.wipe()
    first.start()
    await first.raft.propose(b"in the second cluster")
    for node in others:
        node.start()
    await cluster.until(lambda: not first.leads, 1)
    await first.stop()
    first.start()
    with pytest.raises(NoLeader):
        await first.raft.propose(b"lost")
    assert tally(first).order == ["in the second cluster"]


@pytest.mark.slow
@simulated(0, invariants=False)  # a wiped disk has lost its term
async def test_initialize_at_each_start_creates_no_second_cluster(
    cluster: SimulatedCluster,
) -> None:
    first, *others = machines(cluster, 3)
    first.start(1)
    await first.raft.initialize({1: first.address})
    for node in others:
        await cluster.rejoin(node, through=first)
    first.crash()
    first.wipe()
    await asyncio.sleep(5)
    first.start(1)
    with suppress(NodeStopped, ConfChangeRejected, OutcomeUnknown):
        await first.raft.initialize({1: first.address})
    with pytest.raises(StoreIdMismatch):
        await first.outcome()
    assert first.storage.durable.last_index == 0


async def test_a_node_in_memory_does_not_listen() -> None:
    async with Raft.bootstrap(1, free_address(), MemStorage.create(), Tally()) as raft:
        assert inside(raft).part(Discovery).has_listened()


@pytest.mark.slow
@simulated(0)
async def test_a_cancelled_join_sends_no_request_later(cluster: SimulatedCluster) -> None:
    leader, node = machines(cluster, 2)
    leader.start()
    ticket = await cluster.ticket(node, leader)
    node.start(ticket.reserved_id)
    cluster.network.isolate(node.name)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(node.raft.join_cluster([ticket], timeout=60), 1)
    cluster.network.heal()
    await asyncio.sleep(10)
    assert leader.raft.metrics().membership.member_ids() == {1}
    await node.raft.join_cluster([ticket])
    assert leader.raft.metrics().membership.conf_state.voters == (1, 2)
