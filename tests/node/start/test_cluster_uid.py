"""Clusters with the same `cluster_id` do not affect each other, because they have different UIDs.

While a node is down, a node of another cluster can start at its address. Both clusters can have the
default `cluster_id`, and node ids start at 1 in each cluster.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from raftify.errors import (
    NodeRemoved,
    PeerRejected,
    RaftifyError,
    StoreIdMismatch,
)
from raftify.node.start.bootstrap import first_membership
from raftify.settings.peers import InitialRole, Membership, Peer, Peers
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.transport.handshake import caller_metadata, check_caller, peer_metadata, read_handshake
from raftify.transport.interface import Handshake
from raftify.wire.records import decode_membership, encode_membership
from tests.node.rejections import reject, service_of
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.simulation import simulated, stop_all, tally, until

SAME_NAME = "another cluster with the same name"


def cluster_uid(node: SimulatedNode) -> str:
    return inside(node).membership.cluster_uid


def second_cluster(cluster: SimulatedCluster) -> SimulatedCluster:
    """Return another cluster without nodes on the same network."""
    return SimulatedCluster(cluster.loop, 2, Tally, share_network_with=cluster)


@pytest.mark.slow
@simulated()
async def test_a_new_node_of_another_cluster_receives_no_log_and_does_not_vote(
    a: SimulatedCluster,
) -> None:
    b = second_cluster(a)
    down = next(node for node in a.running() if not node.raft.is_leader())
    await down.stop()
    third = next(node for node in a.running() if not node.raft.is_leader())
    # A new leader that has never contacted the stopped node does not know its store id.
    await (await a.leader()).raft.admin.transfer_leader(third.id)
    leader = await a.leader()
    other = next(node for node in a.running() if node is not leader)
    for i in range(5):
        await leader.raft.propose(b"A%d" % i)
    b.nodes = {i: b.new_machine(i) for i in (1, 2, 3)}
    foreign = b.nodes[down.id]
    foreign.address = down.address
    b.config = replace(b.config, initial_peers=Peers({i: n.address for i, n in b.nodes.items()}))
    foreign.start()
    await asyncio.sleep(10)
    assert foreign.running
    assert inside(foreign).storage.last_index() == 0
    assert tally(foreign).order == []
    assert foreign.raft.get_leader_id() == 0
    other.crash()
    with pytest.raises(RaftifyError):
        await leader.raft.propose(b"A late", timeout=5)
    assert "A late" not in tally(leader).order
    for node in b.nodes.values():
        if node is not foreign:
            node.start()
    other.start()
    await a.leader()
    assert len(a.running()) == 2
    # The calls of the first cluster could mean that this machine has lost its disk.
    await asyncio.sleep(5)
    assert not any(node.leads for node in b.running())
    await stop_all(a)
    assert await (await b.leader()).raft.propose(b"B") == b"B:1"
    assert len(b.running()) == 3
    await stop_all(b)


@pytest.mark.slow
@simulated()
async def test_an_existing_node_of_another_cluster_does_not_affect_the_members(
    a: SimulatedCluster,
) -> None:
    b = second_cluster(a)
    await b.start(3)
    address = a.nodes[3].address
    await a.nodes[3].stop()
    await b.nodes[3].stop()
    b.nodes[3].start(address=address)
    await asyncio.sleep(20)
    assert [node.id for node in a.running()] == [1, 2]
    assert [node.id for node in b.running()] == [1, 2, 3]
    assert await (await a.leader()).raft.propose(b"A") == b"A:1"
    assert await (await b.leader()).raft.propose(b"B") == b"B:1"
    await stop_all(b)


@pytest.mark.slow
@simulated(1, snapshot_entries=5, snapshot_keep_entries=0)
async def test_all_members_have_the_same_cluster_uid(cluster: SimulatedCluster) -> None:
    """A joining node receives it with the snapshot. Membership changes and restarts keep it."""
    original = cluster_uid(cluster.nodes[1])
    assert original
    joiners = [await cluster.join(cluster.nodes[1]) for _ in range(2)]
    for i in range(10):
        await cluster.nodes[1].raft.propose(b"%d" % i)
    await cluster.converge()
    for node in joiners:
        node.crash()
        node.start()
    await cluster.converge()
    assert {cluster_uid(node) for node in cluster.running()} == {original}


@simulated(0)
async def test_the_cluster_uid_does_not_reveal_the_store_id(cluster: SimulatedCluster) -> None:
    node = cluster.nodes[1] = cluster.new_machine(1)
    node.start()
    await cluster.leader()
    identity = inside(node).storage.identity()
    assert identity is not None
    assert cluster_uid(node) not in ("", identity.store_id)


@pytest.mark.slow
@simulated()
async def test_unknown_cluster_uids_are_not_compared(cluster: SimulatedCluster) -> None:
    """A joining node does not know the UID yet."""
    service = service_of(cluster.nodes[1])
    handshake = service_of(cluster.nodes[2]).handshake(1)
    service.check_handshake(handshake)
    service.check_handshake(replace(handshake, cluster_uid=""))
    with pytest.raises(PeerRejected, match=SAME_NAME):
        service.check_handshake(replace(handshake, cluster_uid="theirs"))


@pytest.mark.slow
@simulated(5)
async def test_a_node_stops_only_if_more_than_half_of_the_others_reject_it(
    cluster: SimulatedCluster,
) -> None:
    node = cluster.nodes[1]
    service = service_of(node)
    for peer_id in (2, 2, 3, 9):
        reject(cluster, peer_id, NodeRemoved("node 1 was removed"))
    service.report_rejected(4, PeerRejected("not this cluster"))
    await asyncio.sleep(5)
    assert node.running
    reject(cluster, 4, StoreIdMismatch("another store"))
    with pytest.raises(StoreIdMismatch):
        await node.outcome()


@pytest.mark.slow
@simulated(2)
async def test_in_a_cluster_of_two_one_rejection_is_sufficient(cluster: SimulatedCluster) -> None:
    node = cluster.nodes[1]
    reject(cluster, 2, StoreIdMismatch("another store"))
    with pytest.raises(StoreIdMismatch):
        await node.outcome()


@pytest.mark.slow
@pytest.mark.parametrize("through", ["leader", "follower"])
@simulated(invariants=False)  # a wiped disk has lost its term
async def test_a_wiped_member_stops(cluster: SimulatedCluster, through: str) -> None:
    """Both other nodes reject it, whichever of them is the leader."""
    victim = next(n for n in cluster.running() if n.raft.is_leader() is (through == "leader"))
    victim.crash()
    await cluster.leader()
    victim.storage.wipe()
    peers = Peers({node.id: node.address for node in cluster.nodes.values()})
    victim.config = replace(cluster.config, initial_peers=peers)
    victim.start()
    with pytest.raises(StoreIdMismatch, match="wiped"):
        await asyncio.wait_for(victim.outcome(), 120)


def test_the_cluster_uid_of_a_static_cluster_is_derived_from_its_settings() -> None:
    peers = Peers({1: "a:1", 2: "b:1"})
    assert first_membership("x", peers.values()) == first_membership("x", [peers[2], peers[1]])
    learner = Peers([Peer(1, "a:1"), Peer(2, "b:1", initial_role=InitialRole.LEARNER)])
    settings = [("x", peers), ("y", peers), ("x", Peers({1: "a:1", 2: "c:1"})), ("x", learner)]
    settings.append(("x", Peers([peers[1], Peer(2, "b:1", metadata=b"x")])))
    uids = {first_membership(name, members.values()).cluster_uid for name, members in settings}
    assert len(uids) == len(settings)
    assert all(len(uid) == 32 and int(uid, 16) >= 0 for uid in uids)


def test_only_a_uid_with_store_ids_depends_on_the_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program can repeat `initialize` after an upgrade."""
    without, with_store = [Peer(1, "a:1")], [Peer(1, "a:1", "store")]
    before = [first_membership("x", peers).cluster_uid for peers in (without, with_store)]
    monkeypatch.setattr("raftify.node.start.bootstrap.MAX_FEATURE_LEVEL", 99)
    assert first_membership("x", without).cluster_uid == before[0]
    assert first_membership("x", with_store).cluster_uid != before[1]


def test_membership_changes_keep_the_cluster_uid() -> None:
    first = Membership.of({1: Peer(1, "a:1")}, index=1, cluster_uid="o")
    changed = (
        first.reserve("j", index=2),
        first.with_configuration(first.conf_state, [Peer(1, "b:1")], index=2),
        first.with_addresses([Peer(1, "b:1")], index=2),
    )
    assert [one.cluster_uid for one in changed] == ["o"] * 3
    assert decode_membership(encode_membership(first)) == first


def test_the_handshake_contains_the_cluster_uid() -> None:
    handshake = Handshake("c", 1, 2, "a:1", cluster_uid="o")
    assert read_handshake(peer_metadata(handshake)) == handshake
    unknown = Handshake("c", 2, 0)
    own = replace(unknown, cluster_uid="o")
    check_caller(caller_metadata("c", 2, "o"), own)
    check_caller(caller_metadata("c", 2, "o"), unknown)
    check_caller(caller_metadata("c", 2), own)
    with pytest.raises(PeerRejected, match=SAME_NAME):
        check_caller(caller_metadata("c", 2, "theirs"), own)


@pytest.mark.slow
@pytest.mark.real
async def test_a_node_of_another_cluster_over_grpc(tmp_path: Path) -> None:
    """A new node 2 of another cluster starts at the address of our node 2, and waits."""
    address = free_address()
    ours = Peers({1: free_address(), 2: address, 3: free_address()})
    theirs = Peers({1: free_address(), 2: address})
    async with LocalCluster(tmp_path) as cluster:
        nodes = [
            cluster.start(i, ours[i].address, tmp_path / f"ours-{i}", initial_peers=ours)
            for i in (1, 2, 3)
        ]
        await cluster.leader(nodes)
        await nodes.pop(1).raft.quit()
        leader = await cluster.leader(nodes)
        assert await leader.raft.propose(b"ours") == b"ours:1"
        cluster.start(1, theirs[1].address, tmp_path / "theirs-1", initial_peers=theirs)
        foreign = cluster.start(2, address, tmp_path / "theirs-2", initial_peers=theirs)
        await until(lambda: leader.address in foreign.raft.admin.inspect().waiting_for, 20)
        assert await leader.raft.propose(b"more") == b"more:1"
        assert foreign.machine.order == []
        assert not any(node.task.done() for node in (*nodes, foreign))
