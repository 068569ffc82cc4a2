"""Callers without the secret, at the public route of `Raft.handle` and on the network."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from raftify import Config, MemStorage, Raft
from raftify.concurrency.tasks import settle
from raftify.core.types import Message, MessageType
from raftify.errors import (
    CertificateRejected,
    MalformedMessage,
    OutcomeUnknown,
    PeerRejected,
    PeerUnreachable,
    PermissionDenied,
)
from raftify.settings.tls import generate_secret
from raftify.testing import MemoryNetwork
from raftify.testing.simulation.network import flip_bit
from raftify.transport.custom import transport
from raftify.transport.custom.remote import (
    SIGNATURE_BYTES,
    WRONG_SECRET,
    Network,
    NetworkCall,
    SignedNetwork,
    Signer,
)
from raftify.transport.handshake import peer_metadata
from raftify.transport.interface import Handshake
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.framing import pack_batch
from tests.support.inspection import inside
from tests.support.simulation import virtual_time
from tests.transport.custom.cluster import SECRET, Cluster, Echo, cluster_of, step_of

pytestmark = pytest.mark.real


class Eavesdropper:
    """Records each request of a client's write or read, with its response."""

    def __init__(self, cluster: Cluster) -> None:
        self.seen: list[tuple[bytes, bytes]] = []
        cluster.proxy = self._record

    async def _record(self, address: str, request: bytes, send: Network) -> bytes:
        response = await send(address, request)
        if step_of(request).method in ("ProposeStream", "Query"):
            self.seen.append((request, response))
        return response


@pytest.mark.slow
async def test_a_request_without_a_valid_signature_is_not_decoded_and_changes_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with cluster_of(1) as cluster, cluster.client() as client:
        eavesdropper = Eavesdropper(cluster)
        await client.propose(b"entry")
        [(request, response)] = eavesdropper.seen
        content, random = request[SIGNATURE_BYTES:], Random(1)
        others = (Config(insecure=True), Config(secret=generate_secret()))
        forgeries = [
            b"",
            content,
            response,
            request + b"\0",
            bytes(SIGNATURE_BYTES) + content,
            random.randbytes(8 << 20),
            *(Signer(config).sign_request(content).encode() for config in others),
            *(request[:size] for size in range(len(request))),
            *(flip_bit(request, random) for _ in range(500)),
        ]
        tasks = asyncio.all_tasks()
        caplog.clear()
        with caplog.at_level(logging.DEBUG), patch.object(transport, "decode_request") as decode:
            for forgery in forgeries:
                assert await cluster.nodes[1].handle(forgery) == WRONG_SECRET
        assert (decode.called, caplog.records, asyncio.all_tasks()) == (False, [], tasks)
        assert await cluster.counts() == {"entry": 1}


async def test_no_request_makes_a_node_open_its_directory(tmp_path: Path) -> None:
    network = MemoryNetwork().network("a:1")
    raft = Raft.open(
        Echo(), address="a:1", cluster="a:1", data_dir=tmp_path, network=network, secret=SECRET
    )
    signed = Signer(Config(secret=SECRET)).sign_request(b"")
    assert await raft.handle(b"x" * 100) == WRONG_SECRET
    response = pb.NetworkResponse.FromString(
        signed.verify_response(await raft.handle(signed.encode())) or b""
    )
    assert response.error.kind == PeerUnreachable.__name__
    assert [*tmp_path.iterdir()] == []  # noqa: ASYNC240


@pytest.mark.slow
@virtual_time
async def test_a_stream_is_read_only_up_to_a_size_and_a_time() -> None:
    async def stream(part: bytes, *, count: int, pause: float = 0) -> AsyncIterator[bytes]:
        for _ in range(count):
            await asyncio.sleep(pause)
            yield part

    network = MemoryNetwork().network("a:1")
    raft = Raft.bootstrap(1, "a:1", MemStorage(), Echo(), network=network, secret=SECRET)
    async with raft:
        assert await raft.handle(stream(bytes(1024), count=1024)) == WRONG_SECRET
        assert await raft.handle(stream(bytes(1024), count=1025)) == transport.TOO_LARGE
        assert await raft.handle(stream(b"x", count=59, pause=1)) == WRONG_SECRET
        assert await raft.handle(stream(b"x", count=61, pause=1)) == transport.TOO_SLOW


async def test_a_client_with_another_secret_is_told_so() -> None:
    async with cluster_of(1) as cluster, cluster.client(secret=generate_secret()) as client:
        with pytest.raises(CertificateRejected):
            await client.propose(b"entry")
        assert await cluster.counts() == {}


@pytest.mark.slow
async def test_a_cluster_can_change_its_secret() -> None:
    new = generate_secret()
    async with cluster_of(0) as cluster:
        await cluster.add(f"{SECRET},{new}")
        second = await cluster.add(f"{new},{SECRET}")
        await second.propose(b"entry")
        for secret in (SECRET, new):
            async with cluster.client(secret=secret) as client:
                assert await client.query(b"entry") == b"1"


async def test_an_old_response_fits_no_other_request() -> None:
    async def replay(address: str, request: bytes, send: Network) -> bytes:
        if step_of(request).method == "Query" and old:
            return old.pop()
        return await send(address, request)

    async with cluster_of(1) as cluster, cluster.client() as client:
        eavesdropper = Eavesdropper(cluster)
        assert await client.query(b"entry") == b"0"
        old = [response for _, response in eavesdropper.seen]
        await client.propose(b"entry")
        cluster.proxy = replay
        assert await client.query(b"entry") == b"1"
        assert not old


@pytest.mark.slow
async def test_a_forged_refusal_does_not_cause_a_second_write() -> None:
    async def refuse(address: str, request: bytes, send: Network) -> bytes:
        response = await send(address, request)
        return WRONG_SECRET if step_of(request).method == "ProposeStream" else response

    async with cluster_of(1) as cluster, cluster.client() as client:
        cluster.proxy = refuse
        with pytest.raises(OutcomeUnknown):
            await client.propose(b"entry")
        assert await cluster.counts() == {"entry": 1}


async def test_a_replay_repeats_no_write() -> None:
    async with cluster_of(1) as cluster, cluster.client() as client:
        eavesdropper = Eavesdropper(cluster)
        await client.propose(b"plain")
        await client.propose(b"second")
        for request, _ in eavesdropper.seen:
            await cluster.nodes[1].handle(request)
        assert await cluster.counts() == {"plain": 1, "second": 1}


@pytest.mark.parametrize("is_eager", [False, True] if sys.version_info >= (3, 12) else [False])
async def test_the_secret_alone_does_not_make_a_member(is_eager: bool) -> None:
    if is_eager:  # the node then refuses the call inside `create_task`
        asyncio.get_running_loop().set_task_factory(vars(asyncio)["eager_task_factory"])
    async with cluster_of(2) as cluster:
        state = inside(cluster.nodes[1]).state
        term = state.term
        claim = Handshake(state.identity.cluster_id, 2, 1, cluster_uid=state.cluster_uid)
        network = SignedNetwork(cluster.network("outsider"), Config(secret=SECRET), Random())
        heartbeat = Message(MessageType.HEARTBEAT, 1, 2, term + 9)
        for method in ("Messages", "InstallSnapshot"):
            call = NetworkCall(network, "n1:1", method, peer_metadata(claim))
            with pytest.raises((PeerRejected, PermissionDenied)):
                await call.send(pack_batch([heartbeat]), 20)
        await cluster.nodes[1].propose(b"entry")
        assert state.term == term


@pytest.mark.slow
async def test_a_request_in_many_steps_has_a_limit() -> None:
    async with cluster_of(1, max_send_queue_bytes=1 << 20) as cluster:
        network = SignedNetwork(cluster.network("client"), Config(secret=SECRET), Random())
        with pytest.raises(MalformedMessage):
            await NetworkCall(network, "n1:1", "Query", ()).send(bytes(10 << 20), 20)


@pytest.mark.slow
async def test_a_node_refuses_the_recorded_raft_messages_of_an_earlier_call() -> None:
    """They could be from an earlier cluster with the same UID, and would then fake a quorum."""
    recorded: list[bytes] = []

    async def record(address: str, request: bytes, send: Network) -> bytes:
        if address == "n2:1":
            recorded.append(request)
        return await send(address, request)

    async with cluster_of(1) as cluster:
        cluster.proxy = record
        follower = await cluster.add()
        await follower.propose(b"entry")
        await cluster.nodes[1].quit(handover=False)
        receiver: Any = inside(follower).transport
        await settle(*(task for _, task in receiver._server._calls.values()))
        call_id = [s.call_id for s in map(step_of, recorded) if s.method == "Messages"][-1]
        first, second, *_ = (each for each in recorded if step_of(each).call_id == call_id)
        responses = [await follower.handle(first), await follower.handle(second)]
    results = [pb.NetworkResponse.FromString(each[SIGNATURE_BYTES:]) for each in responses]
    assert [result.HasField("error") for result in results] == [False, True]


async def test_a_node_without_a_secret_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    network = MemoryNetwork().network("n1:1")
    options: dict[str, Any] = {"address": "n1:1", "cluster": "n1:1", "data_dir": tmp_path}
    async with Raft.open(Echo(), network=network, insecure=True, **options):
        assert "insecure: without a secret" in caplog.text
