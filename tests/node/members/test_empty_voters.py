"""Voters that `force=True` adds with an empty log catch up without a new snapshot.

A snapshot that contains them needs the entries before the change applied. A new leader applies
those only after a commit in its term, which needs these voters.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from raftify.errors import RaftifyError
from raftify.settings.peers import Peer
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.machines import PlainTally
from tests.support.simulation import simulated, start_proposal

pytestmark = pytest.mark.slow


async def force_voters(
    cluster: SimulatedCluster, leader: SimulatedNode, kept: list[int], count: int
) -> list[SimulatedNode]:
    """Commit a change to `count` new voters that do not run, while the leader's `apply` hangs."""
    new = [cluster.new_machine(10 + i) for i in range(count)]
    leader.stall(disk=False)
    start_proposal(leader, b"not applied")
    await cluster.until(lambda: inside(leader).committed > inside(leader).applied)
    voters = [Peer(node.id, node.address) for node in [*(cluster.nodes[i] for i in kept), *new]]
    with suppress(RaftifyError):  # the call cannot end without the new voters
        await leader.raft.change_membership(voters, force=True, timeout=0.5)
    for node in cluster.running():
        assert new[0].id in inside(node).durable_membership.conf_state.voters
        assert inside(node).applied < inside(node).membership.index
    return new


def start(cluster: SimulatedCluster, *nodes: SimulatedNode) -> None:
    for node in nodes:
        node.start(node.id)
        cluster.nodes[node.id] = node


async def assert_serves(cluster: SimulatedCluster, voters: list[SimulatedNode]) -> None:
    """Assert that each of `voters` applies a new write within a few election timeouts."""
    await asyncio.sleep(10)
    leaders = [node for node in voters if node.leads]
    assert leaders, cluster.describe()
    leader = leaders[0]
    before = inside(leader).last_index
    start_proposal(leader, b"later")
    await asyncio.sleep(1)
    assert all(inside(node).applied > before for node in voters), cluster.describe()


@pytest.mark.parametrize("is_purged", [False, True])
@simulated(machine=PlainTally)
async def test_empty_voters_catch_up_after_the_leader_is_lost(
    cluster: SimulatedCluster, is_purged: bool
) -> None:
    leader = cluster.nodes[1]
    await leader.raft.propose(b"first")
    await cluster.wait_applied()
    for node in cluster.running() if is_purged else ():
        await node.raft.admin.purge_log(await node.raft.admin.make_snapshot())
    new = await force_voters(cluster, leader, [], 3)
    leader.crash()
    start(cluster, *new)
    await assert_serves(cluster, new)


@simulated(1, machine=PlainTally)
async def test_the_only_voter_restarts_after_it_has_added_a_second(
    cluster: SimulatedCluster,
) -> None:
    leader = cluster.nodes[1]
    new = await force_voters(cluster, leader, [1], 1)
    leader.crash()
    leader.unstall()
    leader.start()
    start(cluster, *new)
    await assert_serves(cluster, [leader, *new])


@simulated(machine=PlainTally)
async def test_an_empty_voter_accepts_a_leader_that_its_snapshot_lacks(
    cluster: SimulatedCluster,
) -> None:
    """That leader cannot prove the store id of the voter, because no member knows it yet."""
    *early, late = await force_voters(cluster, cluster.nodes[1], [], 3)
    cluster.nodes[1].crash()
    start(cluster, *early)
    await assert_serves(cluster, early)
    start(cluster, late)
    await assert_serves(cluster, [*early, late])


@simulated(1, machine=PlainTally)
async def test_an_empty_voter_restarts_before_it_has_its_addition(
    cluster: SimulatedCluster,
) -> None:
    leader = cluster.nodes[1]
    [new] = await force_voters(cluster, leader, [1], 1)
    leader.unstall()
    new.disk_latency = 0.05
    start(cluster, new)
    await cluster.until(lambda: inside(new).durable_membership.is_member(1))
    new.crash()
    new.start(new.id)
    assert inside(new).membership.member_ids() == {1}
    await assert_serves(cluster, [leader, new])


@simulated(machine=PlainTally, invariants=False)  # they know no recovery
async def test_an_empty_voter_catches_up_with_a_recovered_cluster(
    cluster: SimulatedCluster,
) -> None:
    """The snapshot has the recovered membership, so the voter must skip the earlier changes."""
    survivor = cluster.nodes[1]
    await survivor.raft.change_config(remove=[3])
    await survivor.raft.propose(b"before the recovery")
    for node in cluster.running():
        node.crash()
    storage = survivor.storage.open()
    storage.recover("")
    storage.close()
    survivor.start()
    await assert_serves(cluster, [survivor])
    new = await force_voters(cluster, survivor, [1], 1)
    survivor.crash()
    survivor.unstall()
    survivor.start()
    start(cluster, *new)
    await assert_serves(cluster, [survivor, *new])
    assert inside(new[0]).membership == inside(survivor).membership
