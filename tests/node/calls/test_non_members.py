"""Requests of nodes that are not members: required metadata, and limits for stored data."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from raftify.api.raft import Raft
from raftify.core.types import Message
from raftify.errors import (
    ConfigError,
    JoinRejected,
    PeerRejected,
    PermissionDenied,
    StoreIdMismatch,
)
from raftify.node.shared.peers import PeerAddresses
from raftify.node.shared.state import NodeSetup, NodeState
from raftify.settings.peers import MAX_RESERVED_IDS, Address, Membership, Peer
from raftify.storage.interface import StoreIdentity
from raftify.transport.connection.rpc_errors import final_status, typed_error_in
from raftify.transport.interface import PeerApi, RemoteNode, Transport
from tests.support.attacks.target import Target
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster, LocalNode
from tests.support.ports import free_address
from tests.support.simulation import virtual_time


class RecordingTransport(Transport):
    """Records the peers of the last `update_peers` call."""

    def __init__(self) -> None:
        self.peers: Mapping[int, Peer] = {}

    async def start(self, service: PeerApi) -> None: ...

    def update_peers(self, peers: Mapping[int, Peer]) -> None:
        self.peers = dict(peers)

    def send(self, messages: Sequence[Message]) -> None: ...

    def connect(self, address: str, *, to_id: int = 0, name: str = "") -> RemoteNode:
        raise NotImplementedError

    async def stop(self, *, grace: float) -> None: ...


async def open_stream(
    node: LocalNode, from_id: int, store_id: str, cluster_uid: str | None
) -> object:
    """Open a message stream to `node`. Return the error of the handshake; None if accepted."""
    target = await Target.look_up(node.address)
    async with target.channel() as channel:
        metadata = target.handshake(from_id, store_id, cluster_uid=cluster_uid)
        call = target.stream(channel, "Messages", metadata)
        await call.done_writing()
        error = await final_status(call)
    return None if error is None else typed_error_in(error)


@pytest.mark.slow
@pytest.mark.real
async def test_the_cluster_uid_is_no_proof_of_membership(node: LocalNode) -> None:
    assert isinstance(await open_stream(node, 77, "store", ""), PermissionDenied)
    assert isinstance(await open_stream(node, 77, "store", "another"), PeerRejected)
    assert isinstance(await open_stream(node, 77, "store", None), PermissionDenied)


@pytest.mark.slow
@pytest.mark.real
async def test_a_member_may_omit_the_cluster_uid(tmp_path: Path) -> None:
    """A node that has just joined does not know the UID when it first responds to the leader."""
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        second = await cluster.join(node)
        store_id = inside(second.raft).store_id
        assert await open_stream(node, second.id, store_id, "") is None
        assert isinstance(await open_stream(node, second.id, "wiped", ""), StoreIdMismatch)


@pytest.mark.slow
@pytest.mark.real
async def test_a_join_ticket_contains_the_cluster_uid(tmp_path: Path) -> None:
    """Without it, the joining node accepted the first leader of any cluster with the same name."""
    async with LocalCluster(tmp_path) as cluster:
        first = await cluster.bootstrap()
        address = free_address()
        ticket = await Raft.request_id(address, first.address)
        assert ticket.cluster_uid == inside(first.raft).membership.cluster_uid != ""
        joiner = cluster.start(ticket.reserved_id, address)
        joining = asyncio.create_task(joiner.raft.join_cluster([ticket]))
        state = inside(joiner.raft).state
        await state.wait_until(
            lambda: bool(state.cluster_uid), timeout=20, what="the ticket's cluster_uid"
        )
        assert state.cluster_uid == ticket.cluster_uid
        error = await open_stream(joiner, 1, "store-of-another-cluster", "another")
        assert isinstance(error, PeerRejected)
        assert "another cluster with the same name" in str(error)
        await joining


class TestLimitsForDataOfNonMembers:
    def test_unused_reserved_ids_are_dropped(self) -> None:
        membership = Membership.of({1: Peer(1, "a:1")}, index=1)
        for number in range(MAX_RESERVED_IDS + 50):
            membership = membership.reserve(f"joiner-{number}", index=number + 2)
        assert len(membership.reserved_ids) == MAX_RESERVED_IDS
        assert f"joiner-{MAX_RESERVED_IDS + 49}" in membership.reserved_ids
        assert "joiner-0" not in membership.reserved_ids
        assert membership.max_id == 1 + MAX_RESERVED_IDS + 50, "ids are never assigned twice"

    def test_reserved_ids_of_members_are_kept(self) -> None:
        membership = Membership.of({1: Peer(1, "a:1")}, index=1).reserve("second", index=2)
        conf = Membership.of({1: Peer(1, "a:1"), 2: Peer(2, "b:1")}, index=3).conf_state
        membership = membership.with_configuration(conf, [Peer(2, "b:1")], index=3)
        for number in range(MAX_RESERVED_IDS + 50):
            membership = membership.reserve(f"joiner-{number}", index=number + 4)
        assert membership.reserved_ids["second"] == 2
        assert len(membership.reserved_ids) == MAX_RESERVED_IDS + 1

    @pytest.mark.slow
    @pytest.mark.real
    async def test_the_identity_of_a_joining_node_is_limited(self, node: LocalNode) -> None:
        with pytest.raises(JoinRejected, match="600 characters"):
            await Raft.request_id(free_address(), node.address, identity="x" * 600)

    def test_the_length_of_addresses_is_limited(self) -> None:
        with pytest.raises(ConfigError, match="1001 characters"):
            Address.parse("h" * 999 + ":1")

    async def test_the_number_of_known_non_members_is_limited(self) -> None:
        state = NodeState(StoreIdentity("c", 1, "store"), NodeSetup("a:1"), Membership())
        transport = RecordingTransport()
        addresses = PeerAddresses(state, transport, None)
        for number in range(300):
            addresses.record_address(100 + number, f"host:{1 + number}")
        assert set(transport.peers) == set(range(384, 400))


@pytest.mark.slow
@pytest.mark.real
async def test_invalid_tickets_are_rejected(node: LocalNode) -> None:
    for invalid in (None, 5, "ticket", [None]):
        with pytest.raises(TypeError, match="tickets"):
            await node.raft.join_cluster(invalid)  # type: ignore[arg-type]  # invalid on purpose


@virtual_time
async def test_an_old_answer_does_not_replace_the_address_in_a_handshake() -> None:
    """In random runs, the votes for a node that had moved went to its old address forever."""
    members = Membership.of({1: Peer(1, "a:1"), 2: Peer(2, "old:1")}, index=1)
    transport = RecordingTransport()
    addresses = PeerAddresses(
        NodeState(StoreIdentity("c", 1, "s"), NodeSetup("a:1"), members), transport, None
    )
    addresses.record_address(2, "new:1")
    addresses.suggest_address(2, "old:1")
    assert transport.peers[2].address == "new:1"
    await asyncio.sleep(11)
    addresses.suggest_address(2, "newer:1")
    assert transport.peers[2].address == "newer:1"
