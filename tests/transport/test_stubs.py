"""The generated stub and servicer match the .proto files."""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor

from raftify.errors import MalformedMessage, OutcomeUnknown
from raftify.settings.config import Config
from raftify.transport import connect
from raftify.transport.connection.channel import RaftStub
from raftify.transport.handshake import ACCEPTED_KEY
from raftify.transport.incoming.server import RaftServicer
from raftify.transport.rpcs import RPCS
from raftify.wire import raft_service_pb2 as pb
from tests.support import runs

SERVICE = pb.DESCRIPTOR.services_by_name["RaftService"]


STREAMING = {method.name: method for method in SERVICE.methods if method.client_streaming}
UNARY = {method.name: method for method in SERVICE.methods if not method.client_streaming}


@pytest.mark.parametrize("method", STREAMING.values(), ids=STREAMING)
def test_types_of_streaming_rpcs(method: MethodDescriptor) -> None:
    annotation = RaftStub.__annotations__[method.name]
    types = re.findall(r"pb\.(\w+)|\[(bytes),", annotation)
    # `framing` packs a batch of messages and appends its checksum.
    request = "bytes" if method.name == "Messages" else method.input_type.name
    assert [name or packed for name, packed in types] == [request, method.output_type.name]
    assert ("StreamStream" in annotation) == method.server_streaming
    assert inspect.iscoroutinefunction(getattr(RaftServicer, method.name))


@pytest.mark.parametrize("method", UNARY.values(), ids=UNARY)
def test_the_table_of_unary_rpcs_matches_the_protos(method: MethodDescriptor) -> None:
    rpc = RPCS[method.name]
    assert rpc.request.DESCRIPTOR is method.input_type
    assert rpc.response.DESCRIPTOR is method.output_type
    assert isinstance(getattr(Config(), rpc.default_timeout), float)


def test_no_other_rpcs() -> None:
    assert set(RaftStub.__annotations__) == set(STREAMING)
    assert set(RPCS) == {*UNARY, "Backup"}


@asynccontextmanager
async def server_with_invalid_responses() -> AsyncIterator[str]:
    """Start a server with invalid responses. Return its address."""

    async def one_answer(request: bytes, context: object) -> bytes:
        return b"\xff\xff\xff"

    async def answers(
        requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext[bytes, bytes]
    ) -> None:
        await context.send_initial_metadata(((ACCEPTED_KEY, "1"),))
        async for _ in requests:
            await context.write(b"\xff\xff\xff")

    handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
        "ReadIndex": grpc.unary_unary_rpc_method_handler(one_answer),
        "LeaveJoint": grpc.unary_unary_rpc_method_handler(one_answer),
        "ProposeStream": grpc.stream_stream_rpc_method_handler(answers),
    }
    server = grpc.aio.server()
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("raftify.RaftService", handlers),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0.5)


@pytest.mark.real
async def test_an_invalid_response() -> None:
    async with server_with_invalid_responses() as address:
        remote = connect(address, Config())
        with pytest.raises(MalformedMessage, match=address):
            await remote.read_index(timeout=5)
        # The call may have taken effect, so the outcome is unknown.
        with pytest.raises(OutcomeUnknown, match=address):
            await remote.leave_joint(timeout=5)
        await remote.close()


@pytest.mark.real
async def test_invalid_results_of_proposals() -> None:
    async with server_with_invalid_responses() as address:
        remote = connect(address, Config())
        with pytest.raises(OutcomeUnknown, match="cannot be read"):
            await runs.propose(remote, b"x", timeout=60)
        await remote.close()
