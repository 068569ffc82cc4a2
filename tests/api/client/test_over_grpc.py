"""The client with real gRPC and nodes without Raft."""

from __future__ import annotations

import asyncio

import pytest

from raftify.api.client.client import create_client
from raftify.core.types import ConfChangeSingle, ConfChangeType
from raftify.settings.peers import Peer
from raftify.wire.records import decode_peers
from tests.support.fake_cluster import served_cluster
from tests.support.simulation import until

pytestmark = [pytest.mark.slow, pytest.mark.real]

#: In seconds. It is exceeded only in case of a bug.
PATIENCE = 30.0


async def test_the_failure_of_the_leader() -> None:
    async with served_cluster() as cluster, create_client(cluster.nodes[1].address) as client:
        await client.propose(b"before")
        leader = cluster.nodes[1]
        leader.silent = True
        under_way = [asyncio.create_task(client.propose(b"%d" % i)) for i in range(256)]
        await until(lambda: leader.calls.count("propose") > 1, PATIENCE)
        await cluster.transports[1].stop(grace=0.0)
        cluster.elect(2)
        assert await asyncio.gather(*under_way) == [b"applied %d" % i for i in range(256)]
        # The new leader has got each one once, also those that the old leader has received.
        assert sorted(map(int, cluster.nodes[2].applied)) == [*range(256)]
        assert await client.propose(b"after") == b"applied after"


async def test_all_other_calls() -> None:
    async with served_cluster() as cluster, create_client(cluster.nodes[2].address) as client:
        leader = cluster.nodes[1]
        assert await client.propose(b"") == b"applied "
        assert await client.read_index() == 1
        assert await client.change_config(add={4: "127.0.0.1:4"}) == cluster.membership
        assert cluster.changes[0].changes == (ConfChangeSingle(ConfChangeType.ADD_NODE, 4),)
        assert decode_peers(cluster.changes[0].context) == (Peer(4, "127.0.0.1:4"),)
        assert await client.admin.leave_joint() == cluster.membership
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
        assert (await client.admin.inspect()).node_id == 2
        assert await client.admin.make_snapshot() == 77
        assert cluster.calls("make_snapshot") == [0, 1, 0]
        cluster.nodes[2].applied.append(b"state of 2")
        assert await client.read_state() == b"state of 2"
        assert await client.initialize({2: "127.0.0.1:2"}) == cluster.membership_of([2], index=1)
        assert list(cluster.nodes[2].founded.values()) == [Peer(2, "127.0.0.1:2")]
