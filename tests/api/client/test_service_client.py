"""The arguments, requests and results of the client's methods."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Self

import pytest

from raftify.api.client.client import RaftServiceClient, create_client
from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
)
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    NoLeader,
    PeerUnreachable,
    RaftifyError,
)
from raftify.settings.peers import Peer, Peers
from raftify.state_machine import AbstractLogEntry
from raftify.wire.records import decode_peers
from tests.support.fake_cluster import FakeCluster, address_of, now
from tests.support.simulation import virtual_time


class Greeting(AbstractLogEntry):
    def __init__(self, text: str) -> None:
        self.text = text

    def encode(self) -> bytes:
        return self.text.encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        return cls(data.decode())


@virtual_time
async def test_valid_types_of_proposals() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        for data in (b"plain", b"", bytearray(b"array"), memoryview(b"view"), Greeting("hello")):
            await client.propose(data)  # type: ignore[arg-type]  # buffers work, but are not documented
    assert cluster.nodes[1].applied == [b"plain", b"", b"array", b"view", b"hello"]
    assert {type(data) for data in cluster.nodes[1].applied} == {bytes}


@pytest.mark.parametrize("data", ["text", 5, None, ["x"]])
@virtual_time
async def test_invalid_types_of_proposals_are_rejected(data: object) -> None:
    async with FakeCluster().client() as client:
        with pytest.raises(TypeError, match=f"not {type(data).__name__}: encode it first"):
            await client.propose(data)  # type: ignore[call-overload]


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), True, "5"])
def test_invalid_timeouts_are_rejected(timeout: float) -> None:
    kind = TypeError if type(timeout) in (bool, str) else ConfigError
    with pytest.raises(kind, match="timeout"):
        create_client("10.0.0.1:1", timeout=timeout)

    @virtual_time
    async def scenario() -> None:
        async with FakeCluster().client() as client:
            with pytest.raises(kind, match="timeout"):
                await client.propose(b"x", timeout=timeout)
            with pytest.raises(kind, match="timeout"):
                await client.read_index(timeout=timeout)
            with pytest.raises(kind, match="timeout"):
                await client.admin.inspect(timeout=timeout)

    scenario()


@pytest.mark.parametrize("address", ["", "host", "host:0", "http://host:1", "a b:1", "::1:5"])
def test_invalid_addresses_are_rejected(address: str) -> None:
    with pytest.raises(ConfigError, match="address"):
        create_client(address)


def test_an_empty_list_of_addresses_is_rejected() -> None:
    with pytest.raises(ConfigError, match="is empty: give the"):
        create_client([])


def test_a_client_can_be_created_without_an_event_loop() -> None:
    cluster = FakeCluster()
    client = cluster.client()

    @virtual_time
    async def scenario() -> None:
        async with client as entered:
            assert entered is client
            assert await client.propose(b"x") == b"applied x"

    scenario()


@pytest.mark.slow
def test_a_client_works_after_an_event_loop_that_did_not_cancel_its_tasks() -> None:
    cluster = FakeCluster(1)
    client = cluster.client()

    def propose(timeout: float) -> bytes:
        loop = asyncio.new_event_loop()
        try:
            return loop.run_until_complete(client.propose(b"x", timeout=timeout))
        finally:
            loop.close()

    cluster.nodes[1].silent = True
    with pytest.raises(NoLeader):  # during the search for the leader
        propose(0.01)
    cluster.nodes[1].silent = False
    assert propose(5) == b"applied x"
    cluster.nodes[1].silent = True
    with pytest.raises(RaftifyError):
        propose(0.01)
    cluster.nodes[1].silent = False
    assert propose(5) == b"applied x"
    asyncio.run(client.close())
    # asyncio logs an error for each abandoned task. This must not happen during a later test.
    client = cluster = None  # they still refer to these tasks
    gc.collect()


def test_a_client_cannot_be_used_in_two_threads() -> None:
    cluster = FakeCluster()
    client = cluster.client()

    async def scenario() -> None:
        await client.propose(b"x")
        calls: list[Callable[[], Coroutine[object, object, object]]] = [
            lambda: client.propose(b"y", timeout=1),
            lambda: client.query(b"y", timeout=1),
            client.get_cluster_view,
            client.metrics,
            client.close,
        ]
        for call in calls:
            with pytest.raises(ConfigError, match="a client for each thread"):
                await asyncio.to_thread(asyncio.run, call())
        assert await client.propose(b"z") == b"applied z"
        await client.close()

    asyncio.run(scenario())
    assert cluster.nodes[1].applied == [b"x", b"z"]


@virtual_time
async def test_change_config_with_add_and_remove() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        membership = await client.change_config(
            add={4: "10.0.0.4:60061"},
            add_learners=[Peer(5, "10.0.0.5:60061", metadata=b"rack 2"), 3],
            remove=[2],
            transition=ConfChangeTransition.EXPLICIT,
        )
    assert membership == cluster.membership
    (change,) = cluster.changes
    assert change.transition is ConfChangeTransition.EXPLICIT
    assert change.changes == (
        ConfChangeSingle(ConfChangeType.ADD_NODE, 4),
        ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 5),
        ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 3),
        ConfChangeSingle(ConfChangeType.REMOVE_NODE, 2),
    )
    assert decode_peers(change.context) == (
        Peer(4, "10.0.0.4:60061"),
        Peer(5, "10.0.0.5:60061", metadata=b"rack 2"),
    )


@virtual_time
async def test_change_config_with_a_conf_change() -> None:
    cluster = FakeCluster()
    change = ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.REMOVE_NODE, 3),))
    async with cluster.client() as client:
        await client.change_config(change)
        await client.change_config(add=Peers({6: "10.0.0.6:1"}))
    assert cluster.changes[0] == change
    assert decode_peers(cluster.changes[1].context) == (Peer(6, "10.0.0.6:1"),)


@virtual_time
async def test_invalid_changes_are_rejected_without_a_request() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        with pytest.raises(ConfigError, match="the change is empty"):
            await client.change_config()
        with pytest.raises(ConfigError, match="node 2 occurs twice"):
            await client.change_config(add=[2], remove=[2])
        with pytest.raises(ConfigError, match="node id"):
            await client.change_config(remove=[0])
        with pytest.raises(ConfigError, match="address"):
            await client.change_config(add={4: "nowhere"})
        with pytest.raises(ConfigError, match="either"):
            await client.change_config(ConfChangeV2(), remove=[1])
        with pytest.raises(ConfigError, match="address"):
            await client.request_id("nowhere")
        with pytest.raises(ConfigError, match="address"):
            await client.set_peers({2: "nowhere"})
    assert cluster.connections == []


@virtual_time
async def test_get_cluster_view_prefers_the_leader() -> None:
    cluster = FakeCluster()
    async with cluster.client(2) as client:
        assert (await client.get_cluster_view()).node_id == 1
        cluster.nodes[1].up = False
        view = await client.get_cluster_view()
        assert view.node_id == 2
        assert view.cluster_id == "test"
        assert dict(view.membership.peers) == dict(cluster.membership.peers)


@virtual_time
async def test_get_cluster_view_needs_no_leader() -> None:
    cluster = FakeCluster()
    cluster.elect(0)
    async with cluster.client(3) as client:
        view = await client.get_cluster_view()
    assert (view.node_id, view.leader_id) == (3, 0)
    assert now() < 0.1


@virtual_time
async def test_get_cluster_view_reports_the_nodes_that_did_not_respond() -> None:
    cluster = FakeCluster(2)
    cluster.nodes[1].up = cluster.nodes[2].up = False
    async with cluster.client(1, 2, timeout=1.0) as client:
        once = rf"s: {address_of(1)}, {address_of(2)}[^(]* \([^;]* to the address refused\)$"
        with pytest.raises(PeerUnreachable, match=once):
            await client.get_cluster_view()
    assert now() == pytest.approx(1.0, abs=0.01)


@virtual_time
async def test_other_calls_to_the_leader() -> None:
    cluster = FakeCluster()
    async with cluster.client(2) as client:
        ticket = await client.request_id("10.0.0.9:60061", identity="machine-9")
        assert (ticket.reserved_id, ticket.raft_addr) == (9, "10.0.0.9:60061")
        assert (ticket.leader_addr, cluster.identities) == (address_of(1), ["machine-9"])
        assert await client.admin.leave_joint() == cluster.membership
        await client.set_peers({2: "10.0.1.2:60061"})
        await client.set_peers([Peer(3, "10.0.1.3:60061")])
        assert cluster.moved == [Peer(3, "10.0.1.3:60061")]
        await client.propose(b"x")
        assert await client.read_index() == 1


@virtual_time
async def test_the_next_call_after_a_transfer_uses_the_new_leader() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        assert await client.admin.transfer_leader(3) == 3
        await client.propose(b"x")
    assert cluster.calls("propose") == [0, 0, 1]


@virtual_time
async def test_the_same_after_a_transfer_without_a_target() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        assert await client.admin.transfer_leader() == 2
        await client.propose(b"x")
    assert cluster.calls("propose") == [0, 1, 0]


@virtual_time
async def test_calls_to_one_node_are_not_sent_to_the_leader() -> None:
    cluster = FakeCluster()
    cluster.membership = replace(cluster.membership, cluster_uid="one")
    async with cluster.client(2, 3) as client:
        assert (await client.admin.inspect()).node_id == 2
        assert await client.admin.make_snapshot() == 77
    assert cluster.nodes[2].calls == ["get_peers", "inspect", "make_snapshot"]
    assert cluster.nodes[1].calls == cluster.nodes[3].calls == []


@virtual_time
async def test_calls_to_one_node_are_not_retried() -> None:
    cluster = FakeCluster()
    cluster.nodes[2].up = False
    async with cluster.client(2) as client:
        with pytest.raises(PeerUnreachable):
            await client.admin.inspect()
        cluster.nodes[2].up, cluster.nodes[2].silent = True, True
        with pytest.raises(DeadlineExceeded):
            await client.admin.make_snapshot(timeout=0.5)
    assert cluster.nodes[2].calls == ["get_peers", "inspect", "get_peers", "make_snapshot"]


@virtual_time
async def test_a_proposal_can_be_cancelled() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        await client.propose(b"1")
        cluster.nodes[1].silent = True
        waiting = asyncio.create_task(client.propose(b"2"))
        await asyncio.sleep(0.1)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        cluster.nodes[1].silent = False
        assert await client.propose(b"3") == b"applied 3"


@virtual_time
async def test_an_exception_in_the_context_closes_the_client() -> None:
    cluster = FakeCluster()

    async def body() -> None:
        async with cluster.client() as client:
            await client.propose(b"x")
            raise RaftifyError("mine")

    with pytest.raises(RaftifyError, match="mine"):
        await body()
    assert all(remote.closed for remote in cluster.remotes)


async def test_the_class_takes_the_arguments_of_create_client() -> None:
    assert create_client is RaftServiceClient
    async with RaftServiceClient("10.0.0.1:7171,10.0.0.2:7171", timeout=3) as client:
        assert client.addresses() == ["10.0.0.1:7171", "10.0.0.2:7171"]
