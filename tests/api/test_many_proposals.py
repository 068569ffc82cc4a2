"""Raft.propose_many, and a proposal that waits when its node stops."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify.errors import NodeStopped, NoLeader, OutcomeUnknown, ProposalTooLarge
from raftify.testing.simulation import SimulatedCluster
from tests.support.local_cluster import LocalCluster, LocalNode
from tests.support.simulation import simulated

pytestmark = [pytest.mark.slow, pytest.mark.real]


@pytest.mark.parametrize("on_leader", [True, False])
async def test_each_proposal_has_its_own_result(tmp_path: Path, on_leader: bool) -> None:
    async with LocalCluster(tmp_path, max_proposal_bytes=1000) as cluster:
        leader, follower = await cluster.leader_and_follower()
        node = leader if on_leader else follower
        data = [f"e{n}".encode() for n in range(200)]
        data[100] = b"x" * 1001
        results = await node.raft.propose_many(data, return_exceptions=True)
        error = results[100]
        assert isinstance(error, ProposalTooLarge)
        expected = [f"e{n}:1".encode() for n in range(200)]
        assert [*results[:100], *results[101:]] == [*expected[:100], *expected[101:]]
        assert leader.machine.order[-199:] == [r.decode()[:-2] for r in expected if r != b"e100:1"]


@simulated(1, max_proposal_bytes=1000)
async def test_a_failed_entry_raises(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    large = b"x" * 1001
    async with cluster.client() as client:
        for target in (node.raft, client):
            with pytest.raises(ProposalTooLarge):
                await target.propose_many([large, large])
            # `Rejected` would allow a repetition, which would apply the first entry twice.
            with pytest.raises(OutcomeUnknown, match=r"1 of 2 entries .* data\[1\]") as raised:
                await target.propose_many([b"a", large])
            assert isinstance(raised.value.__cause__, ProposalTooLarge)


async def test_nothing_is_proposed_if_one_argument_is_invalid(node: LocalNode) -> None:
    with pytest.raises(TypeError, match="not str"):
        await node.raft.propose_many([b"e1", "e2"])  # type: ignore[list-item]
    assert await node.raft.propose_many([]) == []
    assert await node.raft.propose(b"e1") == b"e1:1"


async def test_without_a_leader_each_result_is_no_leader(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        _, follower = await cluster.leader_and_follower()
        for node in list(cluster.nodes.values()):
            if node is not follower:
                await node.stop()
                cluster.nodes.pop(node.id)
        await follower.raft.wait(20).until(lambda m: not m.leader_id, "the loss of the leader")
        results = await follower.raft.propose_many(
            [b"e1", b"e2"], timeout=0.2, return_exceptions=True
        )
        assert [type(result) for result in results] == [NoLeader, NoLeader]


async def test_a_proposal_fails_when_the_node_stops(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        _, follower = await cluster.leader_and_follower()
        # Without a majority, there is no leader for the proposal.
        for node in cluster.nodes.values():
            if node is not follower:
                await node.stop()
        proposal = asyncio.create_task(follower.raft.propose(b"e1"))
        await asyncio.sleep(0)
        await follower.stop()
        with pytest.raises((NodeStopped, OutcomeUnknown)):
            await proposal
