"""gRPC on the simulated network: channels, servers, connections and calls.

The generated stub calls a `SimulatedChannel`, and a `SimulatedServer` runs the generated handlers
behind an interceptor. A call has two ends: the caller's `Call`, and the handler's `Context`. All
calls of a channel share one `Connection`.

The classes have only the methods of `grpc.aio` that raftify uses. A test compares their behaviour
with that of grpcio. There is no TLS.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, cast

import grpc
from grpc import ChannelConnectivity, StatusCode

from raftify.concurrency.tasks import settle
from raftify.testing.simulation.network import (
    RETRANSMIT_SECONDS,
    ConnectionBroken,
    Flow,
    Host,
    Port,
    SimulatedNetwork,
)
from raftify.testing.simulation.observer import Delivered, describe_request
from raftify.transport.connection.rpc_errors import ERROR_KEY
from raftify.transport.incoming.admission import INSTALL_SNAPSHOT, MESSAGES
from raftify.wire.codec import decode_error

#: The unread bytes of one direction above which a write waits. It is the default of HTTP/2.
_WINDOW_BYTES: Final = 64 << 10
_Metadata = tuple[tuple[str, Any], ...]
#: Minimum and maximum seconds until an end gives up a stalled connection. gRPC waits longer, but
#: then few faults of a run would break a connection.
_GIVE_UP_SECONDS: Final = (1.0, 2.0)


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
        attempt = self._network.request(
            self._source, self._address, b"", "connect", accept, "taken"
        )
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


# -- calls -----------------------------------------------------------------------------------


class Method(NamedTuple):
    """An RPC, as the generated stub describes it to a channel."""

    path: str
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


class Status(NamedTuple):
    """The end of a call."""

    code: StatusCode
    details: str = ""
    metadata: _Metadata = ()

    def error(self) -> grpc.aio.AioRpcError:
        trailing = grpc.aio.Metadata(*self.metadata)
        return grpc.aio.AioRpcError(self.code, grpc.aio.Metadata(), trailing, self.details)

    def describe(self) -> str:
        """Return the class of the typed error for the trace, or else the code."""
        error = dict(self.metadata).get(ERROR_KEY)
        return self.code.name if error is None else type(decode_error(error)).__name__


#: The status after `Call.cancel`. grpcio raises CancelledError for it, and no AioRpcError.
_CANCELLED_BY_CALLER: Final = Status(StatusCode.CANCELLED, "Locally cancelled by application!")


class _Messages:
    """The messages of one direction, from their write until they are read.

    As in gRPC, only one read and one write can wait at a time.

    Each direction of a call has a window, as in HTTP/2. For example, node 3 is frozen, and its
    leader writes appends to it. When the window is full of unread bytes, the next write waits. The
    queue of the leader's `PeerStream` then fills, as it does in production.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._arrived: deque[bytes] = deque()
        self._is_complete = False
        #: The bytes that can still be written without a wait.
        self._room: float = _WINDOW_BYTES
        self._reader: asyncio.Future[None] | None = None
        self._writer: asyncio.Future[None] | None = None

    async def wait_for_room(self, written: bytes) -> None:
        """Count a message that is on its way, and wait while the window is full."""
        self._room -= len(written)
        while self._room < 0:
            self._writer = self._loop.create_future()
            await self._writer

    def release_writer(self) -> None:
        """Let no write wait any more. The messages on their way can still arrive."""
        self._room = math.inf
        _wake(self._writer)

    def put(self, data: bytes) -> None:
        if not self._is_complete:
            self._arrived.append(data)
            _wake(self._reader)

    def complete(self) -> None:
        """Accept no further message."""
        self._is_complete = True
        _wake(self._reader)

    async def get(self) -> bytes | None:
        """Return the next message, or None after the last one."""
        if not (self._arrived or self._is_complete):
            self._reader = self._loop.create_future()
            await self._reader
        if not self._arrived:
            return None
        data = self._arrived.popleft()
        self._room += len(data)
        _wake(self._writer)
        return data


def _wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)


class Call:
    """The caller's end of a call. A unary call has a `request`; other calls use `write`."""

    def __init__(
        self,
        connection: Connection,
        method: Method,
        request: object = None,
        *,
        metadata: _Metadata = (),
        timeout: float | None = None,
    ) -> None:
        self.name = method.path.rpartition("/")[2]
        self.responses = _Messages(connection.caller.network.loop)
        self._method = method
        self._end = connection.caller
        self._initial_metadata: _Metadata = ()
        self._status = Status(StatusCode.OK)
        #: Set when the initial metadata has arrived, or the call has ended.
        self._answered = asyncio.Event()
        self._ended = asyncio.Event()
        self._end.on_closed[self._on_disconnect] = None
        self._timer: asyncio.TimerHandle | None = None
        if timeout is not None:
            expired = Status(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
            self._timer = self._end.network.loop.call_later(timeout, self._stop, expired)
        self._context = Context(connection, self, method.path, metadata)
        start = partial(self._context.start, timeout)
        if request is None:
            self._send(f"open {self.name}", b"", start)
        else:
            # The request travels with the headers. The handler sees it only after `start`.
            data = method.encode(request)
            self._context.requests.put(data)
            self._context.requests.complete()
            self._send(self.name, data, start)

    def _send(self, what: str, data: bytes, arrive: Callable[[], None]) -> None:
        # `SimulatedTransport.send` has drawn the losses of Raft's messages already.
        self._end.send(what, data, arrive, is_reliable=self.name == MESSAGES)

    # -- called by raftify ------------------------------------------------------------------

    async def initial_metadata(self) -> grpc.aio.Metadata:
        await self._answered.wait()
        return grpc.aio.Metadata(*self._initial_metadata)

    async def write(self, request: object) -> None:
        if self.done():
            raise asyncio.InvalidStateError("the call has ended")
        data = self._method.encode(request)
        what = describe_request(self.name, request)
        if self.name in (MESSAGES, INSTALL_SNAPSHOT):  # only these have checksums
            source, target = self._end.host.name, self._end.other.host.name
            sent = data
            data = self._end.network.maybe_corrupt(source, target, data)
            what = what if data == sent else f"{what} (damaged)"
        self._send(what, data, partial(self._context.requests.put, data))
        await self._context.requests.wait_for_room(data)

    async def done_writing(self) -> None:
        if not self.done():
            self._send(f"close {self.name}", b"", self._context.requests.complete)

    async def read(self) -> Any:
        """Return the next response, or `grpc.aio.EOF`. Raise the status of a failed call."""
        try:
            data = await self.responses.get()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if self._status is _CANCELLED_BY_CALLER:
            raise asyncio.CancelledError
        if data is not None:
            return self._method.decode(data)
        if self._status.code is not StatusCode.OK:
            raise self._status.error()
        return grpc.aio.EOF

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (response := await self.read()) is not grpc.aio.EOF:
            yield response

    def __await__(self) -> Generator[Any, None, Any]:
        return self.read().__await__()

    def done(self) -> bool:
        return self._ended.is_set()

    def cancel(self) -> None:
        self._stop(_CANCELLED_BY_CALLER)

    async def code(self) -> StatusCode:
        await self._ended.wait()
        return self._status.code

    async def details(self) -> str:
        await self._ended.wait()
        return self._status.details

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        await self._ended.wait()
        return grpc.aio.Metadata(*self._status.metadata)

    # -- called by the connection -----------------------------------------------------------

    def on_accepted(self, metadata: _Metadata) -> None:
        self._initial_metadata = metadata
        self._answered.set()

    def on_end(self, status: Status, response: bytes | None = None) -> None:
        """End the call. `response` is that of a method which has only one."""
        if self.done():
            return
        if response is not None:
            self.responses.put(response)
        if self._timer is not None:
            self._timer.cancel()
        self._end.on_closed.pop(self._on_disconnect, None)
        self._status = status
        self._answered.set()
        self._ended.set()
        self.responses.complete()
        self._context.requests.release_writer()

    def _on_disconnect(self) -> None:
        self.on_end(Status(StatusCode.UNAVAILABLE, "Socket closed"))

    def _stop(self, status: Status) -> None:
        if not self.done():
            self._send(f"cancel {self.name}", b"", self._context.cancel)
            self.on_end(status)


class Context:
    """The handler's end of a call. It also serves as the `HandlerCallDetails` of the call.

    Attributes:
        decode: the handler's function for a request, or None if the handler takes bytes.
    """

    def __init__(self, connection: Connection, call: Call, path: str, metadata: _Metadata) -> None:
        self.method = path
        self.requests = _Messages(connection.server.network.loop)
        self.decode: Callable[[bytes], object] | None = None
        self._connection = connection
        self._end = connection.server
        self._call = call
        self._metadata = metadata
        self._trailing_metadata: _Metadata = ()
        self._deadline: float | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_cancelled = False
        self._has_ended = False

    def start(self, timeout: float | None) -> None:
        """Start the handler, because the first packet of the call has arrived."""
        if timeout is not None:
            self._deadline = self._end.network.loop.time() + timeout
        self._end.on_closed[self.cancel] = None
        self._task = self._connection.port.service.serve_call(self)

    def cancel(self) -> None:
        """Cancel the handler, because the caller or the connection has gone."""
        if self._task is not None and not self._has_ended:
            self._is_cancelled = self._has_ended = True
            self._end.on_closed.pop(self.cancel, None)
            self._task.cancel()

    def end(self, code: StatusCode, details: str = "", response: bytes | None = None) -> None:
        """Send the status, unless the call has ended."""
        if self._has_ended:
            return
        self._has_ended = True
        self._end.on_closed.pop(self.cancel, None)
        status = Status(code, details, self._trailing_metadata)
        what = f"end of {self._call.name}: {status.describe()}"
        self._send(what, response or b"", partial(self._call.on_end, status, response))

    def _send(self, what: str, data: bytes, arrive: Callable[[], None]) -> None:
        self._end.send(what, data, arrive, is_reliable=self._call.name == MESSAGES)

    # -- called by the handler --------------------------------------------------------------

    async def read(self) -> object:
        if (data := await self.requests.get()) is None:
            return grpc.aio.EOF
        return data if self.decode is None else self.decode(data)

    async def write(self, data: bytes) -> None:
        responses = self._call.responses
        self._send(f"answer to {self._call.name}", data, partial(responses.put, data))
        await responses.wait_for_room(data)

    async def send_initial_metadata(self, metadata: _Metadata) -> None:
        self._send(f"{self._call.name} accepted", b"", partial(self._call.on_accepted, metadata))

    async def abort(self, code: StatusCode, details: str, metadata: _Metadata = ()) -> NoReturn:
        self._trailing_metadata = metadata or self._trailing_metadata
        self.end(code, details)
        raise grpc.aio.AbortError

    def set_trailing_metadata(self, metadata: _Metadata) -> None:
        self._trailing_metadata = metadata

    def trailing_metadata(self) -> _Metadata:
        return self._trailing_metadata

    def invocation_metadata(self) -> _Metadata:
        return self._metadata

    def time_remaining(self) -> float | None:
        now = self._end.network.loop.time()
        return None if self._deadline is None else max(self._deadline - now, 0)

    def peer(self) -> str:
        return f"{self._end.other.host.name}:{id(self._connection)}"

    def cancelled(self) -> bool:
        return self._is_cancelled


# -- connections -----------------------------------------------------------------------------


class Connection:
    """An established connection from the process or the client `source` to `port`.

    The packets of each direction arrive once and in order, as with TCP. A cut link stalls its
    direction. If the cut ends soon, the waiting packets arrive late. Otherwise, or after a packet
    was lost at random, each end gives up after its own timeout. The end of a process closes its
    connections, which the other end learns from a last packet.

    Example: node 2 forwards two proposals to its leader, node 1. The link is cut before the results
    arrive. A second or two later, node 2 gives up the connection. Its calls end with UNAVAILABLE,
    and `ProposalStream` fails both proposals with OutcomeUnknown.

    There are no keepalive pings. So a connection without traffic survives a cut link, and a
    connection to a frozen process stays open. The calls on it end by their deadlines.
    """

    def __init__(self, network: SimulatedNetwork, source: Host, port: Port) -> None:
        self.port = port
        self.caller = End(network, source, port.name)
        self.server = End(network, port.host, source.name)
        self.caller.other, self.server.other = self.server, self.caller
        source.on_exit[self.caller.close] = None
        self.caller.on_closed[lambda: source.on_exit.pop(self.caller.close)] = None
        key = network.add_close_callback(port, self.server.close)
        self.server.on_closed[lambda: port.on_close.pop(key, None)] = None


class _Packet(NamedTuple):
    number: int
    data: bytes
    arrive: Callable[[], None]


class End:
    """One end of a connection. It sends packets to the end `other`.

    Attributes:
        on_closed: an ordered set of the functions that are called when this end closes.
    """

    other: End

    def __init__(self, network: SimulatedNetwork, host: Host, other_name: str) -> None:
        self.network = network
        self.host = host
        self.is_open = True
        self.on_closed: dict[Callable[[], object], None] = {}
        self._link = network.link(host.name, other_name)
        self._flow = Flow()
        #: The packets that wait during a stall, and those on their way to `other`.
        self._waiting: deque[_Packet] = deque()
        self._in_transit: deque[_Packet] = deque()
        #: The timers with which both ends give up during a stall.
        self._timeouts: list[asyncio.TimerHandle] = []

    def send(
        self, what: str, data: bytes, arrive: Callable[[], None], *, is_reliable: bool = False
    ) -> None:
        """Call `arrive` in the process of the other end, after the transmission of `data`.

        Args:
            what: describes the packet in the trace.
            is_reliable: `LinkConditions.loss` does not apply to the packet.
        """
        network = self.network
        source, target = self.host.name, self.other.host.name
        # A closed loop runs the `finally` blocks of open calls, in no particular order.
        if not self.is_open or network.loop.is_closed():
            return
        packet = _Packet(network.record_sent(source, target, what, data), data, arrive)
        if self._waiting:
            self._waiting.append(packet)
        elif why := self._link.blocks(data):
            self._stall(packet, why)
            network.loop.schedule(None, RETRANSMIT_SECONDS, self._retransmit)
        elif not is_reliable and network.draw(self._link.conditions.loss):
            self._stall(packet, "loss")
        else:
            self._transmit(packet)

    def _stall(self, packet: _Packet, why: str) -> None:
        network = self.network
        network.record_lost(self.host.name, self.other.host.name, packet.number, why)
        self._waiting.append(packet)
        for end in (self, self.other):
            timeout = network.random.uniform(*_GIVE_UP_SECONDS)
            self._timeouts.append(network.loop.schedule(end.host.process, timeout, end.close))
            network.stalled_until = max(network.stalled_until, network.loop.now + timeout)

    def _retransmit(self) -> None:
        """End the stall if the link works again.

        The kernel does that also for a frozen process, and after `close`. So a request can arrive
        after its caller has given up.
        """
        if not self.other.is_open:
            return
        if any(self._link.blocks(packet.data) for packet in self._waiting):
            self.network.loop.schedule(None, RETRANSMIT_SECONDS, self._retransmit)
            return
        while self._timeouts:
            self._timeouts.pop().cancel()
        while self._waiting:
            self._transmit(self._waiting.popleft())

    def _transmit(self, packet: _Packet) -> None:
        network = self.network
        self._in_transit.append(packet)
        delay = self._link.delay_for(self._flow, network.loop.now, len(packet.data), network.random)
        network.loop.schedule(self.other.host.process, delay, self._deliver_oldest)

    def close(self) -> None:
        """Close this end. The other end closes when it has received the earlier packets."""
        self.send("disconnect", b"", self.other._shut, is_reliable=True)
        self._shut()

    def _shut(self) -> None:
        """Close this end without a packet."""
        self.is_open = False
        callbacks, self.on_closed = self.on_closed, {}
        for callback in callbacks:
            callback()

    def _deliver_oldest(self) -> None:
        # A link that reorders can end a later delay first. The connection keeps its order anyway.
        number, _, arrive = self._in_transit.popleft()
        network = self.network
        source, target = self.host.name, self.other.host.name
        if self.other.is_open:
            network.trace.add(Delivered(network.loop.now, source, target, number))
            arrive()
        else:
            network.record_lost(source, target, number, "closed")
