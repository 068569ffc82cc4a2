"""After a call that removes a voter has returned, the removed node can be switched off.

The cluster then survives the failure of any other single node, too. Runs in virtual time.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from raftify.core.types import ConfChangeTransition, ConfChangeType, ConfState
from raftify.errors import (
    ConfChangeRejected,
    DeadlineExceeded,
    NodeRemoved,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
)
from raftify.node.members.removal import VoterRemoval, check_not_removed
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.node import RaftNode
from raftify.settings.peers import Membership
from raftify.testing.simulation import LinkConditions, SimulatedCluster, SimulatedNode
from tests.node.rejections import reject
from tests.support.inspection import inside
from tests.support.simulation import follower, membership, one, simulated

REMOVE, LEARN = ConfChangeType.REMOVE_NODE, ConfChangeType.ADD_LEARNER_NODE


async def leader_and_followers(
    cluster: SimulatedCluster,
) -> tuple[SimulatedNode, list[SimulatedNode]]:
    """Wait until all nodes are up to date and active, then return the leader and the followers."""
    await cluster.wait_applied()
    await asyncio.sleep(1)
    leader = await cluster.leader()
    return leader, [node for node in cluster.running() if node is not leader]


async def wait_for_entry(nodes: list[SimulatedNode], cluster: SimulatedCluster, index: int) -> None:
    await cluster.until(lambda: all(inside(n).storage.last_index() >= index for n in nodes))


def delay_responses(
    cluster: SimulatedCluster, nodes: list[SimulatedNode], to: SimulatedNode
) -> None:
    """Delay responses to `to`, so that all `nodes` persist an entry before it receives one."""
    for node in nodes:
        cluster.network.set_link(node.name, to.name, LinkConditions(delay=0.02))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [REMOVE, LEARN])
@simulated(4)
async def test_removal_returns_only_after_a_quorum_of_the_remaining_voters_has_persisted_it(
    cluster: SimulatedCluster, kind: ConfChangeType
) -> None:
    """A leader removed one of four voters, and returned when it had persisted the change itself.

    It then failed before its commit index reached the other two voters. They still counted four
    voters and waited forever for a third vote.
    """
    leader, (*remaining, removed) = await leader_and_followers(cluster)
    index = inside(leader).storage.last_index() + 1
    delay_responses(cluster, [*remaining, removed], leader)
    change = asyncio.create_task(leader.raft.change_config(one(kind, removed.id)))
    await wait_for_entry([leader, *remaining], cluster, index)
    for node in (*remaining, removed):
        cluster.network.cut(leader.name, node.name)
    await cluster.until(lambda: inside(leader).durable_membership.index >= index, 1)
    await asyncio.sleep(0.5)
    assert all(removed.id in membership(node).conf_state.voters for node in remaining)
    assert not change.done()
    with pytest.raises(OutcomeUnknown, match=r"lost leadership after the change was applied"):
        await change
    # If the call is repeated, the new leader waits for the quorum before it returns.
    cluster.network.heal()
    left = await (await cluster.leader()).raft.change_config(one(kind, removed.id), timeout=30)
    assert removed.id not in left.conf_state.voters
    for node in (await cluster.leader(), removed):
        node.wipe()
    assert await cluster.running()[0].raft.propose(b"x", timeout=60) == b"x:1"


@pytest.mark.slow
@pytest.mark.parametrize(("size", "lost"), [(3, 0), *((n, i) for n in (4, 5) for i in range(4))])
@simulated(5)
async def test_any_single_node_can_fail_after_a_removal_has_returned(
    cluster: SimulatedCluster, size: int, lost: int
) -> None:
    """When the call returns, one remaining node loses its disk, and the other ones restart."""
    leader, others = await leader_and_followers(cluster)
    for node in others[size - 1 :]:
        await node.leave()
    others = others[: size - 1]
    removed = others.pop()
    await leader.raft.change_config(remove=[removed.id])
    removed.wipe()
    remaining = [leader, *others]
    if len(remaining) == 2 or lost >= len(remaining):
        # A cluster of two cannot lose a node. Both nodes only restart.
        failed: list[SimulatedNode] = []
    else:
        failed = [remaining[lost]]
    for node in remaining:
        node.crash()
        if node in failed:
            node.wipe()
    restarted = [node for node in remaining if node not in failed]
    for node in restarted:
        node.start()
    assert await restarted[0].raft.propose(b"x", timeout=60) == b"x:1"
    await cluster.wait_applied()
    assert all(removed.id not in membership(node).conf_state.voters for node in restarted)


@simulated(3)
async def test_a_follower_reports_a_commit_only_after_persisting_the_membership(
    cluster: SimulatedCluster,
) -> None:
    """The leader relies on this: it treats a reported commit as a persisted membership."""
    leader, (remaining, removed) = await leader_and_followers(cluster)
    index = inside(leader).storage.last_index() + 1
    # The other two nodes commit the change while this one still writes the entry. Its next response
    # is sent one disk write before the new membership is persisted.
    remaining.disk_latency = 0.2
    await leader.raft.change_config(remove=[removed.id])
    assert inside(remaining).durable_membership.index >= index


@pytest.mark.slow
@simulated(5)
async def test_leave_joint_waits_for_a_quorum_of_the_remaining_voters(
    cluster: SimulatedCluster,
) -> None:
    leader, (*remaining, fourth, fifth) = await leader_and_followers(cluster)
    entered = await leader.raft.change_config(
        remove=[fourth.id, fifth.id], transition=ConfChangeTransition.EXPLICIT
    )
    index = entered.index + 1
    delay_responses(cluster, [*remaining, fourth, fifth], leader)
    leaving = asyncio.create_task(leader.raft.admin.leave_joint(timeout=8))
    await wait_for_entry([leader, *remaining, fourth, fifth], cluster, index)
    for node in (*remaining, fourth, fifth):
        cluster.network.cut(leader.name, node.name)
    await cluster.until(lambda: inside(leader).durable_membership.index >= index, 1)
    assert not any(membership(node).index >= index for node in remaining)
    with pytest.raises(OutcomeUnknown):
        await leaving
    cluster.network.heal()
    await (await cluster.leader()).raft.admin.leave_joint(timeout=30)


@pytest.mark.slow
@simulated(3)
async def test_a_forced_removal_does_not_wait_for_inactive_voters(
    cluster: SimulatedCluster,
) -> None:
    leader, (remaining, removed) = await leader_and_followers(cluster)
    remaining.crash()
    # The leader does not consider it inactive yet, so the change is not rejected.
    with pytest.raises(DeadlineExceeded, match="a majority of the new voters has not confirmed"):
        await leader.raft.change_config(remove=[removed.id], timeout=1)
    assert removed.running
    began = cluster.now
    left = await leader.raft.change_config(remove=[removed.id], timeout=30, force=True)
    assert removed.id not in left.conf_state.voters
    assert cluster.now - began < 3
    remaining.start()
    await leader.raft.propose(b"x", timeout=30)


@pytest.mark.slow
@simulated(3)
async def test_a_follower_forwards_the_request_to_remove_itself(
    cluster: SimulatedCluster,
) -> None:
    """A follower receives no messages from other followers. It considered them inactive and
    rejected the request."""
    await leader_and_followers(cluster)
    await asyncio.sleep(2)
    node = await follower(cluster)
    with pytest.raises(NotLeader):
        await node.call(
            lambda raft: inside(raft).api.change_config(one(REMOVE, node.id), timeout=3)
        )
    async with cluster.client(node.address) as client:
        left = await client.change_config(remove=[node.id])
    assert node.id not in left.conf_state.voters


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
@simulated(3)
async def test_a_removed_node_stops_even_if_the_next_one_was_removed_too(
    cluster: SimulatedCluster, crashes: bool
) -> None:
    """It knew two other voters. One of them was removed and stopped before it confirmed the
    removal, so the first node waited forever. The confirmation of the leader is now sufficient."""
    leader, (first, second) = await leader_and_followers(cluster)
    await leader.raft.change_config(remove=[first.id])
    if crashes:
        await leader.raft.change_config(remove=[second.id])
        second.crash()
    else:
        await second.leave()
    with pytest.raises(NodeRemoved):
        await asyncio.wait_for(first.outcome(), 10)


@simulated(3)
async def test_a_removed_node_does_not_confirm_removals(cluster: SimulatedCluster) -> None:
    """It stops soon, so it must not count as a node that remembers the removal."""
    leader, (first, second) = await leader_and_followers(cluster)
    peers = membership(leader).peers
    for node in (first, second):
        cluster.network.isolate(node.name)
    both = Membership(
        index=9, conf_state=ConfState(voters=(leader.id,)), peers={leader.id: peers[leader.id]},
        max_id=3,
    )  # fmt: skip
    for node in (leader, first):
        inside(node).state.durable_membership = both
    check_not_removed(second.id, inside(first).state, inside(first).part(VoterRemoval))
    with pytest.raises(NodeRemoved) as refusal:
        check_not_removed(second.id, inside(leader).state, inside(leader).part(VoterRemoval))
    assert refusal.value.acked_by_quorum  # the leader is the only voter
    cluster.network.heal()


@pytest.mark.slow
@simulated(4)
async def test_the_confirmation_of_a_leader_acked_by_a_quorum_is_sufficient(
    cluster: SimulatedCluster,
) -> None:
    leader, (*_, node) = await leader_and_followers(cluster)
    text = f"node {node.id} was removed"
    reject(cluster, leader.id, NodeRemoved(text), to=node.id)
    await asyncio.sleep(3)
    assert node.running
    reject(cluster, leader.id, NodeRemoved(text, acked_by_quorum=True), to=node.id)
    with pytest.raises(NodeRemoved):
        await node.outcome()


@pytest.mark.slow
@simulated(3)
async def test_a_leave_call_that_times_out_does_not_affect_another_one(
    cluster: SimulatedCluster,
) -> None:
    """The node then treated its removal as an error, although the first call was still waiting."""
    _, (node, _) = await leader_and_followers(cluster)
    cluster.network.isolate(node.name)
    leaving = asyncio.create_task(node.raft.leave(timeout=30))
    with pytest.raises(NoLeader):  # it gets no connection, so it has sent nothing
        await node.raft.leave(timeout=0.5)
    cluster.network.heal()
    await leaving
    await node.outcome()  # without an error


@pytest.mark.slow
@simulated(2)
async def test_waiting_for_confirmation_fails_if_the_node_is_stopped(
    cluster: SimulatedCluster,
) -> None:
    """`leave` returned successfully if the node was stopped before the removal was confirmed."""
    _, (node,) = await leader_and_followers(cluster)
    confirming = asyncio.create_task(inside(node).part(RaftNode).confirm_removal(for_seconds=30))
    await asyncio.sleep(0.1)
    assert not confirming.done()
    await node.stop()
    with pytest.raises(NodeStopped):
        await confirming


@pytest.mark.slow
@simulated(5)
async def test_a_leader_that_cannot_leave_a_joint_configuration_remains_leader(
    cluster: SimulatedCluster,
) -> None:
    leader, others = await leader_and_followers(cluster)
    ids = [node.id for node in others[:2]]
    await leader.raft.change_config(remove=ids, transition=ConfChangeTransition.EXPLICIT)
    with pytest.raises(ConfChangeRejected, match="joint"):
        await leader.raft.leave()
    assert leader.raft.is_leader()
    await leader.raft.admin.leave_joint()


@pytest.mark.slow
@simulated(5)
async def test_leave_joint_transfers_leadership_if_it_removes_the_leader(
    cluster: SimulatedCluster,
) -> None:
    leader, (other, remaining, *_) = await leader_and_followers(cluster)
    leader_transfer = inside(leader).part(LeaderTransfer)
    transfer = leader_transfer.transfer_unless_recent

    async def no_transfer(**_: object) -> None:
        """Do nothing, as if the leader transfer had failed."""

    leader_transfer.transfer_unless_recent = no_transfer  # type: ignore[method-assign]
    await leader.raft.change_config(
        remove=[leader.id, other.id], transition=ConfChangeTransition.EXPLICIT
    )
    assert leader.raft.is_leader()
    leader_transfer.transfer_unless_recent = transfer  # type: ignore[method-assign]
    # A removed node can stop before the response reaches it.
    left = await remaining.raft.admin.leave_joint()
    assert leader.id not in left.conf_state.voters
    assert (await cluster.leader()).id in left.conf_state.voters


@pytest.mark.slow
@simulated(3)
async def test_a_repeated_change_waits_for_a_quorum_as_well(cluster: SimulatedCluster) -> None:
    """A repeated `change_membership` has nothing to change, but must still wait for the quorum."""
    leader, (remaining, removed) = await leader_and_followers(cluster)
    index = inside(leader).storage.last_index() + 1
    remaining.disk_latency = 0.3
    voters = {leader.id, remaining.id}
    with pytest.raises(DeadlineExceeded):
        await leader.raft.change_membership(voters, timeout=0.1)
    assert not membership(leader).is_member(removed.id)
    assert inside(remaining).durable_membership.index < index
    left = await leader.raft.change_membership(voters, timeout=30)
    assert set(left.conf_state.voters) == voters
    assert inside(remaining).durable_membership.index >= index


@simulated(1)
async def test_the_new_leader_waits_for_a_quorum_if_the_old_one_became_a_learner(
    cluster: SimulatedCluster,
) -> None:
    """The only voter promotes two learners and demotes itself to a learner.

    No other node could lead before the change, so the leader steps down when it is applied.
    """
    leader = await cluster.leader()
    learners = []
    for node in (cluster.new_machine(), cluster.new_machine()):
        ticket = await cluster.ticket(node, leader)
        node.start(ticket.reserved_id)
        cluster.nodes[node.id] = node
        await leader.raft.add_learner(node.id, node.address)
        learners.append(node)
    voters = {node.id for node in learners}
    left = await leader.raft.change_membership(voters, retain=True)
    assert set(left.conf_state.voters) == voters
    assert left.conf_state.learners == (leader.id,)
    assert all(inside(n).durable_membership.index >= left.index for n in learners)


@pytest.mark.slow
@simulated(4)
async def test_the_confirmation_does_not_leave_the_joint_configuration_of_another_caller(
    cluster: SimulatedCluster,
) -> None:
    leader, (former, demoted, other) = await leader_and_followers(cluster)
    after = await leader.raft.change_config(one(LEARN, demoted.id))
    joint = await leader.raft.change_config(
        add_learners=[other.id], transition=ConfChangeTransition.EXPLICIT
    )
    await cluster.wait_applied()
    # `former` acts as the leader that has made the demotion, and has lost its role since.
    with suppress(OutcomeUnknown):
        await (
            inside(former)
            .part(VoterRemoval)
            .wait_until_quorum_persisted(after, timeout=2, force=False)
        )
    assert membership(leader).conf_state == joint.conf_state


@pytest.mark.parametrize("voters", [1, 2])
@simulated(0)
async def test_new_voters_survive_the_loss_of_the_leader_when_the_call_has_returned(
    cluster: SimulatedCluster, voters: int
) -> None:
    """The call returned when only the leader knew of the commit, so the others needed its vote."""
    await cluster.start(voters, learners=3 - voters, first_leader=1)
    leader, others = await leader_and_followers(cluster)
    # Two new voters need a second entry, which leaves the joint configuration.
    last_index = inside(leader).last_index + 3 - voters
    call = asyncio.create_task(leader.raft.change_membership({1, 2, 3}, timeout=30))
    await cluster.until(lambda: inside(others[0]).last_index >= last_index)
    for node in others:
        cluster.network.cut(leader.name, node.name, both_ways=False)
    await cluster.until(lambda: inside(leader).durable_membership.index == last_index)
    await asyncio.wait([call], timeout=0.5)
    assert not call.done()

    cluster.heal()
    await call
    leader.crash()
    assert await others[0].raft.propose(b"a", timeout=30) == b"a:1"
