"""The `send_message` RPC: only messages from members are accepted."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftify.api.raft import Raft
from raftify.client import create_client
from raftify.config import Config
from raftify.core.types import Message, MessageType
from raftify.errors import PeerRejected, PermissionDenied, StoreIdMismatch
from raftify.peers import Peer
from raftify.transport import connect
from raftify.transport.interface import RemoteNode
from tests.support.local_cluster import LocalCluster
from tests.support.ports import free_address

pytestmark = pytest.mark.real

PATIENCE = 20.0


@pytest.fixture
async def leader(tmp_path: Path) -> AsyncIterator[tuple[Raft, RemoteNode]]:
    """Run a cluster with one node; return it and a client of its RPCs."""
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        remote = connect(node.address, Config())
        yield node.raft, remote
        await remote.close()


def heartbeat(*, from_: int, to: int = 1) -> Message:
    return Message(MessageType.HEARTBEAT, to=to, from_=from_, term=1000)


@pytest.mark.parametrize(("from_", "to"), [(77, 42), (77, 1), (1, 42)])
async def test_a_non_member_cannot_depose_a_leader(
    leader: tuple[Raft, RemoteNode], from_: int, to: int
) -> None:
    """Only members of the configuration take part in elections (paper section 6)."""
    raft, remote = leader
    with pytest.raises(PermissionDenied):
        await remote.send_message(heartbeat(from_=from_, to=to), timeout=PATIENCE)
    # The node processes this proposal after any message that it accepted before.
    await raft.propose(b"y", timeout=PATIENCE)
    assert raft.is_leader()


async def test_a_message_needs_the_store_id_of_a_member(leader: tuple[Raft, RemoteNode]) -> None:
    """A removed node must not disrupt the remaining members (thesis section 4.2.3)."""
    raft, _ = leader
    await raft.change_config(add_learners=[Peer(i, free_address(), f"store {i}") for i in (2, 3)])
    await raft.change_config(remove=[3])
    async with create_client(raft.get_peers()[1].address, timeout=PATIENCE) as client:
        with pytest.raises(StoreIdMismatch):
            await client.send_message(heartbeat(from_=2), store_id="store 3")
        with pytest.raises(PeerRejected, match="was removed"):
            await client.send_message(heartbeat(from_=3), store_id="store 3")
        await raft.propose(b"y", timeout=PATIENCE)
        assert raft.metrics().term < 1000
        await client.send_message(heartbeat(from_=2), store_id="store 2")
    state = raft._node.state
    await state.wait_until(lambda: state.term >= 1000, timeout=PATIENCE, what="the new term")
