"""The stream of queries over the simulated network.

Both ends are the real code: `QueryStream` collects the reads of a caller in batches, and
`QuerySession` answers them within the real `Window` of a stream. This module replaces only
the gRPC call between them.

The call behaves like a TCP connection. The messages of each direction arrive once and in order.
After a lost message, nothing more arrives in that direction, and both ends give up the stream after
a timeout. All reads on the stream then fail, and the next read opens a new stream.

Example: node 2 sends two reads in one batch to its leader, node 1. The link loses the results. One
second later, both reads fail with `PeerUnreachable`, and node 2 repeats them on a new stream.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import grpc

from raftify.concurrency.tasks import settle
from raftify.config import Config
from raftify.errors import NodeStopped, RaftifyError
from raftify.testing.simulation.network import Host, Port, SimulatedNetwork
from raftify.testing.simulation.trace import Delivered
from raftify.transport.connection.rpc_errors import CallStatus, call_status
from raftify.transport.incoming.limits import CallLimits
from raftify.transport.incoming.query_server import QuerySession
from raftify.transport.interface import PeerApi, VerifiedCaller
from raftify.transport.protocol.authorization import authorize
from raftify.transport.protocol.handshake import (
    ACCEPTED_KEY,
    LIMIT_KEY,
    Metadata,
    negotiated_message_bytes,
    wants_forwarding,
)
from raftify.transport.protocol.rpcs import QUERY
from raftify.wire import raft_service_pb2 as pb


@dataclass(frozen=True, slots=True)
class SimulatedDialer:
    """Replaces the `Dialer` of a `QueryStream`, and the gRPC stub that a `Dialer` returns."""

    network: SimulatedNetwork
    source: Host
    address: str

    async def stub(self, *, timeout: float) -> SimulatedDialer:
        # The task of a `QueryStream` ends only with `close`. If a scenario forgets a client, the
        # garbage collector would destroy that task, and the simulation would report an error.
        task = asyncio.current_task()
        assert task is not None
        if task not in self.network.stream_tasks:
            self.network.stream_tasks.add(task)
            task.add_done_callback(self.network.stream_tasks.discard)
        return self

    def is_revoked(self) -> bool:
        return False

    def QueryStream(self, *, metadata: Metadata) -> _Call:  # noqa: N802 - the name of the RPC
        return _Call(self, metadata)


class _Call:
    """The caller's end of a stream. It has the methods of a gRPC call that `QueryStream` uses."""

    def __init__(self, dialer: SimulatedDialer, metadata: Metadata) -> None:
        self._initial_metadata: Metadata = ()
        #: Set when the node has accepted the stream, or the call has ended.
        self._answered = asyncio.Event()
        self._ended = asyncio.Event()
        self._status: CallStatus = (grpc.StatusCode.OK, "", ())
        #: The received messages. None follows the last message.
        self._results: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._connection: _Connection | None = None
        network = dialer.network
        port = network.port(dialer.address)
        if port is None:
            status = _unavailable("connection refused")
            delay = network.draw_refused_delay()
            network.loop.schedule(dialer.source.process, delay, self.on_end, status)
        else:
            self._connection = _Connection(network, dialer.source, port, self, metadata)

    # -- called by `QueryStream` ------------------------------------------------------------

    async def initial_metadata(self) -> grpc.aio.Metadata:
        await self._answered.wait()
        return grpc.aio.Metadata(*self._initial_metadata)

    async def write(self, batch: pb.ProposeBatch) -> None:
        assert self._connection is not None  # only an accepted stream is written to
        self._connection.send_batch(batch)

    def __aiter__(self) -> _Call:
        return self

    async def __anext__(self) -> pb.ProposeResults:
        data = await self._results.get()
        if data is None:
            raise StopAsyncIteration
        return pb.ProposeResults.FromString(data)

    def done(self) -> bool:
        return self._ended.is_set()

    def cancel(self) -> None:
        if self._connection is not None and not self.done():
            self._connection.send_cancellation()
        self.on_end((grpc.StatusCode.CANCELLED, "cancelled by the caller", ()))

    async def code(self) -> grpc.StatusCode:
        await self._ended.wait()
        return self._status[0]

    async def details(self) -> str:
        return self._status[1]

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        return grpc.aio.Metadata(*self._status[2])

    # -- called by the network --------------------------------------------------------------

    def on_accepted(self, metadata: Metadata) -> None:
        self._initial_metadata = metadata
        self._answered.set()

    def on_results(self, data: bytes) -> None:
        self._results.put_nowait(data)

    def on_end(self, status: CallStatus) -> None:
        if not self.done():
            self._status = status
            self._answered.set()
            self._ended.set()
            self._results.put_nowait(None)


def _unavailable(reason: str) -> CallStatus:
    return grpc.StatusCode.UNAVAILABLE, reason, ()


class _Connection:
    """Carries one stream between the caller's `_Call` and the task that serves it in the node."""

    def __init__(
        self, network: SimulatedNetwork, source: Host, port: Port, call: _Call, metadata: Metadata
    ) -> None:
        self.metadata = metadata
        #: The batches that have arrived in the node.
        self.batches: asyncio.Queue[bytes] = asyncio.Queue()
        self._network = network
        self._source = source
        self._port = port
        self._call = call
        self._to_node = _Pipe(network, source, port.host, self._on_loss)
        self._to_caller = _Pipe(network, port.host, source, self._on_loss)
        self._serving: asyncio.Task[None] | None = None
        self._is_abandoned = False
        self._close_callback = network.add_close_callback(port, self._on_port_closed)
        self._to_node.send("open QueryStream", b"", self._serve)

    def send_batch(self, batch: pb.ProposeBatch) -> None:
        data = batch.SerializeToString()
        what = f"QueryStream +{len(batch.items)}"
        self._to_node.send(what, data, partial(self.batches.put_nowait, data))

    def send_cancellation(self) -> None:
        self._to_node.send("cancel QueryStream", b"", self._abandon)

    def send_accepted(self, metadata: Metadata) -> None:
        self._to_caller.send("QueryStream accepted", b"", partial(self._call.on_accepted, metadata))

    async def send_results(self, data: bytes) -> None:
        self._to_caller.send("answer to QueryStream", data, partial(self._call.on_results, data))

    def send_error(self, error: RaftifyError) -> None:
        """End the stream. The caller receives the error even if the node then closes its port."""
        self._port.on_close.pop(self._close_callback, None)
        what = f"end of QueryStream: {type(error).__name__}"
        self._to_caller.send(what, b"", partial(self._call.on_end, call_status(error)))

    def _serve(self) -> None:
        if not self._is_abandoned:
            self._serving = self._port.service.queries.serve(self)

    def _abandon(self) -> None:
        """End the node's task without a message to the caller."""
        self._is_abandoned = True
        self._port.on_close.pop(self._close_callback, None)
        if self._serving is not None:
            self._serving.cancel()

    def _on_loss(self) -> None:
        timeout = self._network.draw_timeout()
        self._fail_caller_after(timeout, "the connection broke")
        self._network.loop.schedule(self._port.host.process, timeout, self._abandon)

    def _on_port_closed(self) -> None:
        delay = self._network.draw_refused_delay()
        self._fail_caller_after(delay, "the other side closed the connection")

    def _fail_caller_after(self, delay: float, reason: str) -> None:
        status = _unavailable(reason)
        self._network.loop.schedule(self._source.process, delay, self._call.on_end, status)


class _Pipe:
    """One direction of a connection. It calls `on_loss` for the first message that it loses."""

    def __init__(
        self, network: SimulatedNetwork, source: Host, target: Host, on_loss: Callable[[], None]
    ) -> None:
        self._network = network
        self._source = source.name
        self._target = target
        self._on_loss = on_loss
        self._is_stalled = False
        #: The number of each packet on its way, and the function that receives it.
        self._in_transit: deque[tuple[int, Callable[[], None]]] = deque()

    def send(self, what: str, data: bytes, arrive: Callable[[], None]) -> None:
        """Call `arrive` in the target's process after the transmission of `data`."""
        # A closed loop runs the `finally` blocks of open streams, in no particular order.
        if self._is_stalled or self._network.loop.is_closed():
            return
        network, target = self._network, self._target
        link = network.link(self._source, target.name)
        packet = network.record_sent(self._source, target.name, what, data)
        if why := link.draw_loss(network.loop.now, data, network.random):
            network.record_lost(self._source, target.name, packet, why)
            self._is_stalled = True
            self._on_loss()
            return
        self._in_transit.append((packet, arrive))
        delay = link.delay_for(network.loop.now, len(data), network.random)
        network.loop.schedule(target.process, delay, self._deliver_oldest)

    def _deliver_oldest(self) -> None:
        # A link that reorders can end a later delay first. The stream keeps its order anyway.
        packet, arrive = self._in_transit.popleft()
        now = self._network.loop.now
        self._network.trace.add(Delivered(now, self._source, self._target.name, packet, ""))
        arrive()


class QueryServer:
    """Serves the query streams of the node `service`, as `RaftServicer` does for gRPC."""

    def __init__(self, service: PeerApi, config: Config, logger: logging.Logger) -> None:
        self._service = service
        self._config = config
        self._logger = logger
        self._limits = CallLimits(config)
        # Not sets: their order depends on memory addresses, so runs would not be reproducible.
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._sessions: dict[QuerySession, None] = {}
        self._closing = False

    def serve(self, connection: _Connection) -> asyncio.Task[None] | None:
        """Return the task that serves a new stream; None if this node is stopping."""
        if self._closing:
            connection.send_error(NodeStopped("this node is stopping"))
            return None
        task = asyncio.create_task(self._serve(connection), name="serve-QueryStream")
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def close(self) -> None:
        """Send the results that are available, and end all streams."""
        self._closing = True
        for session in self._sessions:
            session.finish()
        if self._tasks:
            # The sessions need a few callbacks, but no virtual time.
            await asyncio.wait(self._tasks, timeout=0)
        await settle(*self._tasks)

    async def _serve(self, connection: _Connection) -> None:
        try:
            await self._run_session(connection)
        except RaftifyError as error:
            connection.send_error(error)

    async def _run_session(self, connection: _Connection) -> None:
        service, metadata = self._service, connection.metadata
        caller = authorize(service, QUERY, metadata, VerifiedCaller())
        self._limits.admit(caller, "queries")
        own_limit = self._config.max_message_bytes
        own_id = service.handshake().from_id
        connection.send_accepted(((ACCEPTED_KEY, str(own_id)), (LIMIT_KEY, str(own_limit))))

        async def read() -> bytes:
            batch = await connection.batches.get()
            if caller.node_id:
                # The member may have been removed since the last batch.
                authorize(service, QUERY, metadata, VerifiedCaller())
            return batch

        session = QuerySession(
            service.api,
            self._limits,
            connection.send_results,
            negotiated_message_bytes(metadata, own_limit),
            caller,
            calls=service.latencies.read,
            leader=service.leader if wants_forwarding(metadata) else None,
            logger=self._logger,
        )
        self._sessions[session] = None
        try:
            await session.serve(read)
        finally:
            del self._sessions[session]
