"""Clients and real nodes: any member is sufficient, and a frozen leader is replaced."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from random import Random

import grpc
import pytest

from raftify import Config, RaftServiceClient, TlsConfig, create_client
from raftify.api.client.client import InternalClient
from raftify.errors import NoLeader, PeerUnreachable, PermissionDenied
from raftify.transport import connect
from raftify.transport.connection import channel as channels
from raftify.transport.interface import RemoteNode
from raftify.wire import eraftpb_pb2 as epb
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.raft_service_pb2_grpc import RaftServiceStub
from tests.support.certificates import Authority
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.ports import free_address
from tests.support.processes import ProcessCluster
from tests.support.simulation import until
from tests.support.tls_cluster import TlsCluster

pytestmark = [pytest.mark.slow, pytest.mark.real]


def client_of(address: str, config: Config | None = None) -> RaftServiceClient:
    """Return a client that reaches only the node at `address`, as through a forwarded port."""
    reachable, closed = address, free_address()

    def through_firewall(
        address: str, config: Config, *, cluster_id: str = "", to_id: int = 0
    ) -> RemoteNode:
        target = address if address == reachable else closed
        return connect(target, config, cluster_id=cluster_id, to_id=to_id)

    return InternalClient(through_firewall, Random(), address, config=config, timeout=20)


async def batches(*entries: bytes) -> AsyncIterator[pb.ProposeBatch]:
    yield pb.ProposeBatch(
        items=[pb.ProposeItem(request_id=i, data=data) for i, data in enumerate(entries)]
    )


async def test_a_client_reaches_only_one_member(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        await cluster.static(3)
        for node in cluster.nodes.values():
            async with client_of(node.address) as client:
                entries = [b"%d-%d" % (node.id, i) for i in range(1000)]
                results = await client.propose_many(entries)
                assert results == [entry + b":1" for entry in entries]
                assert await client.read_index() >= 1000
                changed = await client.add_learner(10 + node.id, free_address(), blocking=False)
                assert 10 + node.id in changed.peers
        await cluster.wait_until_applied()
        assert {len(node.machine.order) for node in cluster.nodes.values()} == {3000}


async def test_generated_stubs_work_with_every_member(tmp_path: Path) -> None:
    """Programs in other languages have no client of raftify."""
    async with LocalCluster(tmp_path) as cluster:
        await cluster.static(3)
        leader = await cluster.leader()
        for node in cluster.nodes.values():
            async with grpc.aio.insecure_channel(node.address) as channel:
                stub = RaftServiceStub(channel)  # type: ignore[no-untyped-call]  # generated
                name = b"unary-%d" % node.id
                answer = await stub.Propose(pb.ProposeArgs(msg=name), timeout=20)
                assert answer.result == name + b":1"
                entries = [b"%d-%d" % (node.id, i) for i in range(500)]
                results = {
                    result.request_id: result.result
                    async for message in stub.ProposeStream(batches(*entries), timeout=20)
                    for result in message.results
                }
                assert results == {i: entry + b":1" for i, entry in enumerate(entries)}
                read = await stub.ReadIndex(pb.ReadIndexRequest(), timeout=20)
                assert read.index >= leader.raft.metrics().applied - 1
                single = epb.ConfChangeSingle(change_type=epb.AddLearnerNode, node_id=node.id)
                change = epb.ConfChangeV2(changes=[single])
                if node is not leader:
                    answer = await stub.ChangeConfig(pb.ChangeConfigRequest(change=change))
                    assert list(answer.membership.conf_state.learners) == [node.id]
                    single.change_type = epb.AddNode
                    change = epb.ConfChangeV2(changes=[single])
                    await stub.ChangeConfig(pb.ChangeConfigRequest(change=change))


async def test_members_check_the_certificate_before_they_forward(tmp_path: Path) -> None:
    """The leader accepts the administrative calls of members, so they must check their clients."""
    authority = Authority(tmp_path / "certificates")

    class ClusterWithAdmin(TlsCluster):
        def tls(self, node_id: int) -> TlsConfig:
            return replace(super().tls(node_id), admin_names=("operator",))

    async with ClusterWithAdmin(tmp_path, authority) as cluster:
        leader = await cluster.grow_to(3)
        node = next(node for node in cluster.nodes.values() if node is not leader)
        async with client_of(node.address, Config(tls=authority.tls("client", "client"))) as client:
            assert await client.propose(b"one") == b"one:1"
            with pytest.raises(PermissionDenied, match=r"role client, but .* with `--role admin`"):
                await client.change_config(add_learners=[leader.id])
            with pytest.raises(PermissionDenied, match=r"role client, but .* with `--role admin`"):
                await client.admin.transfer_leader(node.id)
        assert len((await cluster.leader()).raft.metrics().membership.conf_state.voters) == 3
        operator = Config(tls=authority.tls("operator", "operator"))
        async with client_of(node.address, operator) as admin:
            changed = await admin.add_learner(9, free_address(), blocking=False)
            assert changed.conf_state.learners == (9,)
            assert await admin.admin.transfer_leader(node.id) == node.id


async def test_an_existing_client_replaces_a_frozen_leader(tmp_path: Path) -> None:
    """gRPC notices a stopped process after 3 s, or 5 s if the connection was idle."""
    async with ProcessCluster(tmp_path) as cluster:
        await cluster.grow_to(3)
        leader = await cluster.leader()
        others = [node.address for node in cluster.nodes if node is not leader]
        async with create_client([leader.address, *others], timeout=60) as client:
            await client.propose(b"before")
            os.kill(leader.process.pid, signal.SIGSTOP)
            try:
                write = asyncio.create_task(client.propose(b"write"))
                read = asyncio.create_task(client.read_index())
                async with create_client(others, timeout=60) as new_client:
                    await new_client.propose(b"new client")
                # The existing client is as fast. Both wait for the same election.
                async with asyncio.timeout(1.5):
                    assert await read > 0
                    assert await write == b"write:1"
                    assert await client.propose(b"after") == b"after:1"
            finally:
                os.kill(leader.process.pid, signal.SIGCONT)


async def test_forwarded_calls_do_not_block_the_calls_of_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "calls_per_connection", lambda _: 4)
    async with LocalCluster(tmp_path) as cluster:
        leader = await cluster.grow_to(2)
        follower = cluster.nodes[2]
        await leader.raft.add_learner(3, free_address(), blocking=False)
        remote = connect(follower.address, Config())
        calls = [asyncio.create_task(remote.wait_for_member(3, timeout=50)) for _ in range(4)]
        await until(lambda: len(inside(leader.raft).state._waiters) >= 4, 20)
        await follower.raft.read_index(timeout=10)
        await remote.close()
        await asyncio.gather(*calls, return_exceptions=True)


async def test_a_short_last_attempt_keeps_the_cause_of_an_outage() -> None:
    async with create_client(free_address()) as client:
        for timeout in (0.1, 0.000_001):
            with pytest.raises(PeerUnreachable, match="no program listens"):
                await client.get_cluster_view(timeout=timeout)
            with pytest.raises(NoLeader, match="no program listens"):
                await client.read_index(timeout=timeout)
