"""A change with `if_index` applies only to the membership that its caller has read."""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import ConfChangeRejected
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


async def others(cluster: SimulatedCluster) -> tuple[SimulatedNode, list[SimulatedNode]]:
    """Return the leader and the other nodes, sorted by id."""
    await cluster.wait_applied()
    leader = await cluster.leader()
    rest = [node for node in cluster.running() if node is not leader]
    return leader, sorted(rest, key=lambda node: node.id)


@simulated()
async def test_two_operators_cannot_undo_each_other(cluster: SimulatedCluster) -> None:
    leader, (one, two) = await others(cluster)
    index = leader.raft.metrics().membership.index
    with pytest.raises(ConfChangeRejected, match="needs two changes"):
        await one.raft.change_config(add={9: "new:1"}, if_index=index)
    first, second = await asyncio.gather(
        *(leader.raft.change_config(add_learners=[n.id], if_index=index) for n in (one, two)),
        return_exceptions=True,
    )
    assert not isinstance(first, BaseException)
    assert isinstance(second, ConfChangeRejected)
    for force in (False, True):
        with pytest.raises(ConfChangeRejected, match=f"index {first.index}, not {index}"):
            await two.raft.change_config(add=[one.id], if_index=index, force=force)
    with pytest.raises(ConfChangeRejected, match="changed meanwhile"):
        await two.raft.change_config(remove=[leader.id], if_index=index)
    assert leader.raft.is_leader()
    assert leader.raft.metrics().membership.index == first.index


@simulated()
async def test_the_condition_survives_the_transfer_of_a_removed_leader(
    cluster: SimulatedCluster,
) -> None:
    leader, (one, two) = await others(cluster)
    index = leader.raft.metrics().membership.index
    after = await one.raft.change_config(remove=[leader.id], if_index=index)
    assert set(after.conf_state.voters) == {one.id, two.id}


@simulated()
async def test_a_set_of_voters_and_a_learner_can_have_a_condition(
    cluster: SimulatedCluster,
) -> None:
    leader, (one, two) = await others(cluster)
    index = leader.raft.metrics().membership.index
    first, second = await asyncio.gather(
        *(
            leader.raft.change_membership([leader.id, n.id], retain=True, if_index=index)
            for n in (one, two)
        ),
        return_exceptions=True,
    )
    assert not isinstance(first, BaseException)
    assert isinstance(second, ConfChangeRejected)
    assert first.conf_state.learners == (two.id,)
    for voters in ([leader.id, one.id], [leader.id]):
        with pytest.raises(ConfChangeRejected, match="changed meanwhile"):
            await one.raft.change_membership(voters, if_index=index)
    with pytest.raises(ConfChangeRejected, match="changed meanwhile"):
        await one.raft.add_learner(9, "new:1", if_index=index)
    same = await one.raft.change_membership([leader.id, one.id], if_index=first.index)
    assert same.index == first.index
