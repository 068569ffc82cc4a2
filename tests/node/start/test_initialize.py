"""Raft.initialize creates a cluster of nodes that have none."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify import InitialRole, Peer, Raft
from raftify.errors import ConfChangeRejected, ConfigError, JoinRejected, NoLeader
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster, LocalNode, without_store_ids
from tests.support.ports import free_address

pytestmark = pytest.mark.real


def start_waiting(cluster: LocalCluster, *ids: int) -> tuple[list[LocalNode], dict[int, str]]:
    """Start nodes without a cluster. Return them and their addresses."""
    nodes = [cluster.start(i, free_address(), initial_peers={}) for i in ids]
    return nodes, {node.id: node.address for node in nodes}


@pytest.mark.slow
async def test_one_call_creates_the_cluster(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        nodes, members = start_waiting(cluster, 1, 2, 3)
        with pytest.raises(NoLeader):
            await nodes[0].raft.propose(b"early", timeout=0.2)
        membership = await nodes[1].raft.initialize(members)
        assert membership.conf_state.voters == (1, 2, 3)
        # The membership has been persisted.
        assert without_store_ids(inside(nodes[1].raft).storage.membership()) == without_store_ids(
            membership
        )
        await cluster.leader()
        assert await nodes[2].raft.propose(b"a") == b"a:1"
        await cluster.wait_until_applied()
        for node in nodes:
            assert node.machine.order == ["a"]
            assert without_store_ids(node.raft.metrics().membership) == without_store_ids(
                membership
            )


@pytest.mark.slow
async def test_the_call_can_be_repeated(tmp_path: Path) -> None:
    """On the same node, on another, and after the cluster has changed."""
    async with LocalCluster(tmp_path) as cluster:
        nodes, members = start_waiting(cluster, 1, 2, 3)
        await asyncio.gather(*(n.raft.initialize(members) for n in (*nodes, *nodes)))
        await cluster.leader()
        await nodes[0].raft.propose(b"a")
        late, _ = start_waiting(cluster, 4)
        await nodes[0].raft.add_learner(4, late[0].address)
        changed = await nodes[0].raft.change_membership({1, 2, 4})
        for node in nodes[:2]:
            await node.raft.wait(20).members({1, 2, 4})
        for node, given in ((nodes[0], members), (nodes[1], dict(reversed(members.items())))):
            assert without_store_ids(await node.raft.initialize(given)) == without_store_ids(
                changed
            )
        assert nodes[1].machine.order == ["a"]


@pytest.mark.slow
async def test_a_cluster_of_one(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        (node,), members = start_waiting(cluster, 7)
        await node.raft.initialize(members)
        assert await node.raft.propose(b"a") == b"a:1"
        await cluster.stop(node)
        again = cluster.start(7, node.address, node.log_dir)
        assert await again.raft.propose(b"a") == b"a:2"


@pytest.mark.slow
async def test_the_node_can_restart_before_it_reached_the_others(tmp_path: Path) -> None:
    """The membership was persisted, so the node continues to create the same cluster."""
    async with LocalCluster(tmp_path) as cluster:
        (first_node,), members = start_waiting(cluster, 1)
        members |= {2: free_address(), 3: free_address()}
        membership = await first_node.raft.initialize(members)
        await cluster.stop(first_node)
        first_node = cluster.restart(first_node)
        assert first_node.raft.metrics().membership == membership
        others = [cluster.start(i, members[i]) for i in (2, 3)]
        await others[0].raft.wait(20).members({1, 2, 3})
        assert await others[1].raft.propose(b"a") == b"a:1"


async def test_a_member_of_a_cluster_cannot_be_initialized(node: LocalNode) -> None:
    with pytest.raises(ConfChangeRejected, match=r"already a member of cluster \[1\]"):
        await node.raft.initialize({1: node.address, 2: free_address()})
    # With the current members, the call succeeds and changes nothing.
    membership = await node.raft.initialize({1: node.address})
    assert membership.conf_state.voters == (1,)


@pytest.mark.slow
async def test_a_joining_node_cannot_be_initialized(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.bootstrap()
        address = free_address()
        ticket = await Raft.request_id(address, first_node.address)
        await cluster.stop(first_node)
        joiner = cluster.start(ticket.reserved_id, address)
        joining = asyncio.create_task(joiner.raft.join_cluster([ticket], timeout=30))
        await joiner.raft.wait(10).until(lambda _: inside(joiner.raft).state.cluster_uid != "")
        with pytest.raises(JoinRejected, match="with a ticket"):
            await joiner.raft.initialize({joiner.id: address})
        cluster.restart(first_node)
        await joining


@pytest.mark.parametrize(
    ("members", "message", "kind"),
    [
        ({}, "members is empty", ConfigError),
        ({2: "127.0.0.1:9"}, "not this node, 1", ConfigError),
        ({1: "127.0.0.1:9"}, "could not connect to it", ConfigError),
        ({1: "nowhere"}, "address", ConfigError),
        ({1: 7}, "address", TypeError),
        ({"1": "127.0.0.1:9"}, "node id", TypeError),
        ([1, 2], "members must be", TypeError),
        (None, "members must be", TypeError),
        ({1: Peer(2, "127.0.0.1:9")}, "differs from its key", ConfigError),
        (
            {1: Peer(1, "127.0.0.1:9", initial_role=InitialRole.LEARNER)},
            "only learners",
            ConfigError,
        ),
    ],
)
async def test_invalid_members_are_rejected(
    tmp_path: Path, members: object, message: str, kind: type[Exception]
) -> None:
    async with LocalCluster(tmp_path) as cluster:
        (node,), _ = start_waiting(cluster, 1)
        with pytest.raises(kind, match=message):
            await node.raft.initialize(members)  # type: ignore[arg-type]
        assert inside(node.raft).storage.last_index() == 0
