"""The client with real gRPC and nodes without Raft."""

from __future__ import annotations

import asyncio
import socket
import time

import pytest

from raftify.core.types import ConfChangeSingle, ConfChangeType, Message, MessageType
from raftify.errors import (
    ConfChangeRejected,
    DeadlineExceeded,
    NoLeader,
    OutcomeUnknown,
    PeerRejected,
    PeerUnreachable,
    ProposalTooLarge,
)
from raftify.raft.client import create_client
from raftify.raft.peers import Peer
from raftify.raft.wire.records import decode_peers
from tests.support.fake_cluster import served_cluster
from tests.support.simulation import until

pytestmark = pytest.mark.real

#: In seconds. It is exceeded only in case of a bug.
PATIENCE = 30.0


async def test_any_member_can_be_the_seed_for_concurrent_proposals() -> None:
    async with served_cluster() as cluster:
        for way_in in cluster.nodes.values():
            async with create_client(way_in.address) as client:
                results = await asyncio.gather(*(client.propose(b"%d" % i) for i in range(1000)))
            assert results == [b"applied %d" % i for i in range(1000)]
        assert len(cluster.nodes[1].applied) == 3000
        assert not cluster.nodes[2].applied


async def test_the_leader_changes() -> None:
    async with served_cluster() as cluster, create_client(cluster.nodes[2].address) as client:
        await client.propose(b"1")
        cluster.elect(3)
        await client.propose(b"2")
        assert cluster.nodes[3].applied == [b"2"]
        await client.transfer_leader(2)
        await client.propose(b"3")
        assert cluster.nodes[2].applied == [b"3"]


async def test_the_failure_of_the_leader() -> None:
    async with served_cluster() as cluster, create_client(cluster.nodes[1].address) as client:
        await client.propose(b"before")
        leader = cluster.nodes[1]
        leader.silent = True
        under_way = [asyncio.create_task(client.propose(b"%d" % i)) for i in range(256)]
        await until(lambda: leader.calls.count("propose") > 1, PATIENCE)
        await cluster.transports[1].stop(grace=0.0)
        cluster.elect(2)
        outcomes = await asyncio.gather(*under_way, return_exceptions=True)
        unknown = [o for o in outcomes if isinstance(o, OutcomeUnknown)]
        done = [o for o in outcomes if isinstance(o, bytes)]
        assert len(unknown) + len(done) == 256
        assert unknown
        # Proposals that the old leader did not receive were sent to the new one, and none to both.
        assert len(cluster.nodes[2].applied) == len(done)
        assert await client.propose(b"after") == b"applied after"


async def test_no_node_is_running() -> None:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{held.getsockname()[1]}"
        async with create_client(address, timeout=0.5) as client:
            started = time.monotonic()
            # Only the error is checked, because the duration depends on the machine.
            async with asyncio.timeout(PATIENCE):
                with pytest.raises(NoLeader, match=rf"{address} \(PeerUnreachable"):
                    await client.propose(b"x")
            assert time.monotonic() - started > 0.4
            with pytest.raises(PeerUnreachable):
                await client.inspect()


async def test_another_cluster_is_rejected_immediately() -> None:
    async with (
        served_cluster(1) as cluster,
        create_client(cluster.nodes[1].address, cluster_id="another", timeout=30) as client,
    ):
        with pytest.raises(PeerRejected, match=cluster.cluster_id):
            await client.propose(b"x")
        with pytest.raises(PeerRejected, match=cluster.cluster_id):
            await client.inspect()


async def test_the_outcome_is_unknown_if_the_leader_does_not_respond() -> None:
    async with served_cluster() as cluster, create_client(cluster.nodes[1].address) as client:
        await client.propose(b"finds the leader")
        cluster.nodes[1].silent = True
        with pytest.raises(DeadlineExceeded):
            await client.propose(b"x", timeout=0.3)
        cluster.nodes[1].silent = False
        assert await client.propose(b"y") == b"applied y"


async def test_errors_keep_their_type() -> None:
    async with served_cluster() as cluster, create_client(cluster.nodes[3].address) as client:
        cluster.nodes[1].script.append(ProposalTooLarge("the proposal has 17 MiB"))
        with pytest.raises(ProposalTooLarge, match="17 MiB"):
            await client.propose(b"x")
        cluster.nodes[1].script.append(ConfChangeRejected("no"))
        with pytest.raises(ConfChangeRejected, match="no"):
            await client.propose(b"x")


async def test_all_other_calls() -> None:
    async with served_cluster() as cluster, create_client(cluster.nodes[2].address) as client:
        leader = cluster.nodes[1]
        assert await client.propose(b"") == b"applied "
        assert await client.read_index() == 1
        assert await client.change_config(add={4: "127.0.0.1:4"}) == cluster.membership
        assert cluster.changes[0].changes == (ConfChangeSingle(ConfChangeType.ADD_NODE, 4),)
        assert decode_peers(cluster.changes[0].context) == (Peer(4, "127.0.0.1:4"),)
        assert await client.leave_joint() == cluster.membership
        ticket = await client.request_id("127.0.0.1:9")
        assert (ticket.reserved_id, ticket.cluster_id, ticket.leader_addr) == (
            9,
            cluster.cluster_id,
            leader.address,
        )
        assert set(ticket.peers) == {1, 2, 3}
        await client.set_peers({2: "127.0.0.1:2"})
        assert cluster.moved == [Peer(2, "127.0.0.1:2")]
        view = await client.get_cluster_view()
        assert await client.get_peers() == view.membership.peers != {}
        assert (view.node_id, view.leader_id, view.cluster_id) == (1, 1, cluster.cluster_id)
        assert (await client.inspect()).node_id == 2
        assert await client.make_snapshot() == 77
        assert cluster.calls("make_snapshot") == [0, 1, 0]
        cluster.nodes[2].applied.append(b"state of 2")
        assert await client.read_state() == b"state of 2"
        assert await client.initialize({2: "127.0.0.1:2"}) == cluster.membership_of([2], index=1)
        assert list(cluster.nodes[2].founded.values()) == [Peer(2, "127.0.0.1:2")]
        await client.send_message(
            Message(MessageType.HEARTBEAT, to=2, from_=1, term=1), store_id="one"
        )
        assert cluster.nodes[2].messages[0].msg_type is MessageType.HEARTBEAT
