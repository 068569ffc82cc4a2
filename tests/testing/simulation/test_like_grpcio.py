"""The simulated channel and server behave like those of grpcio, in the same short calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
import pytest
from grpc import ChannelConnectivity, StatusCode

from raftify.settings.config import Config
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify.testing.simulation.grpc import SimulatedChannel, SimulatedServer
from raftify.testing.simulation.network import Host
from raftify.transport.connection.channel import _try_to_connect, create_server, open_channel
from tests.support.machines import Tally

pytestmark = pytest.mark.slow


class Service:
    """Handlers that read from their context, as those of a node do."""

    def __init__(self) -> None:
        self.is_waiting, self.was_cancelled = asyncio.Event(), asyncio.Event()
        methods: dict[str, Any] = {
            "Echo": grpc.stream_unary_rpc_method_handler(self.echo),
            "Abort": grpc.stream_unary_rpc_method_handler(self.abort),
            "Wait": grpc.stream_unary_rpc_method_handler(self.wait),
            "Repeat": grpc.stream_stream_rpc_method_handler(self.repeat),
        }
        self.handler = grpc.method_handlers_generic_handler("test", methods)

    async def echo(self, _requests: object, context: Any) -> bytes:
        name = dict(context.invocation_metadata())["name"]
        has_deadline = 0 < context.time_remaining() < 31
        return f"{await context.read()} {name} {has_deadline}".encode()

    async def abort(self, _requests: object, context: Any) -> None:
        await context.read()
        await context.abort(StatusCode.FAILED_PRECONDITION, "refused", (("why-bin", b"\xff"),))

    async def wait(self, _requests: object, _context: object) -> None:
        self.is_waiting.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.was_cancelled.set()
            raise

    async def repeat(self, _requests: object, context: Any) -> None:
        await context.send_initial_metadata((("accepted", "yes"),))
        while (request := await context.read()) is not grpc.aio.EOF:
            await context.write(request)
        context.set_trailing_metadata((("last", "7"),))


class PassingOn(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        return await continuation(handler_call_details)


@dataclass
class Ends:
    """A connected channel, and its server. `observed` collects what a case sees."""

    channel: Any
    service: Service
    stop_server: Callable[[], Awaitable[None]]
    observed: list[object] = field(default_factory=list)

    def call(self, name: str, **options: object) -> Any:
        return self.channel.unary_unary(f"/test/{name}")(b"request", **options)

    async def observe(self, call: Any) -> None:
        """Record the result or the error of `call`, and its code."""
        try:
            self.observed.append(await call)
        except grpc.aio.AioRpcError as error:
            self.observed += [error.code(), [*(error.trailing_metadata() or ())]]
        except asyncio.CancelledError:
            self.observed.append("CancelledError")
        self.observed += [await call.code(), call.done()]


async def result(ends: Ends) -> None:
    await ends.observe(ends.call("Echo", metadata=(("name", "ann"),), timeout=30))


async def abort_with_metadata(ends: Ends) -> None:
    await ends.observe(call := ends.call("Abort"))
    ends.observed += [await call.details(), [*await call.initial_metadata()]]


async def deadline(ends: Ends) -> None:
    await ends.observe(ends.call("Wait", timeout=1))
    await ends.service.was_cancelled.wait()


async def cancellation(ends: Ends) -> None:
    call = ends.call("Wait")
    await ends.service.is_waiting.wait()
    call.cancel()
    await ends.observe(call)
    await ends.service.was_cancelled.wait()


async def closed_channel(ends: Ends) -> None:
    call = ends.channel.stream_unary("/test/Wait")()
    await ends.service.is_waiting.wait()
    await ends.channel.close()
    await ends.observe(call)
    await ends.service.was_cancelled.wait()
    ends.observed.append(ends.channel.get_state())
    with pytest.raises(grpc.aio.UsageError):
        await ends.call("Echo")


async def stream(ends: Ends) -> None:
    call = ends.channel.stream_stream("/test/Repeat")()
    ends.observed.append([*await call.initial_metadata()])
    for request in (b"a", b"b"):
        await call.write(request)
    await call.done_writing()
    ends.observed.append([response async for response in call])
    ends.observed += [await call.code(), [*await call.trailing_metadata()]]
    with pytest.raises(asyncio.InvalidStateError):
        await call.write(b"late")


async def closed_port(ends: Ends) -> None:
    call = ends.call("Wait")
    await ends.service.is_waiting.wait()
    await ends.stop_server()
    await ends.observe(call)
    if ends.channel.get_state() is ChannelConnectivity.READY:
        await ends.channel.wait_for_state_change(ChannelConnectivity.READY)
    ends.observed += [await _try_to_connect(ends.channel), ends.channel.get_state()]
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await ends.call("Echo")
    details = refused.value.details() or ""
    ends.observed += [refused.value.code(), "connection refused" in details.lower()]


Case = Callable[[Ends], Awaitable[None]]
CANCELLED = ["CancelledError", StatusCode.CANCELLED, True]
EXPECTED: dict[Case, list[object]] = {
    result: [b"b'request' ann True", StatusCode.OK, True],
    abort_with_metadata: [
        StatusCode.FAILED_PRECONDITION, [("why-bin", b"\xff")],
        StatusCode.FAILED_PRECONDITION, True, "refused", [],
    ],
    deadline: [StatusCode.DEADLINE_EXCEEDED, [], StatusCode.DEADLINE_EXCEEDED, True],
    cancellation: CANCELLED,
    closed_channel: [*CANCELLED, ChannelConnectivity.SHUTDOWN],
    stream: [[("accepted", "yes")], [b"a", b"b"], StatusCode.OK, [("last", "7")]],
    closed_port: [
        StatusCode.UNAVAILABLE, [], StatusCode.UNAVAILABLE, True,
        False, ChannelConnectivity.TRANSIENT_FAILURE, StatusCode.UNAVAILABLE, True,
    ],
}  # fmt: skip


async def run_case(case: Case, ends: Ends) -> list[object]:
    try:
        assert await _try_to_connect(ends.channel)
        await case(ends)
        return ends.observed
    finally:
        await ends.channel.close()
        await ends.stop_server()


async def with_grpcio(case: Case) -> list[object]:
    service, server = Service(), create_server(Config(), [PassingOn()], is_peer_port=False)
    server.add_generic_rpc_handlers([service.handler])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    channel = open_channel(f"127.0.0.1:{port}", Config())
    return await run_case(case, Ends(channel, service, lambda: server.stop(None)))


def simulated(case: Case) -> list[object]:
    observed: list[object] = []

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        network, service = cluster.network, Service()
        server = SimulatedServer(network, Host("server", None), "server:1", PassingOn())
        server.add_generic_rpc_handlers([service.handler])
        channel = SimulatedChannel(network, Host("caller", None), "server:1")
        observed.extend(await run_case(case, Ends(channel, service, server.stop)))

    simulate(scenario, machine=Tally)
    return observed


@pytest.mark.real
@pytest.mark.parametrize("case", EXPECTED, ids=lambda case: case.__name__)
async def test_a_call_behaves_as_with_grpcio(case: Case) -> None:
    assert simulated(case) == await with_grpcio(case) == EXPECTED[case]
