"""The channel and the server of gRPC on the simulated network.

Both classes have only the methods of `grpc.aio` that raftify uses. The generated stub calls the
channel, and the server runs the generated handlers behind an interceptor. There is no TLS.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import grpc
from grpc import ChannelConnectivity, StatusCode

from raftify.concurrency.tasks import settle
from raftify.testing.simulation.grpc_calls import Call, Context, Method, Status
from raftify.testing.simulation.grpc_connection import Connection
from raftify.testing.simulation.network import ConnectionBroken, Host, Port, SimulatedNetwork


class SimulatedChannel:
    """A channel from the process or the client `source` to `address`.

    It is READY until it learns that its connection has ended. So a call directly after the crash of
    the server is still sent, and its outcome is unknown.
    """

    def __init__(self, network: SimulatedNetwork, source: Host, address: str) -> None:
        self._network = network
        self._source = source
        self._address = address
        self._state = ChannelConnectivity.IDLE
        self._state_change: asyncio.Future[None] = network.loop.create_future()
        #: Exists while the channel is READY.
        self._connection: Connection | None = None
        self._calls: list[Call] = []
        #: The reason why the last attempt to connect has failed.
        self._failure = ""

    def get_state(self, *, try_to_connect: bool = False) -> ChannelConnectivity:
        if try_to_connect and self._state is ChannelConnectivity.IDLE:
            self._connect()
        return self._state

    def wait_for_state_change(self, _state: ChannelConnectivity) -> asyncio.Future[None]:
        return self._state_change

    async def close(self) -> None:
        if self._connection is not None:
            for call in self._calls:
                call.cancel()
            self._connection.caller.close()
        self._set_state(ChannelConnectivity.SHUTDOWN)

    def _set_state(self, state: ChannelConnectivity) -> None:
        self._state = state
        self._state_change.set_result(None)
        self._state_change = self._network.loop.create_future()

    def _connect(self) -> None:
        """Start an attempt to connect. It needs one round trip."""
        ports: list[Port] = []

        def accept(port: Port, _data: bytes, reply: Callable[[bytes], None]) -> None:
            ports.append(port)
            reply(b"")

        def on_done(attempt: asyncio.Future[Any]) -> None:
            if self._state is ChannelConnectivity.SHUTDOWN:
                return
            if isinstance(error := attempt.exception(), ConnectionBroken):
                self._failure = str(error)
                self._set_state(ChannelConnectivity.TRANSIENT_FAILURE)
                return
            self._connection = Connection(self._network, self._source, ports[0])
            self._connection.caller.on_closed[self._on_disconnect] = None
            self._set_state(ChannelConnectivity.READY)

        self._set_state(ChannelConnectivity.CONNECTING)
        attempt = self._network.request(self._source, self._address, b"", "connect", accept)
        attempt.add_done_callback(on_done)

    def _on_disconnect(self) -> None:
        self._connection = None
        self._set_state(ChannelConnectivity.IDLE)

    def _method(
        self, path: str, request_serializer: Any = bytes, response_deserializer: Any = bytes
    ) -> Callable[..., Call]:
        return partial(self._start, Method(path, request_serializer, response_deserializer))

    unary_unary = stream_unary = stream_stream = _method

    def _start(self, method: Method, request: object = None, **options: Any) -> Call:
        if self._state is ChannelConnectivity.SHUTDOWN:
            raise grpc.aio.UsageError("Channel is closed.")
        if self._connection is None:
            # `Dialer` makes this call to learn the reason, and awaits it at once.
            raise Status(StatusCode.UNAVAILABLE, self._failure).error()
        call = Call(self._connection, method, request, **options)
        self._calls = [*(other for other in self._calls if not other.done()), call]
        return call


class SimulatedServer:
    """Serves the calls that arrive at the port `address` of the process `host`."""

    def __init__(
        self,
        network: SimulatedNetwork,
        host: Host,
        address: str,
        interceptor: grpc.aio.ServerInterceptor,
    ) -> None:
        self._network = network
        self._interceptor = interceptor
        self._handlers: list[grpc.GenericRpcHandler] = []
        # A dict, because it keeps the order of insertion.
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._port = network.listen(address, host, self)

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        self._handlers += handlers

    async def stop(self) -> None:
        """Close the port and its connections, and cancel the handlers."""
        self._network.close(self._port)
        await settle(*self._tasks)

    def serve_call(self, context: Context) -> asyncio.Task[None]:
        """Return the task that serves a new call."""
        task = asyncio.create_task(self._serve(context), name=f"serve-{context.method}")
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        # A handler that has sent no status was cancelled, or has raised an exception.
        task.add_done_callback(lambda _: context.end(StatusCode.UNKNOWN))
        return task

    async def _find(self, details: grpc.HandlerCallDetails) -> Any:
        return next(filter(None, (each.service(details) for each in self._handlers)), None)

    async def _serve(self, context: Context) -> None:
        details = cast("grpc.HandlerCallDetails", context)
        handler: Any = await self._interceptor.intercept_service(self._find, details)
        context.decode = handler.request_deserializer
        try:
            # The interceptor converts each unary method into one that reads from its context.
            response = await (handler.stream_unary or handler.stream_stream)(None, context)
        except grpc.aio.AbortError:
            return
        if handler.response_serializer is not None:
            response = handler.response_serializer(response)
        context.end(StatusCode.OK, response=response)
