"""Programs in other languages send their tags with a generated stub, to any member."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftify.wire import raft_service_pb2 as pb
from raftify.wire.raft_service_pb2_grpc import RaftServiceStub
from tests.support.certificates import Authority
from tests.support.local_cluster import LocalCluster
from tests.support.tls_cluster import TlsCluster

pytestmark = [pytest.mark.slow, pytest.mark.real]

CALLER = b"a random value of a caller"
#: Takes a stub, the data and the fields of the tag. Returns the result, or the kind of the error.
Send = Callable[..., Awaitable[bytes | str]]


async def send_alone(stub: Any, data: bytes, **tag: Any) -> bytes | str:
    try:
        response = await stub.Propose(pb.ProposeArgs(msg=data, **tag), timeout=20)
    except grpc.aio.AioRpcError as failure:
        metadata: Any = failure.trailing_metadata()
        return pb.Error.FromString(metadata["raftify-error-bin"]).kind
    return bytes(response.result)


async def send_in_stream(stub: Any, data: bytes, **tag: Any) -> bytes | str:
    batch = pb.ProposeBatch(items=[pb.ProposeItem(request_id=1, data=data, **tag)])
    messages = stub.ProposeStream(iter([batch]), timeout=20)
    (answer,) = [result async for message in messages for result in message.results]
    return str(answer.error.kind) or bytes(answer.result)


def stub_of(channel: grpc.aio.Channel) -> Any:
    return RaftServiceStub(channel)  # type: ignore[no-untyped-call]  # generated


def channel_of(name: str, authority: Authority, address: str) -> grpc.aio.Channel:
    """Connect with a client certificate for `name`."""
    authority.issue(name, name)
    credentials = grpc.ssl_channel_credentials(
        authority.ca_cert.read_bytes(),
        authority.key(name).read_bytes(),
        authority.cert(name).read_bytes(),
    )
    return grpc.aio.secure_channel(address, credentials)


#: The fields of a tag, and the kind of the error.
INVALID_TAGS: list[tuple[dict[str, Any], str]] = [
    ({"caller": CALLER}, "ConfigError"),
    ({"number": 1}, "ConfigError"),
    ({"caller": bytes(11), "number": 1}, "ConfigError"),
    ({"caller": bytes(65), "number": 1}, "ConfigError"),
    ({"caller": CALLER, "number": 1, "since": 2**64 - 1}, "Rejected"),
    ({"caller": CALLER, "number": 1, "since": 0}, "Rejected"),
    ({"caller": CALLER, "number": 2, "after": 1}, "Rejected"),
    ({"caller": CALLER, "number": 1, "after": 1}, "Rejected"),
    ({"caller": CALLER, "number": 1, "term": 2**64 - 1}, "NotLeader"),
]
SENDS: list[Send] = [send_alone, send_in_stream]


async def test_an_invalid_tag_gets_a_typed_error_and_has_no_effect(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader = await cluster.grow_to(2)
        recent = {"since": leader.raft.metrics().applied}
        for node in cluster.nodes.values():
            async with grpc.aio.insecure_channel(node.address) as channel:
                for send in SENDS:
                    for tag, kind in INVALID_TAGS:
                        answer = await send(stub_of(channel), b"invalid", **recent | tag)
                        assert answer == kind, (node.id, send.__name__, tag)
        async with grpc.aio.insecure_channel(leader.address) as channel:
            highest = {"caller": CALLER, "number": 2**64 - 1, **recent}
            for send in SENDS:
                assert await send(stub_of(channel), b"valid", **highest) == b"valid:1"
        assert leader.machine.counts == {"valid": 1}


async def test_a_client_cannot_read_or_suppress_the_call_of_another_name(tmp_path: Path) -> None:
    """Each member, and each of the two RPCs, gets the first attempt of a call once."""
    authority = Authority(tmp_path / "certificates")
    async with TlsCluster(tmp_path, authority) as cluster:
        leader = await cluster.grow_to(2)
        since = leader.raft.metrics().applied
        addresses = [node.address for node in cluster.nodes.values()]
        async with AsyncExitStack() as stack:
            routes: dict[str, list[Send]] = {"ann": [], "eve": []}
            for name, address in product(routes, addresses):
                channel = await stack.enter_async_context(channel_of(name, authority, address))
                routes[name] += [partial(send, stub_of(channel)) for send in SENDS]
            for number in range(1, 5):
                for name, sends in routes.items():
                    entry = name.encode()
                    for send in [sends[number - 1], *sends]:
                        result = await send(entry, caller=CALLER, number=number, since=since)
                        assert result == b"%s:%d" % (entry, number)
        assert leader.machine.counts == {"ann": 4, "eve": 4}
