"""Nodes leave the cluster. The remaining nodes can elect a leader, and no entry is lost.

Numbers of bugs are rows of tests/known-bugs.md. Runs in virtual time.
"""

from __future__ import annotations

import asyncio

import pytest

from raftify.core.types import ConfChangeType
from raftify.errors import (
    ConfChangeRejected,
    DeadlineExceeded,
    JoinRejected,
    NodeRemoved,
    NoLeader,
)
from raftify.node.members.transfer import LeaderTransfer
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.simulation import follower, membership, one, simulated

ADD, REMOVE = ConfChangeType.ADD_NODE, ConfChangeType.REMOVE_NODE


def disable_leader_transfer(leader: SimulatedNode) -> None:
    async def no_transfer(**_: object) -> None:
        """Do nothing, as if the transfer had timed out."""

    inside(leader).part(LeaderTransfer).transfer_unless_recent = no_transfer  # type: ignore[method-assign]


@pytest.mark.slow
@simulated(2)
async def test_the_last_follower_can_commit_after_its_leader_removed_itself(
    cluster: SimulatedCluster,
) -> None:
    """Bug 33: in a cluster of two, the leader removes itself, and its commit index does not reach
    the other node. The call must return only after the other node has persisted the removal."""
    leader, other = await cluster.leader(), await follower(cluster)
    disable_leader_transfer(leader)
    index = inside(other).storage.last_index() + 1
    change = asyncio.create_task(leader.raft.change_config(one(REMOVE, leader.id)))
    await cluster.until(lambda: inside(other).storage.last_index() >= index, 10)
    # The follower's response still arrives. The commit index of the leader does not.
    cluster.network.cut(leader.name, other.name)
    await cluster.until(lambda: not membership(leader).is_member(leader.id), 10)
    await asyncio.sleep(2)
    assert membership(other).is_member(leader.id)
    assert not change.done()
    cluster.network.heal()
    assert (await change).conf_state.voters == (other.id,)
    assert membership(other).conf_state.voters == (other.id,)
    assert await other.raft.propose(b"x", timeout=30) == b"x:1"
    assert len(other.raft.get_peers()) == 1
    with pytest.raises(NodeRemoved):
        await leader.outcome()


async def start_leaving(
    cluster: SimulatedCluster,
) -> tuple[SimulatedNode, SimulatedNode, asyncio.Task[None]]:
    """Let the leader of two nodes commit its own removal, and crash the other node.

    The other node has persisted the entry, but does not know that it is committed. Return the
    leader, the other node, and the task that waits for `leave`.
    """
    leader, other = await cluster.leader(), await follower(cluster)
    disable_leader_transfer(leader)
    index = inside(other).storage.last_index() + 1
    leaving = asyncio.create_task(leader.raft.leave(timeout=20))
    await cluster.until(lambda: inside(other).storage.last_index() >= index, 10)
    cluster.network.cut(leader.name, other.name)
    await cluster.until(lambda: not membership(leader).is_member(leader.id), 10)
    other.crash()
    return leader, other, leaving


@simulated(2)
async def test_a_leaving_leader_runs_until_the_other_node_has_persisted_the_removal(
    cluster: SimulatedCluster,
) -> None:
    """The leader stopped as soon as it had committed its removal. The other node lost the new
    commit index in a crash, and then waited forever for the vote of the stopped node."""
    leader, other, leaving = await start_leaving(cluster)
    other.start()
    cluster.network.heal()
    await leaving
    assert await other.raft.propose(b"x", timeout=30) == b"x:1"
    assert len(other.raft.get_peers()) == 1
    await leader.outcome()  # without an error


@pytest.mark.slow
@simulated(2)
async def test_a_leaving_node_without_confirmation_continues_to_run(
    cluster: SimulatedCluster,
) -> None:
    leader, other, leaving = await start_leaving(cluster)
    with pytest.raises(DeadlineExceeded, match="may still need its vote: keep the node running"):
        await leaving
    assert leader.running
    other.start()
    cluster.network.heal()
    await leader.outcome()  # without an error
    assert await other.raft.propose(b"x", timeout=30) == b"x:1"


@simulated(2)
async def test_a_leader_transfers_leadership_before_it_removes_itself(
    cluster: SimulatedCluster,
) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    left = await leader.raft.change_config(remove=[leader.id])
    assert left.conf_state.voters == (other.id,)
    assert other.raft.is_leader()
    assert inside(other).durable_membership.index == left.index
    with pytest.raises(NodeRemoved):
        await leader.outcome()


@pytest.mark.slow
@pytest.mark.parametrize("leads", [True, False])
@simulated()
async def test_leave_under_load_loses_no_entry(cluster: SimulatedCluster, leads: bool) -> None:
    remaining = await follower(cluster)
    leaving_node = await cluster.leader() if leads else remaining
    if not leads:
        remaining = await cluster.leader()
    results = [asyncio.create_task(remaining.raft.propose(f"k{i}".encode())) for i in range(200)]
    await leaving_node.raft.leave()
    await leaving_node.outcome()
    assert [await r for r in results] == [f"k{i}:1".encode() for i in range(200)]
    assert len((await cluster.leader()).raft.get_peers()) == 2


@pytest.mark.slow
@simulated(5)
async def test_all_nodes_leave_at_the_same_time_until_one_remains(
    cluster: SimulatedCluster,
) -> None:
    nodes = cluster.running()
    outcomes = await asyncio.gather(
        *(node.raft.leave(timeout=60) for node in nodes), return_exceptions=True
    )
    left = [n for n, outcome in zip(nodes, outcomes, strict=True) if outcome is None]
    assert len(left) == 4
    assert [type(o) for o in outcomes if o is not None] == [ConfChangeRejected]
    (last,) = [node for node in nodes if node not in left]
    for node in left:
        await node.outcome()
    assert await last.raft.propose(b"x") == b"x:1"
    assert len(last.raft.get_peers()) == 1


@pytest.mark.slow
@simulated()
async def test_a_removed_id_cannot_be_used_again(cluster: SimulatedCluster) -> None:
    """Bug 17: members reject a node that restarts under a removed id, and cannot add it again."""
    leaving_node = await follower(cluster)
    await leaving_node.leave()
    leaving_node.start()
    with pytest.raises(NodeRemoved):
        await leaving_node.outcome()
    leader = await cluster.leader()
    with pytest.raises(JoinRejected, match="never used again"):
        await leader.raft.change_config(
            one(ADD, leaving_node.id), {leaving_node.id: leaving_node.address}
        )
    assert (await cluster.ticket(leaving_node, leader)).reserved_id == 4


@pytest.mark.slow
@simulated()
async def test_leave_fails_without_a_quorum_and_the_node_continues(
    cluster: SimulatedCluster,
) -> None:
    leaving_node = await follower(cluster)
    for node in cluster.running():
        if node is not leaving_node:
            node.crash()
    with pytest.raises(NoLeader):
        await leaving_node.raft.leave(timeout=5)
    assert leaving_node.running
    for node in cluster.nodes.values():
        if node is not leaving_node:
            node.start()
    assert await leaving_node.raft.propose(b"x", timeout=30) == b"x:1"
