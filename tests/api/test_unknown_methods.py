"""A running node answers a gRPC method that it lacks with UNIMPLEMENTED."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from benchmarks.node import Counter
from raftify import MemStorage, Raft
from tests.support.ports import free_address

pytestmark = pytest.mark.real


@pytest.mark.parametrize("port", ["address", "peer_address"])
async def test_an_unknown_method_is_unimplemented(port: str) -> None:
    """UNAVAILABLE would make the caller repeat the call forever."""
    ports = {"address": free_address(), "peer_address": free_address()}
    node = Raft.bootstrap(
        1, ports["address"], MemStorage(), Counter(), peer_address=ports["peer_address"]
    )
    async with node, grpc.aio.insecure_channel(ports[port]) as channel:
        await node.ready()
        for service in ("shop.Shop", "raftify.Other", "raftify.RaftService", "grpc.Other"):
            call: Any = channel.unary_unary(f"/{service}/Unknown")
            assert await call(b"").code() is grpc.StatusCode.UNIMPLEMENTED, service
