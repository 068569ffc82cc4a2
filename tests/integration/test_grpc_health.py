"""The gRPC health service, with the client of grpcio-health-checking."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest as Request
from grpc_health.v1.health_pb2 import HealthCheckResponse as Response
from grpc_health.v1.health_pb2_grpc import HealthStub

from benchmarks.node import Counter
from raftify import (
    Config,
    MemStorage,
    Raft,
    TlsConfig,
)
from raftify.transport.connection.authority import Authority
from raftify.transport.connection.tls import channel_credentials
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]


async def test_the_official_client_checks_and_watches() -> None:
    address = free_address()
    node = Raft.bootstrap(1, address, MemStorage(), Counter(), Config())
    async with node as raft, grpc.aio.insecure_channel(address) as channel:
        stub = HealthStub(channel)

        async def serving() -> list[bool]:
            checks = [stub.Check(Request(service=s)) for s in ("", "alive", "leader", "caught_up")]
            return [(await check).status == Response.SERVING for check in checks]

        await raft.ready()
        assert await serving() == [True] * 4
        watch, unknown = stub.Watch(Request(service="caught_up")), stub.Watch(Request(service="x"))
        assert (await watch.read()).status == Response.SERVING
        assert (await unknown.read()).status == Response.SERVICE_UNKNOWN
        assert await stub.Check(Request(service="x")).code() == grpc.StatusCode.NOT_FOUND
        for garbage in (b"\xff", b"\x0a\x01\xff", b"\x0a\x00" * 1000):
            call: Any = channel.unary_unary("/grpc.health.v1.Health/Check")
            assert await call(garbage).code() == grpc.StatusCode.INVALID_ARGUMENT
        raft.admin.runtime_config.elect = False
        await raft.admin.step_down()
        assert (await watch.read()).status == Response.NOT_SERVING
        assert await serving() == [True, True, False, False]
        await raft.quit()
        assert await watch.code() == await unknown.code() == grpc.StatusCode.UNAVAILABLE


async def test_health_checks_need_a_certificate_and_have_their_own_limit(tmp_path: Path) -> None:
    authority, address = Authority.create(tmp_path / "certs"), free_address()
    own = TlsConfig(directory=authority.issue("a", "member", hosts=["127.0.0.1"]))
    reader = TlsConfig(directory=authority.issue("reader", "read-only"))
    async with Raft.bootstrap(
        1, address, MemStorage(), Counter(), Config(tls=own, max_client_calls=1)
    ):
        anonymous = channel_credentials(TlsConfig(ca_cert=own.ca_cert))
        async with grpc.aio.secure_channel(address, anonymous) as channel:
            assert await HealthStub(channel).Check(Request()).code() == grpc.StatusCode.UNAVAILABLE
        async with grpc.aio.secure_channel(address, channel_credentials(reader)) as channel:
            stub = HealthStub(channel)
            watch = stub.Watch(Request())
            assert (await watch.read()).status == Response.SERVING
            assert await stub.Check(Request()).code() == grpc.StatusCode.RESOURCE_EXHAUSTED
            other: Any = channel.unary_unary("/raftify.RaftService/DebugNode")
            await other(b"")


async def test_a_watch_ends_when_its_certificate_is_revoked(tmp_path: Path) -> None:
    authority, address = Authority.create(tmp_path / "certs"), free_address()
    own = TlsConfig(directory=authority.issue("a", "member", hosts=["127.0.0.1"]))
    reader = TlsConfig(directory=authority.issue("reader", "read-only"))
    async with (
        Raft.bootstrap(1, address, MemStorage(), Counter(), Config(tls=own)) as raft,
        grpc.aio.secure_channel(address, channel_credentials(reader)) as channel,
    ):
        await raft.ready()
        watch = HealthStub(channel).Watch(Request())
        assert (await watch.read()).status == Response.SERVING
        authority.revoke("reader")
        await watch.code()
        assert "revoked" in await watch.details()
