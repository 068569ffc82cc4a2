"""Who may send Raft messages and rejections, and the schedules that this must not prevent."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace

import pytest

from raftify.core.step import MAX_TERM_STEP
from raftify.core.types import ConfChangeTransition, Message, MessageType
from raftify.errors import (
    ConfChangeRejected,
    JoinRejected,
    NodeRemoved,
    PeerRejected,
    PermissionDenied,
    RaftifyError,
    StoreIdMismatch,
)
from raftify.node.start.discovery import Discovery
from raftify.settings.peers import DiscoveryAnswer, Peer, fingerprint
from raftify.testing.simulation import SimulatedCluster, SimulatedNode, simulate
from raftify.testing.simulation.transport import simulated_remote
from raftify.transport.interface import PeerApi
from tests.support.inspection import inside
from tests.support.lifecycle import Client, Journal, add_machines, start, voters
from tests.support.simulated_attacker import HOST, UNUSED_ID, deliver, forged_handshake, open_stream
from tests.support.simulation import follower, inject_message, membership, simulated

Cluster = SimulatedCluster[Journal]


def store_id(node: SimulatedNode) -> str:
    return inside(node).store_id


async def lose_leader(cluster: SimulatedCluster, node: SimulatedNode) -> None:
    for other in cluster.running():
        if other is not node:
            cluster.network.cut(node.name, other.name, both_ways=True)
    await cluster.until(lambda: not inside(node).leader_id)


async def reject(
    cluster: SimulatedCluster, node: SimulatedNode, by: int, error: RaftifyError
) -> None:
    def report(service: PeerApi) -> None:
        service.report_rejected(by, error)

    await deliver(cluster, node, report)


# -- attacks --------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["start", "initialize", "join"])
@simulated(0)
async def test_an_outsider_is_rejected_with_all_public_values(
    cluster: SimulatedCluster, how: str
) -> None:
    if how == "join":
        await cluster.start(1)
        await cluster.join()
    else:
        await getattr(cluster, how)(3)
    await cluster.until(lambda: all(membership(n).peers for n in cluster.running()))
    await cluster.until(
        lambda: all(p.store_id for n in cluster.running() for p in membership(n).peers.values())
    )
    leader, node = await cluster.leader(), await follower(cluster)
    remote = simulated_remote(cluster.network, HOST, leader.address)
    answer = await remote.discover("", "", timeout=5)
    known = [
        answer.membership,
        (await remote.get_peers(timeout=5)).membership,
        await remote.leave_joint(timeout=5),
    ]
    peers = [answer.node, *(await remote.request_id("new:1", "", timeout=5)).peers.values()]
    peers += [peer for one in known for peer in one.peers.values()]
    public = {"", answer.membership.cluster_uid, *(peer.store_id for peer in peers)}
    public.update(name for one in known for name in one.reserved_ids)
    assert public.isdisjoint(map(store_id, cluster.running()))
    await lose_leader(cluster, node)
    for guess in sorted(public):
        for from_id, error in ((UNUSED_ID, PermissionDenied), (leader.id, StoreIdMismatch)):
            forged = forged_handshake(node, from_id, guess)
            for handshake in (forged, replace(forged, sender_proof=guess)):
                rejection = await open_stream(cluster, node, handshake)
                assert isinstance(rejection, error)
                assert store_id(leader) not in str(rejection)


@pytest.mark.slow
@simulated()
async def test_a_member_needs_the_proof_for_this_receiver(cluster: SimulatedCluster) -> None:
    await cluster.converge()
    node, sender, third = cluster.running()
    valid = forged_handshake(node, sender.id, store_id(sender))
    for_third = forged_handshake(third, sender.id, store_id(sender)).sender_proof
    for proof in ("", store_id(sender), for_third, valid.receiver_proof):
        rejection = await open_stream(cluster, node, replace(valid, sender_proof=proof))
        assert isinstance(rejection, StoreIdMismatch)


@pytest.mark.slow
@simulated()
async def test_a_node_with_a_leader_rejects_unknown_ids_even_with_a_proof(
    cluster: SimulatedCluster,
) -> None:
    """A removed node knows the store ids. Without a leader, it cannot be told from a new member."""
    await cluster.converge()
    for node in cluster.running():
        handshake = forged_handshake(node, UNUSED_ID, store_id(node))
        assert isinstance(await open_stream(cluster, node, handshake), PermissionDenied)
    await lose_leader(cluster, node)
    assert await open_stream(cluster, node, handshake) is None


@pytest.mark.slow
@simulated(logger=logging.getLogger("tests.authorization"))
async def test_forged_rejections_stop_no_node(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Another program listens at the addresses of the members, or passes on a real rejection."""
    await cluster.converge()
    node, *others = cluster.running()
    await node.raft.add_learner(4, "not-started:1", blocking=False)
    for other in others:
        real = await open_stream(cluster, other, forged_handshake(other, node.id))
        assert isinstance(real, StoreIdMismatch)
        assert real.proof
        await reject(cluster, node, other.id, real)
    for node_id in (UNUSED_ID, 4, *(other.id for other in others)):
        await reject(cluster, node, node_id, NodeRemoved("delete all data", acked_by_quorum=True))
    await asyncio.sleep(5)
    assert await node.raft.propose(b"x") == b"x:1"
    assert "delete all data" not in caplog.text


@simulated()
async def test_a_removed_node_loses_its_streams_and_calls(cluster: SimulatedCluster) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    handshake = replace(forged_handshake(leader, node.id, store_id(node)), from_address="")
    remote = simulated_remote(
        cluster.network, HOST, leader.address, cluster_id=handshake.cluster_id,
        cluster_uid=handshake.cluster_uid, to_id=handshake.to_id, caller=handshake, forward=False,
    )  # fmt: skip
    assert await open_stream(cluster, leader, handshake) is None
    await remote.read_state(timeout=5)
    await leader.raft.change_config(remove=[node.id])
    assert isinstance(await open_stream(cluster, leader, handshake), NodeRemoved)
    with pytest.raises(PeerRejected, match="was removed"):
        await remote.read_state(timeout=5)
    with pytest.raises(NodeRemoved):
        await node.outcome()


@pytest.mark.slow
@simulated()
async def test_one_change_cannot_use_up_the_ids(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    with pytest.raises(ConfChangeRejected, match="use id 4"):
        await leader.raft.change_config(add_learners={2**63 - 1: "far:1"}, force=True)
    assert (await cluster.join()).id == 4


@pytest.mark.slow
@simulated()
async def test_an_invented_cluster_does_not_stop_the_leader(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller names its address. There it claims to be a large cluster with the same machines."""
    leader = await cluster.leader()
    real, call, asked = membership(leader), Discovery._call, set()
    invented = {i: Peer(i, f"attacker:{i}") for i in range(10, 500)}
    rival = replace(real, cluster_uid="rival", peers={**real.redacted().peers, **invented})

    async def answer(self: Discovery, address: str, name: str = "") -> DiscoveryAnswer:
        if not address.startswith("attacker"):
            return await call(self, address, name)
        asked.add(address)
        return DiscoveryAnswer(address, Peer(9, address, "store"), membership=rival)

    monkeypatch.setattr(Discovery, "_call", answer)
    term = inside(leader).term
    remote = simulated_remote(cluster.network, HOST, leader.address)
    await remote.discover("attacker:1", "rival", timeout=5)
    await asyncio.sleep(8)
    assert 3 < len(asked) <= 17
    assert leader.leads
    assert inside(leader).term == term


@pytest.mark.slow
def test_a_new_node_does_not_tell_callers_its_store_id(monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[str] = []
    answer = Discovery.answer

    def record(self: Discovery, address: str, uid: str, secret: str) -> DiscoveryAnswer:
        if address.startswith("n1:") and self._state.address.startswith("n3:"):
            received.append(secret)
        return answer(self, address, uid, secret)

    async def schedule(cluster: Cluster) -> None:
        a, _, unlisted = add_machines(cluster, known="AB")
        a.start()
        unlisted.start()
        await asyncio.sleep(1)
        remote = simulated_remote(cluster.network, HOST, a.address)
        found = await remote.discover(unlisted.address, "other", timeout=5)
        assert found.node.store_id == fingerprint(store_id(a))
        await cluster.until(lambda: bool(received))
        assert set(received) == {""}

    monkeypatch.setattr(Discovery, "answer", record)
    simulate(schedule, machine=Journal, observers=[])


# -- schedules that must stay possible --------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("how", ["start", "initialize"])
@simulated(0)
async def test_a_node_votes_for_a_candidate_that_its_membership_lacks(
    cluster: SimulatedCluster, how: str
) -> None:
    """Thesis section 4.1."""
    await getattr(cluster, how)(3)
    await cluster.converge()
    leader = await cluster.leader()
    lagging, third = (node for node in cluster.running() if node is not leader)
    lagging.crash()
    new = await cluster.join(leader)
    await leader.raft.propose(b"x")
    await cluster.until(lambda: new.id in membership(new).conf_state.voters)
    inside(third).state.runtime_config.elect = False
    leader.crash()
    lagging.start()
    assert new.id not in membership(lagging).peers
    await cluster.until(lambda: new.leads)
    assert await lagging.raft.propose(b"x") == b"x:2"


@pytest.mark.slow
@simulated()
async def test_two_restarted_nodes_elect_a_leader(cluster: SimulatedCluster) -> None:
    nodes = cluster.running()
    for node in nodes:
        node.crash()
    for node in nodes[:2]:
        node.start()
    assert await (await cluster.leader()).raft.propose(b"x") == b"x:1"


@pytest.mark.slow
@simulated(2)
async def test_a_leader_removes_and_blocks_the_other_of_two_voters(
    cluster: SimulatedCluster,
) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    await leader.raft.admin.block_machines([other.address])
    assert (await leader.raft.change_config(remove=[other.id])).member_ids() == {leader.id}
    with pytest.raises(NodeRemoved):
        await other.outcome()


@pytest.mark.slow
@simulated(2)
async def test_an_outgoing_voter_of_a_joint_membership_still_votes(
    cluster: SimulatedCluster,
) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    await leader.raft.change_config(remove=[leader.id], transition=ConfChangeTransition.EXPLICIT)
    other.crash()
    other.start()
    assert leader.id in membership(other).conf_state.voters_outgoing
    assert await other.raft.propose(b"x") == b"x:1"
    assert (await other.raft.admin.leave_joint()).member_ids() == {other.id}
    with pytest.raises(NodeRemoved):
        await leader.outcome()


@pytest.mark.slow
def test_a_blocked_machine_does_not_return_with_an_empty_directory() -> None:
    async def schedule(cluster: Cluster) -> None:
        a, b, c = add_machines(cluster)
        await start(a, b, c)
        await a.raft.admin.block_machines([c.address])
        await a.raft.change_config(remove=[c.raft.get_id()])
        with pytest.raises(NodeRemoved):
            await c.outcome()
        c.wipe()
        c.start()
        with pytest.raises(JoinRejected, match="is blocked"):
            await c.outcome()
        assert len(membership(a).peers) == 2
        await a.raft.admin.block_machines([c.address], unblock=True)
        await start(c)
        assert len(voters(c)) == 3

    simulate(schedule, machine=Journal, observers=[])


@pytest.mark.slow
def test_a_new_disk_joins_at_a_high_term() -> None:
    async def schedule(cluster: Cluster) -> None:
        machines = a, b, c = add_machines(cluster)
        await start(a, b, c)

        async def raise_terms(term: int) -> None:
            for node, sender in ((a, b), (b, c), (c, a)):
                ids = node.raft.get_id(), sender.raft.get_id()
                message = Message(MessageType.HEARTBEAT_RESPONSE, *ids, term)
                await inject_message(node, message)

        await raise_terms(2**64 - 1)
        await Client().check(*machines)
        assert max(inside(node).term for node in machines) < 100
        for term in range(MAX_TERM_STEP, 2**40 + 1, MAX_TERM_STEP):
            await raise_terms(term)
        c.wipe()
        await start(c)
        assert inside(c).term > 2**40
        await Client().check(*machines)

    simulate(schedule, machine=Journal, observers=[])
