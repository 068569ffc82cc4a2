"""Membership changes under faults: interrupted joins, removals of isolated nodes, new addresses.

Numbers of bugs are rows of tests/known-bugs.md. Runs in virtual time.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from dataclasses import replace

import pytest

from raftify.concurrency.threads import Executors
from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    Message,
    MessageType,
)
from raftify.errors import (
    NodeRemoved,
    PendingConfChange,
    RaftifyError,
)
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.settings.peers import Membership, Peers
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.simulation import FEW_HEARTBEATS, follower, membership, one, simulated, tally

pytestmark = pytest.mark.slow


ADD, LEARN, REMOVE = (
    ConfChangeType.ADD_NODE,
    ConfChangeType.ADD_LEARNER_NODE,
    ConfChangeType.REMOVE_NODE,
)


def term(node: SimulatedNode) -> int:
    return inside(node).term


def all_know_addresses(cluster: SimulatedCluster, nodes: list[SimulatedNode]) -> bool:
    """Return True if all running nodes know the current addresses of `nodes`."""
    return all(
        membership(one).address_of(node.id) == node.address
        for one in cluster.running()
        for node in nodes
    )


async def common_membership(cluster: SimulatedCluster) -> Membership:
    """Check that all running nodes have the same membership in memory and on disk. Return it."""
    await cluster.wait_applied()
    views = [membership(node) for node in cluster.running()]
    assert views == [views[0]] * len(views)
    for node in cluster.running():
        await inside(node).part(Executors).storage.run(lambda: None)
        assert inside(node).storage.membership() == views[0]
    return views[0]


@pytest.mark.parametrize("survived", range(4))
@simulated()
async def test_a_join_can_be_retried_after_a_crash_at_each_step(
    cluster: SimulatedCluster, survived: int
) -> None:
    """Bug 37: after its id was reserved, after its start, during the call, or as a member."""
    through, joiner = await follower(cluster), cluster.new_machine()
    ticket = await cluster.ticket(joiner, through)
    cluster.nodes[ticket.reserved_id] = joiner
    if survived >= 1:
        joiner.start(ticket.reserved_id)
    if survived == 2:
        joining = asyncio.create_task(joiner.raft.join_cluster([ticket]))
        leader = await cluster.leader()
        await cluster.until(lambda: membership(leader).index > 1 or joining.done(), 10)
        joining.cancel()
    if survived == 3:
        await joiner.raft.join_cluster([ticket])
    if joiner.running:
        joiner.crash()
    again = await cluster.ticket(joiner, through)
    assert again.reserved_id == ticket.reserved_id
    joiner.start(again.reserved_id)
    await joiner.raft.join_cluster([again])
    assert (await joiner.raft.propose(b"x")) == b"x:1"
    assert (await common_membership(cluster)).conf_state.voters == (1, 2, 3, 4)


@simulated(1)
async def test_several_nodes_join_at_the_same_time(cluster: SimulatedCluster) -> None:
    """Bug 40: the changes are executed one by one."""
    first = cluster.nodes[1]
    await asyncio.gather(*(cluster.join(first) for _ in range(4)))
    assert (await common_membership(cluster)).conf_state.voters == (1, 2, 3, 4, 5)


@simulated(5)
async def test_one_of_two_concurrent_changes_is_rejected(cluster: SimulatedCluster) -> None:
    """Bug 40: the second call raises PendingConfChange."""
    leader = await cluster.leader()
    others = [node.id for node in cluster.running() if node is not leader]
    results = await asyncio.gather(
        leader.raft.change_config(one(REMOVE, others[0])),
        leader.raft.change_config(one(REMOVE, others[1])),
        return_exceptions=True,
    )
    assert sum(isinstance(result, Membership) for result in results) == 1
    assert sum(isinstance(result, PendingConfChange) for result in results) == 1


@simulated()
async def test_a_join_continues_after_a_leader_change(cluster: SimulatedCluster) -> None:
    joining = asyncio.create_task(cluster.join(await follower(cluster)))
    await asyncio.sleep(0.003)
    (await cluster.leader()).crash()
    joiner = await joining
    assert joiner.id in membership(await cluster.leader()).conf_state.voters


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_removed_node_that_reconnects_stops_and_does_not_change_the_term(
    cluster: SimulatedCluster,
) -> None:
    """Bug 36: it was isolated during its removal, and continued to campaign."""
    leader, victim = await cluster.leader(), await follower(cluster)
    cluster.network.isolate(victim.name)
    await leader.raft.change_config(one(REMOVE, victim.id))
    before = term(leader)
    await asyncio.sleep(60)
    cluster.network.heal()
    with pytest.raises(NodeRemoved, match="removed from the cluster"):
        await victim.outcome()
    await asyncio.sleep(20)
    assert term(leader) == before
    assert leader.raft.is_leader()
    # After a restart, it is rejected again.
    victim.start()
    with pytest.raises(NodeRemoved):
        await victim.outcome()
    assert term(leader) == before


@simulated()
async def test_a_node_that_applies_its_own_removal_stops(cluster: SimulatedCluster) -> None:
    """It is not a member any more and cannot campaign, so it must not run forever."""
    victim = await follower(cluster)
    await (await cluster.leader()).raft.change_config(one(REMOVE, victim.id))
    with pytest.raises(NodeRemoved):
        await victim.outcome()


@pytest.mark.parametrize("crash", [True, False])
@simulated(snapshot_entries=5, snapshot_keep_entries=0)
async def test_after_every_change_every_node_restarts_with_the_same_membership(
    cluster: SimulatedCluster, crash: bool
) -> None:
    """Bugs 39, 30 and 49: voters, learners and joint configurations, from the log and snapshots."""
    joiner = await cluster.join(await cluster.leader())
    swap = ConfChangeV2(
        ConfChangeTransition.EXPLICIT,
        (ConfChangeSingle(LEARN, 3), ConfChangeSingle(ADD, joiner.id)),
    )
    changes = [one(LEARN, joiner.id), swap, ConfChangeV2(), one(ADD, 3), one(LEARN, 2)]
    number = itertools.count()
    for change in changes:
        leader = await cluster.leader()
        await leader.raft.change_config(change, timeout=30)
        before = await common_membership(cluster)
        for _ in range(8):
            await leader.raft.propose(f"k{next(number)}".encode())
        for node in list(cluster.nodes.values()):
            if crash:
                node.crash()
            else:
                await node.stop()
            node.start()
            assert membership(node) == before
            await cluster.wait_applied()
        assert await common_membership(cluster) == before
    conf = (await common_membership(cluster)).conf_state
    assert (conf.voters, conf.learners, conf.voters_outgoing) == ((1, 3, 4), (2,), ())


@pytest.mark.parametrize("seconds", [0.0, 0.001, 0.002, 0.003, 0.005, 0.01, 0.1])
@simulated()
async def test_a_joint_configuration_is_left_after_a_leader_crash_at_any_time(
    cluster: SimulatedCluster, seconds: float
) -> None:
    """Bug 32: the leader crashes during a change with an automatic joint configuration."""
    joiners = [await cluster.join(await cluster.leader()) for _ in range(2)]
    leader = await cluster.leader()
    demoted = next(i for i in (1, 2, 3) if i != leader.id)
    change = ConfChangeV2(
        changes=(ConfChangeSingle(LEARN, demoted), ConfChangeSingle(REMOVE, joiners[0].id))
    )
    asking = asyncio.create_task(leader.raft.change_config(change))
    await asyncio.sleep(seconds)
    leader.crash()
    with suppress(RaftifyError):
        await asking
    leader.start()
    # The change is repeated. It was either completed before, or is completed now.
    for _ in range(20):
        try:
            after = await (await cluster.leader()).raft.change_config(change, timeout=20)
            break
        except PendingConfChange:
            await asyncio.sleep(0.1)
    assert not after.conf_state.voters_outgoing
    assert demoted in after.conf_state.learners
    assert not after.is_member(joiners[0].id)


@simulated(snapshot_entries=10, snapshot_keep_entries=0)
async def test_a_restarted_node_accepts_a_leader_that_joined_while_it_was_down(
    cluster: SimulatedCluster,
) -> None:
    """The restarted node must respond to the leader, although it is not in its membership yet."""
    restarted = await follower(cluster)
    await restarted.stop()
    joiner = await cluster.join(await cluster.leader())
    await joiner.raft.admin.transfer_leader(joiner.id)
    for i in range(30):
        await joiner.raft.propose(f"k{i}".encode())
    restarted.start()
    await cluster.wait_applied()
    assert membership(restarted) == membership(joiner)
    assert len(tally(restarted).order) == 30


@simulated()
async def test_messages_of_non_members_are_ignored(
    cluster: SimulatedCluster,
) -> None:
    """Bug 41: responses of a removed node, or of an unknown one."""
    leader = await cluster.leader()
    removed = await follower(cluster)
    await leader.raft.change_config(one(REMOVE, removed.id))
    kinds = (
        MessageType.APPEND_RESPONSE,
        MessageType.HEARTBEAT_RESPONSE,
        MessageType.REQUEST_VOTE_RESPONSE,
        MessageType.SNAP_STATUS,
        MessageType.UNREACHABLE,
    )
    for kind, sender in itertools.product(kinds, (removed.id, 77)):
        message = Message(kind, to=leader.id, from_=sender, term=term(leader), index=9)
        await inside(leader).part(ReadyLoopQueue).put_messages([message])
    inside(leader).part(ReadyLoopQueue).put_call(lambda raw: raw.report_unreachable(77))
    assert await leader.raft.propose(b"x") == b"x:1"
    assert leader.running


@simulated()
async def test_all_nodes_change_their_addresses_one_by_one(cluster: SimulatedCluster) -> None:
    for node in list(cluster.nodes.values()):
        await (await cluster.leader()).raft.propose(f"before {node.id}".encode())
        node.crash()
        node.start(address=f"{node.name}:7001")
        await cluster.until(lambda: all_know_addresses(cluster, cluster.running()), 10)
    await cluster.wait_applied()
    assert all(len(tally(node).order) == 3 for node in cluster.running())
    stored = await common_membership(cluster)
    for node in cluster.running():
        assert stored.address_of(node.id) == node.address
        await node.raft.propose(b"after")


@simulated()
async def test_all_nodes_of_a_static_cluster_change_their_addresses_at_once(
    cluster: SimulatedCluster,
) -> None:
    """The settings `initial_peers` contain the new addresses."""
    await (await cluster.leader()).raft.propose(b"a")
    for node in cluster.nodes.values():
        await node.stop()
    addresses = {node.id: f"{node.name}:7001" for node in cluster.nodes.values()}
    cluster.config = replace(cluster.config, initial_peers=Peers(addresses))
    for node in cluster.nodes.values():
        node.start(address=addresses[node.id])
    await cluster.wait_applied()
    await cluster.until(lambda: all_know_addresses(cluster, cluster.running()), 60)
