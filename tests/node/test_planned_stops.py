"""A leader transfers leadership before a planned stop, to avoid an election timeout.

Runs in virtual time. An election takes 1 to 2 s here, a leader transfer some milliseconds.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from raftify.api.raft import Raft
from raftify.core.types import Role
from raftify.errors import ConfChangeRejected, NodeStopped, NoLeader, OutcomeUnknown
from raftify.node.loop.proposals import RequestQueue
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.node import RaftNode
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support import runs
from tests.support.inspection import inside
from tests.support.simulation import membership, simulated, tally

#: Seconds: much longer than a leader transfer, and much shorter than an election timeout.
SOON = 0.5
#: Seconds for which a stopping transport tries to send its last messages to an isolated peer.
GRACE = 0.5


def others(cluster: SimulatedCluster, leader: SimulatedNode) -> list[SimulatedNode]:
    return [node for node in cluster.running() if node is not leader]


def isolate_successor(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    """Let the next transfer wait. A crash would not do: the leader sees a closed connection."""
    cluster.network.isolate(cluster.nodes[inside(leader).part(LeaderTransfer).choose()].name)


async def next_leader(cluster: SimulatedCluster, nodes: list[SimulatedNode], old: int) -> int:
    """Wait until all `nodes` follow the same leader, which is not `old`. Return its id."""

    def agreed() -> bool:
        leaders = {inside(node).leader_id for node in nodes}
        return len(leaders) == 1 and not leaders & {0, old}

    await cluster.until(agreed)
    return inside(nodes[0]).leader_id


@pytest.mark.slow
@simulated()
async def test_a_rolling_restart_needs_no_election_timeout(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    for node in cluster.running():
        leads = node.raft.is_leader()
        rest = others(cluster, node)
        began = cluster.now
        await node.stop()
        if leads:
            await next_leader(cluster, rest, node.id)
        # Another node can propose immediately, without an election.
        await rest[0].raft.propose(b"meanwhile")
        assert cluster.now - began < SOON
        node.start()
        await cluster.wait_applied()


@pytest.mark.slow
@simulated()
async def test_without_handover_the_others_notice_the_closed_port(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    rest = others(cluster, leader)
    began = cluster.now
    await leader.stop(handover=False)
    assert cluster.now - began < SOON
    await next_leader(cluster, rest, leader.id)
    assert cluster.now - began < SOON


@simulated()
async def test_leadership_is_transferred_to_the_most_up_to_date_voter(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    behind, level = sorted(others(cluster, leader), key=lambda node: node.id)
    # It remains active, but does not persist any entries.
    behind.stall()
    for number in range(20):
        await leader.raft.propose(b"%d" % number)
    await leader.stop()
    assert level.leads
    assert await next_leader(cluster, [level], leader.id) == level.id
    behind.unstall()


@pytest.mark.slow
@simulated()
async def test_leadership_is_not_transferred_without_a_quorum_of_active_voters(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    inactive, active = sorted(others(cluster, leader), key=lambda node: node.id)
    inactive.crash()
    await asyncio.sleep(4)
    inactive.start()
    inactive.crash()
    # After the stop, no other node could be leader without the crashed one.
    began, term = cluster.now, inside(leader).term
    await leader.stop()
    assert cluster.now - began < SOON
    assert inside(active).term == term


@pytest.mark.slow
@simulated(5)
async def test_leadership_is_transferred_to_an_active_voter(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    inactive, *active = sorted(others(cluster, leader), key=lambda node: node.id)
    inactive.crash()
    await asyncio.sleep(4)
    began = cluster.now
    await leader.stop()
    assert await next_leader(cluster, active, leader.id) != inactive.id
    assert cluster.now - began < SOON


@pytest.mark.slow
@simulated(1)
async def test_a_single_node_stops_immediately(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    began = cluster.now
    await leader.stop()
    assert cluster.now - began < SOON


@pytest.mark.slow
@simulated(2)
async def test_leadership_is_not_transferred_in_a_cluster_of_two(cluster: SimulatedCluster) -> None:
    """The new leader would accept proposals that it could not commit without the stopped node."""
    await cluster.wait_applied()
    leader = await cluster.leader()
    [other] = others(cluster, leader)
    term = inside(leader).term
    await leader.stop()
    assert inside(other).term == term


@pytest.mark.slow
@simulated()
async def test_shutdown_does_not_wait_long_for_a_failed_transfer(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    best = min(others(cluster, leader), key=lambda node: node.id)
    best.freeze()  # unlike a crash, this does not end its connections
    began = cluster.now
    await leader.stop()
    # The core aborts a leader transfer after ten ticks of 0.1 s.
    assert 0.5 < cluster.now - began < 2.5
    best.resume()


@pytest.mark.slow
@simulated()
async def test_quit_without_handover_aborts_a_pending_transfer(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    isolate_successor(cluster, leader)
    began = cluster.now
    slow = asyncio.create_task(leader.stop())
    await asyncio.sleep(0.05)
    assert leader.running
    await leader.stop(handover=False)
    with suppress(NodeStopped):
        await slow
    assert cluster.now - began < GRACE + 0.1


@pytest.mark.slow
@simulated()
async def test_a_cancelled_quit_still_stops_the_node(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    isolate_successor(cluster, leader)
    began = cluster.now

    async def quit_and_be_cancelled(raft: Raft) -> None:
        quitting = asyncio.create_task(raft.quit())
        await asyncio.sleep(0.05)
        quitting.cancel()
        await asyncio.wait([quitting])

    with suppress(NodeStopped):
        await leader.call(quit_and_be_cancelled)
    async with asyncio.timeout(10):
        await leader.ended()
    assert cluster.now - began < GRACE + 0.1


@pytest.mark.slow
@simulated()
async def test_stopping_a_follower_does_not_affect_the_leader(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    node = others(cluster, leader)[0]
    term = inside(leader).term
    await node.stop()
    assert (inside(leader).term, leader.raft.is_leader()) == (term, True)
    assert len(membership(leader).conf_state.voters) == 3


async def begin_slow_stop(cluster: SimulatedCluster, node: SimulatedNode) -> asyncio.Task[None]:
    """Call `quit` on a follower, which then runs for 3 s more."""
    vars(inside(node).part(LeaderTransfer))["transfer_before_shutdown"] = lambda: asyncio.sleep(3)
    stopping = asyncio.create_task(node.stop())
    await cluster.until(lambda: inside(node).state.stop.is_quitting)
    return stopping


@pytest.mark.slow
@simulated()
async def test_a_stopping_voter_is_no_target(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    node = others(cluster, leader)[0]
    stopping = await begin_slow_stop(cluster, node)
    await asyncio.sleep(SOON)  # it answers a heartbeat

    with pytest.raises(ConfChangeRejected, match="is stopping"):
        await leader.raft.admin.transfer_leader(node.id)

    await stopping
    node.start()
    assert await leader.raft.admin.transfer_leader(node.id) == node.id


@pytest.mark.slow
@simulated()
async def test_a_transfer_fails_at_once_if_its_target_has_just_begun_to_stop(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    node = others(cluster, leader)[0]
    term = inside(leader).term
    stopping = await begin_slow_stop(cluster, node)
    began = cluster.now

    with pytest.raises(OutcomeUnknown, match="is stopping"):
        await leader.raft.admin.transfer_leader(node.id)

    await leader.raft.propose(b"x")
    assert cluster.now - began < SOON
    await stopping
    assert (inside(leader).term, leader.raft.is_leader()) == (term, True)


@pytest.mark.slow
@simulated()
async def test_a_target_that_stops_during_its_election_passes_the_leadership_on(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    node, other = others(cluster, leader)
    began = cluster.now
    transfer = asyncio.create_task(leader.raft.admin.transfer_leader(node.id))
    await cluster.until(lambda: inside(node).state.role is Role.CANDIDATE)

    await node.stop()

    await next_leader(cluster, [leader, other], node.id)
    assert cluster.now - began < SOON
    with suppress(OutcomeUnknown):
        await transfer


@pytest.mark.slow
@simulated()
async def test_an_invalid_handover_argument_is_rejected(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    with pytest.raises(TypeError, match="handover"):
        await leader.raft.quit(handover="no")  # type: ignore[arg-type]
    assert leader.running


@pytest.mark.slow
@simulated()
async def test_a_transfer_without_a_target_selects_the_best_voter(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    behind, level = sorted(others(cluster, leader), key=lambda node: node.id)
    behind.stall()
    await leader.raft.propose(b"x")
    # A follower forwards the call, and the leader selects the target.
    assert await behind.raft.admin.transfer_leader() == level.id
    assert level.raft.is_leader()
    behind.unstall()


@simulated(1)
async def test_a_single_node_cannot_transfer_leadership(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    with pytest.raises(ConfChangeRejected, match="none can become leader"):
        await leader.raft.admin.transfer_leader()
    await leader.raft.propose(b"x")


async def begin_stop_with_a_proposal_in_the_log(
    cluster: SimulatedCluster, leader: SimulatedNode
) -> asyncio.Future[tuple[bytes, None]]:
    """Let `leader` stop without a transfer. It waits for a proposal, and appends no other one."""
    for node in cluster.running():
        node.disk_latency = 0.2
    appended = asyncio.ensure_future(leader.raft.propose(b"appended"))
    await cluster.until(lambda: len(inside(leader).part(RequestQueue).proposals) == 1)
    stopping = asyncio.create_task(leader.stop(handover=False))
    await cluster.until(lambda: inside(leader).part(RequestQueue).is_stopping)
    return asyncio.gather(appended, stopping)


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["client", "follower"])
@simulated()
async def test_a_proposal_in_the_queue_of_a_stopping_leader_goes_to_the_next_leader(
    cluster: SimulatedCluster, caller: str
) -> None:
    leader = await cluster.leader()
    async with cluster.client(timeout=30) as client:
        await client.propose(b"first")
        stopping = await begin_stop_with_a_proposal_in_the_log(cluster, leader)
        sender = client if caller == "client" else others(cluster, leader)[0].raft
        queued = asyncio.create_task(sender.propose(b"queued", timeout=30))
        await cluster.until(lambda: bool(inside(leader).part(ReadyLoopQueue).proposals))

        assert await queued == b"queued:1"

    await stopping
    assert tally(await cluster.leader()).order == ["first", "appended", "queued"]


@pytest.mark.slow
@simulated()
async def test_a_proposal_that_arrives_after_the_queue_has_closed_goes_to_the_next_leader(
    cluster: SimulatedCluster,
) -> None:
    leader = await cluster.leader()
    may_close = asyncio.Event()
    vars(inside(leader).part(LeaderClient))["close"] = (
        may_close.wait
    )  # the port is still open meanwhile
    async with cluster.client(timeout=30) as client:
        await client.propose(b"first")
        stopping = asyncio.create_task(leader.stop())
        await cluster.until(lambda: inside(leader).part(ReadyLoopQueue)._closed is not None)
        try:
            assert await client.propose(b"late") == b"late:1"
        finally:
            may_close.set()
    await stopping


@pytest.mark.slow
@simulated()
async def test_a_stopping_follower_finishes_its_forwarded_writes_and_refuses_new_ones(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader = await cluster.leader()
    follower = others(cluster, leader)[0]
    for node in cluster.running():
        node.disk_latency = 0.2
    async with cluster.client() as client:
        relay = client._endpoints.node(follower.address, relay=True)
        forwarded = runs.propose(relay, b"forwarded", timeout=30)
        await cluster.until(lambda: len(inside(leader).part(RequestQueue).proposals) == 1)
        stopping = asyncio.create_task(follower.stop())
        await cluster.until(inside(follower).part(RaftNode)._stop.is_set)

        with pytest.raises(NoLeader):
            await runs.propose(relay, b"late", timeout=30)

        assert await forwarded == b"forwarded:1"
    await stopping
    assert tally(leader).order == ["forwarded"]


@pytest.mark.slow
@simulated()
async def test_a_stopping_follower_refuses_a_write_that_waits_for_a_leader(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    follower = others(cluster, await cluster.leader())[0]
    for node in others(cluster, follower):
        node.crash()
    await cluster.until(lambda: inside(follower).leader_id == 0)
    async with cluster.client() as client:
        waiting = runs.propose(
            client._endpoints.node(follower.address, relay=True), b"x", timeout=30
        )
        await asyncio.sleep(SOON)
        assert not waiting.done()

        await follower.stop()

        with pytest.raises(NoLeader):
            await waiting
