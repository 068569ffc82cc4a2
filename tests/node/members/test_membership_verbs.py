"""Membership changes with add_learner, change_membership and add_peers."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify import InitialRole, Peer, Peers
from raftify.errors import (
    ConfChangeRejected,
    ConfigError,
    DeadlineExceeded,
    NoLeader,
    RaftifyError,
)
from tests.support.local_cluster import LocalCluster, LocalNode, without_store_ids
from tests.support.ports import free_address

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("no_listening")]


def start_waiting(cluster: LocalCluster, node_id: int) -> LocalNode:
    """Start a node without a cluster."""
    return cluster.start(node_id, free_address(), initial_peers={})


@pytest.mark.slow
async def test_add_learner_waits_until_the_node_has_caught_up(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.bootstrap()
        for number in range(50):
            await first_node.raft.propose(f"e{number}".encode())
        learner = start_waiting(cluster, 2)
        membership = await first_node.raft.add_learner(2, learner.address, metadata=b"rack 7")
        assert membership.conf_state.learners == (2,)
        assert membership.peers[2] == Peer(2, learner.address, metadata=b"rack 7")
        metrics = first_node.raft.metrics()
        assert metrics.peers[2].matched >= membership.index
        await learner.raft.wait(10).applied_index_at_least(metrics.committed)
        assert learner.machine.order == first_node.machine.order
        assert learner.raft.get_peers()[2].metadata == b"rack 7"
        # Reads on a learner are linearizable.
        await first_node.raft.propose(b"late")
        await learner.raft.read_index()
        assert learner.machine.counts["late"] == 1
        assert not learner.raft.is_leader()


@pytest.mark.slow
async def test_add_learner_without_a_running_node(node: LocalNode) -> None:
    with pytest.raises(DeadlineExceeded, match=r"missing entries to \S+ \(node 2\)"):
        await node.raft.add_learner(2, free_address(), timeout=0.5)
    assert node.raft.metrics().membership.conf_state.learners == (2,)
    membership = await node.raft.add_learner(3, free_address(), blocking=False)
    assert membership.conf_state.learners == (2, 3)
    with pytest.raises(ConfChangeRejected, match="node 9 is not a member"):
        await node.raft.admin.wait_for_member(9)
    with pytest.raises(ConfigError, match="address"):
        await node.raft.add_learner(4, "nowhere")


@pytest.mark.slow
async def test_a_learner_that_lags_is_promoted_only_with_force(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, learner_max_lag=10) as cluster:
        first_node = await cluster.bootstrap()
        await first_node.raft.add_learner(2, free_address(), blocking=False)
        for number in range(20):
            await first_node.raft.propose(f"e{number}".encode())
        with pytest.raises(
            ConfChangeRejected, match=r"learner \S+ \(node 2\) is \d+ entries behind"
        ):
            await first_node.raft.change_membership({1, 2})
        with pytest.raises(ConfChangeRejected, match="behind"):
            await first_node.raft.change_config(add=[2])
        assert first_node.raft.metrics().membership.conf_state.voters == (1,)
        membership = await first_node.raft.change_membership({1, 2}, force=True)
        assert membership.conf_state.voters == (1, 2)
        # The new voter is not running, so the cluster has no quorum.
        with pytest.raises(RaftifyError):
            await first_node.raft.propose(b"late", timeout=0.5)


@pytest.mark.slow
async def test_replacing_all_voters(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(3)
        others = [start_waiting(cluster, i) for i in (4, 5, 6)]
        for node in others:
            await first_node.raft.add_learner(node.id, node.address)
        raft = others[0].raft
        # Replace all voters in one change, including the leader. The call is made on a learner.
        membership = await raft.change_membership({4, 5, 6})
        assert membership.conf_state.voters == (4, 5, 6)
        assert membership.conf_state.learners == ()
        assert not membership.conf_state.voters_outgoing
        await raft.wait(20).leader()
        assert await raft.propose(b"after") == b"after:1"
        repeated = await raft.change_membership([6, 5, 4])
        assert without_store_ids(repeated) == without_store_ids(raft.metrics().membership)
        membership = await raft.change_membership({4}, retain=True)
        assert membership.conf_state.voters == (4,)
        assert set(membership.conf_state.learners) == {5, 6}
        membership = await raft.change_membership({5, 6}, retain=True)
        assert (membership.conf_state.voters, membership.conf_state.learners) == ((5, 6), (4,))
        await raft.read_index()
        for node in others:
            assert node.machine.counts["after"] == 1


@pytest.mark.slow
async def test_add_peer_and_add_peers(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.bootstrap()
        two, three, four = (start_waiting(cluster, i) for i in (2, 3, 4))
        await first_node.raft.add_peers({2: two.address})
        membership = await first_node.raft.add_peers(
            Peers([Peer(3, three.address), Peer(4, four.address, initial_role=InitialRole.LEARNER)])
        )
        assert membership.conf_state.voters == (1, 2, 3)
        assert membership.conf_state.learners == (4,)
        index = first_node.raft.metrics().committed
        await asyncio.gather(
            *(n.raft.wait(10).applied_index_at_least(index) for n in (two, three, four))
        )
        await three.raft.wait(10).members({1, 2, 3}, learners={4})


@pytest.mark.parametrize(
    ("voters", "message", "kind"),
    [
        ((), "at least one voter", ConfigError),
        ({0}, "node id", ConfigError),
        ([1, 1], "twice", ConfigError),
        ([1, 2, 2], "twice", ConfigError),
        ("12", "voters must be node ids", TypeError),
        (7, "voters must be node ids", TypeError),
        ({2: "nowhere"}, "address", ConfigError),
        ({"1"}, "node id", TypeError),
    ],
)
async def test_invalid_voters_are_rejected(
    node: LocalNode, voters: object, message: str, kind: type[Exception]
) -> None:
    with pytest.raises(kind, match=message):
        await node.raft.change_membership(voters)  # type: ignore[arg-type]
    with pytest.raises(ConfChangeRejected, match="contains no address for node 2"):
        await node.raft.change_membership({1, 2})


async def test_without_a_leader_a_change_fails(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = start_waiting(cluster, 7)
        with pytest.raises(NoLeader):
            await node.raft.change_membership({7}, timeout=0.2)
