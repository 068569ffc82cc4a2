"""Class Raft with real nodes, LMDB storage and gRPC."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftify.api.raft import Raft
from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2
from raftify.errors import (
    AddressInUse,
    ApplyFailed,
    ConfigError,
    JoinRejected,
    NodeStopped,
    NoLeader,
    OutcomeUnknown,
    ProposalTooLarge,
    StorageIdentityMismatch,
    StoreIdMismatch,
)
from raftify.settings.peers import InitialRole, Peer, Peers
from raftify.transport.run import FIRST_WINDOW
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster, LocalNode, make_config
from tests.support.machines import PlainTally, Tally
from tests.support.ports import free_address

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("no_listening")]


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3, 5])
async def test_joining(tmp_path: Path, size: int) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(size)
        for i in range(20):
            assert await first_node.raft.propose(f"k{i}".encode()) == f"k{i}:1".encode()
        await cluster.wait_until_applied()
        for node in cluster.nodes.values():
            assert node.machine.order == first_node.machine.order
            assert not node.machine.twice()
            assert len(node.raft.get_peers()) == size


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 5])
async def test_static_clusters(tmp_path: Path, size: int) -> None:
    async with LocalCluster(tmp_path) as cluster:
        await cluster.static(size)
        leader = await cluster.leader()
        assert await leader.raft.propose(b"a") == b"a:1"
        assert len(leader.raft.get_peers()) == size
        await cluster.wait_until_applied()
        assert all(n.machine.counts == {"a": 1} for n in cluster.nodes.values())


@pytest.mark.slow
@pytest.mark.parametrize("make_machine", [Tally, PlainTally])
async def test_followers_forward_proposals(tmp_path: Path, make_machine: type[Tally]) -> None:
    async with LocalCluster(tmp_path, make_machine) as cluster:
        await cluster.grow_to(3)
        results = await asyncio.gather(
            *(
                n.raft.propose(f"from {n.id} {i}".encode())
                for n in cluster.nodes.values()
                for i in range(30)
            )
        )
        assert all(result.endswith(b":1") for result in results)
        await cluster.wait_until_applied()
        assert all(len(n.machine.counts) == 90 for n in cluster.nodes.values())


@pytest.mark.slow
async def test_a_restarted_node_applies_each_entry_once(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        for i in range(10):
            await node.raft.propose(f"k{i}".encode())
        await cluster.stop(node)
        again = cluster.restart(node)
        await again.raft.read_index()
        assert again.machine.order == [f"k{i}" for i in range(10)]
        assert not again.machine.twice()
        assert await again.raft.propose(b"k0") == b"k0:2"


async def test_a_follower_that_lags_receives_a_snapshot(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, snapshot_entries=50, snapshot_keep_entries=5) as cluster:
        first_node = await cluster.grow_to(3)
        late = cluster.nodes[3]
        await cluster.stop(late)
        for start in range(0, 400, 100):
            await asyncio.gather(
                *(first_node.raft.propose(f"k{i}".encode()) for i in range(start, start + 100))
            )
        await first_node.raft.admin.make_snapshot()
        restarted = cluster.restart(late)
        await cluster.wait_until_applied()
        assert restarted.machine.restored >= 1
        assert restarted.machine.order == first_node.machine.order
        assert len(restarted.machine.order) == 400
        assert not restarted.machine.twice()


async def test_a_restart_begins_with_the_snapshot(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, snapshot_keep_entries=0) as cluster:
        node = await cluster.bootstrap()
        await asyncio.gather(*(node.raft.propose(f"k{i}".encode()) for i in range(100)))
        index = await node.raft.admin.make_snapshot()
        assert inside(node.raft).storage.first_index() == index + 1
        await node.raft.propose(b"later")
        await cluster.stop(node)
        again = cluster.restart(node)
        await again.raft.read_index()
        assert again.machine.restored == 1
        assert len(again.machine.order) == 101
        assert not again.machine.twice()


@pytest.mark.slow
async def test_a_repeated_request_returns_the_same_id(node: LocalNode) -> None:
    address = free_address()
    first = await Raft.request_id(address, node.address)
    second = await Raft.request_id(address, node.address)
    other = await Raft.request_id(free_address(), node.address)
    assert first.reserved_id == second.reserved_id == 2
    assert other.reserved_id == 3


@pytest.mark.slow
async def test_a_node_can_join_through_a_follower_and_repeat_the_call(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        await cluster.grow_to(2)
        follower = next(n for n in cluster.nodes.values() if not n.raft.is_leader())
        address = free_address()
        ticket = await Raft.request_id(address, follower.address)
        node = cluster.start(ticket.reserved_id, address)
        await node.raft.join_cluster([ticket])
        await node.raft.join_cluster([ticket])
        assert await node.raft.propose(b"x") == b"x:1"


@pytest.mark.slow
async def test_several_nodes_join_in_one_change(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.bootstrap()
        addresses = [free_address(), free_address()]
        tickets = [await Raft.request_id(a, first_node.address) for a in addresses]
        nodes = [cluster.start(t.reserved_id, t.raft_addr) for t in tickets]
        await nodes[0].raft.join_cluster(tickets)
        await first_node.raft.propose(b"x")
        await cluster.wait_until_applied()
        assert len(first_node.raft.get_peers()) == 3
        assert not first_node.raft.admin.inspect().membership.conf_state.voters_outgoing


@pytest.mark.slow
async def test_the_leader_leaves(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(3)
        await first_node.raft.propose(b"a")
        cluster.nodes.pop(1)
        await first_node.raft.leave()
        await first_node.task
        leader = await cluster.leader()
        assert await leader.raft.propose(b"b") == b"b:1"
        assert len(leader.raft.get_peers()) == 2


@pytest.mark.slow
async def test_a_learner_is_promoted(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.bootstrap()
        address = free_address()
        ticket = await Raft.request_id(address, first_node.address)
        learner = cluster.start(ticket.reserved_id, address)
        add = ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, learner.id)
        await first_node.raft.change_config(ConfChangeV2(changes=(add,)), {learner.id: address})
        await first_node.raft.propose(b"a")
        await cluster.wait_until_applied()
        assert learner.machine.counts == {"a": 1}
        promote = ConfChangeSingle(ConfChangeType.ADD_NODE, learner.id)
        membership = await first_node.raft.change_config(ConfChangeV2(changes=(promote,)))
        assert membership.conf_state.voters == (1, 2)
        assert membership.address_of(2) == address


@pytest.mark.slow
async def test_campaign(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(2)
        await cluster.wait_until_applied()
        for node in cluster.nodes.values():
            node.raft.admin.runtime_config.elect = False
        await first_node.raft.admin.step_down()
        second = cluster.nodes[2].raft
        # A heartbeat that is still on its way would end the campaign, and no other one follows.
        await inside(second).state.wait_until(
            lambda: inside(second).raw.is_leader_silent,
            timeout=10,
            what="silence of the leader",
        )
        await second.admin.campaign()
        await second.wait(10).leader(2)


@pytest.mark.slow
async def test_without_a_quorum_a_proposal_raises_no_leader(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(2)
        await cluster.stop(first_node)
        with pytest.raises(NoLeader, match="no leader accepted"):
            await cluster.nodes[2].raft.propose(b"x", timeout=1.5)


@pytest.mark.slow
async def test_a_proposal_above_the_limit_is_rejected(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, max_proposal_bytes=1000) as cluster:
        first_node = await cluster.grow_to(2)
        for node in (first_node, cluster.nodes[2]):
            with pytest.raises(ProposalTooLarge, match="allows 1000"):
                await node.raft.propose(b"x" * 1001)
        assert await first_node.raft.propose(b"x" * 1000)
        with pytest.raises(TypeError, match="bytes"):
            await first_node.raft.propose("text")  # type: ignore[call-overload]


@pytest.mark.slow
async def test_an_exception_in_apply_fails_one_call(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        await node.raft.propose(b"fine")
        with pytest.raises(ApplyFailed, match="ValueError"):
            await node.raft.propose(b"poison")
        await node.raft.propose(b"more")
        assert node.machine.order == ["fine", "more"]


@pytest.mark.slow
async def test_an_empty_proposal_is_applied(node: LocalNode) -> None:
    assert await node.raft.propose(b"") == b":1"
    assert node.machine.counts == {"": 1}


@pytest.mark.slow
async def test_a_port_in_use(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        machine = Tally()
        other = Raft.bootstrap(
            1, node.address, cluster.storage(tmp_path / "other"), machine, make_config()
        )
        with pytest.raises(AddressInUse, match=node.address):
            await other.run()


@pytest.mark.slow
async def test_the_log_directory_of_another_node_is_rejected(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        await cluster.stop(node)
        with pytest.raises(StorageIdentityMismatch, match="to node 1, not to node 7"):
            cluster.start(7, node.address, node.log_dir)
        with pytest.raises(StorageIdentityMismatch, match="belongs to cluster"):
            cluster.start(1, node.address, node.log_dir, cluster_id="other")


@pytest.mark.slow
async def test_joining_without_a_peer(tmp_path: Path) -> None:
    with pytest.raises(NoLeader, match="found no leader within"):
        await Raft.request_id(free_address(), free_address(), timeout=1.0)
    with pytest.raises(ConfigError, match="invalid address"):
        await Raft.request_id("nowhere", free_address())


@pytest.mark.slow
async def test_a_ticket_from_another_cluster_is_rejected(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.bootstrap()
        address = free_address()
        ticket = await Raft.request_id(address, first_node.address)
        other = cluster.start(ticket.reserved_id, address, cluster_id="another")
        with pytest.raises(JoinRejected, match="'default'"):
            await other.raft.join_cluster([ticket])


async def test_initial_peers_must_have_the_address_of_this_node(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    peers = Peers({1: "127.0.0.1:1", 2: "127.0.0.1:2"})
    with pytest.raises(ConfigError, match="could not connect to it"):
        cluster.start(1, free_address(), tmp_path / "b", initial_peers=peers)


@pytest.mark.slow
@pytest.mark.parametrize("with_peers", [True, False])
async def test_a_wiped_node_with_its_old_id_is_rejected(tmp_path: Path, with_peers: bool) -> None:
    """The node has lost its votes and must not vote again (etcd-io/raft#25, known bugs 16, 17).

    Without peers it waits for messages, and a commit index above its last entry may arrive before
    the other nodes reject its handshake. The error is the same.
    """
    async with LocalCluster(tmp_path) as cluster:
        await cluster.static(3)
        leader = await cluster.leader()
        await leader.raft.propose(b"a")
        await cluster.wait_until_applied()
        stopped = next(n for n in cluster.nodes.values() if n is not leader)
        await cluster.stop(stopped)
        peers = Peers({n.id: n.address for n in (*cluster.nodes.values(), stopped)})
        wiped = cluster.start(
            stopped.id,
            stopped.address,
            tmp_path / "empty",
            initial_peers=peers if with_peers else {},
        )
        with pytest.raises(StoreIdMismatch, match="wiped"):
            await wiped.task
        cluster.nodes.pop(stopped.id)
        assert await leader.raft.propose(b"b") == b"b:1"


@pytest.mark.slow
async def test_quit_ends_all_pending_calls(tmp_path: Path) -> None:
    """No call blocks, and a second `quit` has no effect (known bug 64)."""
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(2)
        await cluster.stop(cluster.nodes[2])
        waiting = [asyncio.create_task(first_node.raft.propose(b"x")) for _ in range(20)]
        reading = asyncio.create_task(first_node.raft.read_index())
        await asyncio.sleep(0)
        await cluster.stop(first_node)
        await first_node.raft.quit()
        for task in waiting[:FIRST_WINDOW]:
            with pytest.raises(OutcomeUnknown):
                await task
        for task in (*waiting[FIRST_WINDOW:], reading):  # these proposals have not left the caller
            with pytest.raises(NodeStopped):
                await task


@pytest.mark.parametrize("timeout", [float("nan"), float("inf"), 0, -1, "5", True])
async def test_invalid_timeouts_are_rejected(node: LocalNode, timeout: Any) -> None:
    kind = TypeError if isinstance(timeout, str | bool) else ConfigError
    for call in (node.raft.read_index, node.raft.wait_for_leader, node.raft.admin.make_snapshot):
        with pytest.raises(kind, match="timeout"):
            await call(timeout=timeout)
    with pytest.raises(kind, match="timeout"):
        await node.raft.propose(b"x", timeout=timeout)


async def test_calls_fail_immediately_if_the_node_was_not_started(tmp_path: Path) -> None:
    storage = LocalCluster(tmp_path).storage(tmp_path / "log")
    raft = Raft.bootstrap(1, free_address(), storage, Tally(), make_config())
    for call in (
        raft.propose(b"x"),
        raft.read_index(),
        raft.admin.make_snapshot(),
        raft.admin.campaign(),
    ):
        with pytest.raises(NodeStopped, match="is not running: start it"):
            await call
    await raft.quit()


async def test_a_wildcard_address_is_rejected(tmp_path: Path) -> None:
    storage = LocalCluster(tmp_path).storage(tmp_path / "log")
    with pytest.raises(ConfigError, match="does not identify a machine"):
        Raft.bootstrap(1, "0.0.0.0:7171", storage, Tally(), make_config())
    storage.close()


async def test_a_cluster_without_voters_is_rejected(tmp_path: Path) -> None:
    address = free_address()
    peers = Peers([Peer(1, address, initial_role=InitialRole.LEARNER)])
    with pytest.raises(ConfigError, match="needs a voter"):
        LocalCluster(tmp_path).start(1, address, initial_peers=peers)
