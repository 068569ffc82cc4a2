"""`add_learner` never demotes a voter, and its errors say whether the learner was added."""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import ConfChangeRejected, DeadlineExceeded, OutcomeUnknown
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import follower, membership, simulated

pytestmark = pytest.mark.slow


@simulated()
async def test_a_voter_remains_a_voter(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    leader, other = await cluster.leader(), await follower(cluster)
    before = membership(leader)
    for node in (leader, other):
        assert (await other.raft.add_learner(node.id, node.address)).index == before.index
        await leader.raft.add_learner(node.id, node.address, blocking=False)
    for address, metadata in (("new:1", b""), (other.address, b"new")):
        with pytest.raises(ConfChangeRejected, match="is a voter already"):
            await leader.raft.add_learner(other.id, address, metadata=metadata)
    assert membership(leader) == before
    assert leader.raft.is_leader()

    demoted = await leader.raft.change_config(add_learners={other.id: other.address})
    assert demoted.conf_state.learners == (other.id,)
    assert (await leader.raft.add_learner(other.id, other.address)).index == demoted.index


@simulated()
async def test_a_timeout_says_what_to_check(cluster: SimulatedCluster) -> None:
    expected = (
        r"node 9 was added as a learner, but .* within 5 s.* is running, has the id 9 and the "
        "address absent:1, and is not a member of another cluster"
    )
    async with cluster.client() as client:
        for caller in (client, (await cluster.leader()).raft):
            with pytest.raises(DeadlineExceeded, match=expected):
                await caller.add_learner(9, "absent:1", timeout=5)


@simulated()
async def test_a_rejection_during_the_wait_is_an_unknown_outcome(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    adding = asyncio.ensure_future(leader.raft.add_learner(9, "absent:1", timeout=30))
    await cluster.until(lambda: bool(membership(leader).conf_state.learners))
    await leader.raft.change_config(remove=[9])
    with pytest.raises(OutcomeUnknown, match=r"was added as a learner, but .* is not a member"):
        await adding
