"""`add_learner` never demotes a voter, and its errors say whether the learner was added."""

from __future__ import annotations

import asyncio

import pytest

from raftify import InitialRole
from raftify.errors import ConfChangeRejected, DeadlineExceeded, OutcomeUnknown
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import follower, membership, simulated


@simulated()
async def test_a_voter_remains_a_voter(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader, other = await cluster.leader(), await follower(cluster)
    before = membership(leader)
    for node in (leader, other):
        assert (await other.raft.add_learner(node.id, node.address)).index == before.index
        await leader.raft.add_peer(node.id, node.address, InitialRole.LEARNER)
    for address, metadata in (("new:1", b""), (other.address, b"new")):
        with pytest.raises(ConfChangeRejected, match="is a voter already"):
            await leader.raft.add_learner(other.id, address, metadata=metadata)
    assert membership(leader) == before
    assert leader.raft.is_leader()

    demoted = await leader.raft.change_config(add_learners={other.id: other.address})
    assert demoted.conf_state.learners == (other.id,)
    assert (await leader.raft.add_learner(other.id, other.address)).index == demoted.index
