"""The transport of a simulated node.

It packs, splits and checks messages and snapshot chunks with the same code as the gRPC transport,
and reacts to failures with the same `ReconnectPolicy`. For example, a corrupt batch ends the
stream, and the sender opens a new one. Only gRPC itself is replaced by `SimulatedNetwork`.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, BinaryIO, Final

from raftify.concurrency.tasks import settle
from raftify.config import Config
from raftify.core.types import INVALID_ID, Message, MessageType
from raftify.errors import (
    NodeStopped,
    PeerRejected,
    PermissionDenied,
    RaftifyError,
    StorageCorrupted,
    TransportError,
)
from raftify.peers import Peer
from raftify.testing.simulation.disk_files import ProcessIsDead
from raftify.testing.simulation.network import (
    ConnectionBroken,
    Host,
    Port,
    SimulatedNetwork,
    flip_bit,
)
from raftify.testing.simulation.query_stream import QueryServer
from raftify.testing.simulation.rpc import CallServer, SimulatedRemote
from raftify.transport.connection.rpc_errors import status_of
from raftify.transport.incoming.snapshot_receiver import IncomingSnapshot
from raftify.transport.interface import Handshake, PeerApi, RemoteNode, Transport
from raftify.transport.outgoing.peer_stream import UNREACHABLE_CODES, SendQueue, carry_out
from raftify.transport.outgoing.reconnect_policy import Reaction, ReconnectPolicy
from raftify.transport.outgoing.snapshot_sender import SnapshotQueue
from raftify.transport.protocol.handshake import (
    check_messages,
    check_snapshot,
    peer_metadata,
    read_handshake,
)
from raftify.wire import codec
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.codec import decode_error, encode_error
from raftify.wire.framing import (
    first_chunk,
    message_size,
    pack_batch,
    snapshot_message,
    unpack_batch,
)
from raftify.wire.records import SnapshotDescriptor

_BATCH_BYTES: Final = 1 << 18
_CHUNK_BYTES: Final = 1 << 16
#: The response to an accepted connection or snapshot chunk. All other responses are encoded errors.
_OK: Final = b""

#: Mean seconds until a duplicate of a snapshot is sent.
_DUPLICATE_DELAY: Final = 1.0


class SimulatedTransport(Transport):
    """Connects one process to a `SimulatedNetwork`.

    `on_send` is called with each message that the node sends, before the network can lose it.
    """

    def __init__(
        self,
        network: SimulatedNetwork,
        host: Host,
        address: str,
        config: Config,
        random: Random,
        on_send: Callable[[Message], None],
        logger: logging.Logger,
    ) -> None:
        self.address = address
        self.host = host
        self.network = network
        self.config = config
        self.random = random
        self.calls: CallServer
        self.queries: QueryServer
        self.snapshot_receiver: _SnapshotReceiver
        self._on_send = on_send
        self._logger = logger
        # A dict, because it keeps the order of insertion.
        self._remotes: dict[RemoteNode, None] = {}
        self._service: PeerApi | None = None
        self._port: Port | None = None
        self._peer_streams: dict[int, _PeerStream] = {}
        self._snapshots: _SnapshotSender | None = None

    @property
    def service(self) -> PeerApi:
        """Return the node. Requires that the transport was started."""
        assert self._service is not None
        return self._service

    async def start(self, service: PeerApi) -> None:
        self._service = service
        self.calls = CallServer(service, self.config)
        self.queries = QueryServer(service, self.config, self._logger)
        self.snapshot_receiver = _SnapshotReceiver(service)
        self._snapshots = _SnapshotSender(self)
        self._port = self.network.listen(self.address, self.host, self)

    def update_peers(self, peers: Mapping[int, Peer]) -> None:
        own = self.service.handshake().from_id
        addresses = {i: p.address for i, p in peers.items() if i != own and p.address}
        for node_id, stream in list(self._peer_streams.items()):
            if addresses.get(node_id) != stream.address:
                stream.close()
                del self._peer_streams[node_id]
        for node_id, address in addresses.items():
            if node_id not in self._peer_streams:
                self._peer_streams[node_id] = _PeerStream(self, node_id, address)
        if self._snapshots is not None:
            self._snapshots.update_addresses(addresses)

    def on_contact(self, node_id: int) -> None:
        """Shorten the pause of the stream to `node_id`, which has just connected to this node."""
        stream = self._peer_streams.get(node_id)
        if stream is not None:
            stream.on_contact()

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._on_send(message)
            if message.msg_type is MessageType.SNAPSHOT:
                if self._snapshots is not None:
                    self._snapshots.enqueue(message)
                continue
            stream = self._peer_streams.get(message.to)
            if stream is not None:
                stream.put(message)

    def connect(self, address: str, *, to_id: int = 0, name: str = "") -> RemoteNode:
        own = self.service.handshake(to_id)
        remote = SimulatedRemote(
            self.network,
            self.host,
            address,
            self.config,
            cluster_id=own.cluster_id,
            to_id=to_id,
            cluster_uid=own.cluster_uid,
            caller=own if own.from_id != INVALID_ID else None,
            forward=False,
            on_closed=lambda closed: self._remotes.pop(closed, None),
        )
        self._remotes[remote] = None
        return remote

    async def resolve(self, address: str) -> Sequence[str]:
        return self.network.resolve(address)

    async def stop(self, *, grace: float) -> None:
        for stream in self._peer_streams.values():
            stream.close()
        self._peer_streams.clear()
        if self._snapshots is not None:
            await self._snapshots.close()
        for remote in list(self._remotes):
            await remote.close()
        if self._service is not None:
            await self.calls.close()
            await self.queries.close()
        if self._port is not None:
            self.network.close(self._port)


class _PeerStream:
    """Sends messages to one peer in order, and reconnects as `ReconnectPolicy` decides.

    It has the role of the real `PeerStream`, but uses callbacks, which are faster than a task.
    """

    def __init__(self, transport: SimulatedTransport, peer_id: int, address: str) -> None:
        self.address = address
        self._transport = transport
        self._peer_id = peer_id
        self.network = transport.network
        self.host = transport.host
        self._loop = asyncio.get_running_loop()
        self._queue = SendQueue(transport.config.max_send_queue_bytes)
        self._connection: _Connection | None = None
        self._connecting = False
        self._policy = ReconnectPolicy()
        #: The timer of the next connection attempt; None outside of a pause.
        self._retry: asyncio.TimerHandle | None = None
        #: The time of that attempt if the peer connects to this node during the pause.
        self._earliest_retry = 0.0
        #: True if the peer has connected to this node since the last attempt began.
        self._was_contacted = False
        self._flush_scheduled = False
        self._closed = False
        # The gRPC transport also connects before there is a message.
        self._loop.call_soon(self._flush)

    def put(self, message: Message) -> None:
        """Send `message`. If the queue is full, drop it and report the peer as unreachable."""
        if self._closed or not self._queue.put(message, message_size(message)):
            if self._policy.may_report_unreachable(self._loop.time()):
                service = self._transport.service
                service.report_unreachable(self._peer_id, is_connected=self._policy.is_connected)
        elif not self._flush_scheduled:
            # All messages of one iteration of the node's main loop are sent in one batch.
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def on_contact(self) -> None:
        """Use the shortest pause: the peer has just connected to this node."""
        self._was_contacted = True
        if self._retry is not None:
            self._retry.cancel()
            self._retry = self._loop.call_at(self._earliest_retry, self._on_retry)

    def close(self) -> None:
        """Send the queued messages if there is a connection, then close it."""
        self._flush()
        self._closed = True
        self._disconnect()

    def _flush(self) -> None:
        self._flush_scheduled = False
        if self._closed:
            return
        connection = self._connection
        if connection is not None and connection.handshake != self._transport.service.handshake(
            self._peer_id
        ):
            # A joining node has received the UID of its cluster, or the store ids.
            self._disconnect()
            connection = None
        if connection is None:
            self._connect()
            return
        while len(self._queue):
            batch = self._queue.take(_BATCH_BYTES)
            if connection.is_stalled:
                continue
            data, port = pack_batch(batch), connection.port
            text = ", ".join([_describe(message) for message in batch])
            if not self.network.send(self.host, port, data, text, connection.arrive):
                connection.close_after_timeout()
                link = self.network.link(self.host.name, port.name)
                connection.is_stalled = link.conditions.is_too_large(data)

    def _connect(self) -> None:
        if self._connecting or self._retry is not None:
            return
        self._connecting = True
        self._was_contacted = False
        transport = self._transport
        handshake = transport.service.handshake(self._peer_id)
        ports: list[Port] = []

        def serve(port: Port, _data: bytes, reply: Callable[[bytes], None]) -> None:
            ports.append(port)
            try:
                port.service.service.check_handshake(read_handshake(peer_metadata(handshake)))
            except RaftifyError as error:
                reply(encode_error(error))
            else:
                port.service.on_contact(handshake.from_id)
                reply(_OK)

        request = self.network.request(self.host, self.address, b"", "connect", serve)

        def on_response(request: asyncio.Future[bytes]) -> None:
            self._connecting = False
            if self._closed:
                return
            try:
                response = request.result()
            except ConnectionBroken:
                self._on_failure(None)
                return
            if response != _OK:
                self._on_failure(decode_error(response))
                return
            self._policy.on_connected()
            self._connection = _Connection(self, ports[0], handshake)
            self._flush()

        request.add_done_callback(on_response)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def on_connection_closed(self, connection: _Connection, error: bytes | None) -> None:
        """Reconnect. `error` is the encoded reason if the peer rejected the stream, else None."""
        if connection is not self._connection or self._closed:
            return
        self._disconnect()
        self._on_failure(None if error is None else decode_error(error))

    def _on_failure(self, error: RaftifyError | None) -> None:
        """Pause and reconnect. `error` is the response of the peer; None if there was none."""
        reaction = self._reaction_to(error)
        carry_out(reaction, self._queue, self._transport.service, self._peer_id)
        shortest, longest = reaction.pause
        delay = (
            shortest if self._was_contacted else self._transport.random.uniform(shortest, longest)
        )
        self._earliest_retry = self._loop.time() + shortest
        self._retry = self._loop.call_later(delay, self._on_retry)

    def _reaction_to(self, error: RaftifyError | None) -> Reaction:
        now = self._loop.time()
        if isinstance(error, PeerRejected | PermissionDenied):
            return self._policy.on_refused(error, now)
        if error is None or status_of(error) in UNREACHABLE_CODES:
            return self._policy.on_connection_lost(now)
        return self._policy.on_stream_error(str(error), now)

    def _on_retry(self) -> None:
        self._retry = None
        if not self._closed:
            self._connect()


class _Connection:
    """An open stream from one process to another, with the state of both sides."""

    def __init__(self, sender: _PeerStream, port: Port, handshake: Handshake) -> None:
        self.port = port
        self.handshake = handshake
        self._sender = sender
        self.network = sender.network
        self._close_callback = self.network.add_close_callback(port, self._on_port_closed)
        #: Nothing arrives after a packet that was too large.
        self.is_stalled = False
        self._is_timing_out = False
        self._rejected = False
        # Batches that arrived while the receiving node's queue was full; None if it is not.
        self._backlog: deque[list[Message]] | None = None

    # -- sender -----------------------------------------------------------------------------

    def close(self) -> None:
        """Close the connection on the sender's side."""
        self.port.on_close.pop(self._close_callback, None)

    def close_after_timeout(self) -> None:
        """Close the connection once the sender detects that its link is cut."""
        if not self._is_timing_out:
            self._is_timing_out = True
            self._close_after(self.network.draw_timeout(), None)

    def _on_port_closed(self) -> None:
        self._close_after(self.network.draw_refused_delay(), None)

    def _close_after(self, delay: float, error: bytes | None) -> None:
        sender = self._sender
        self.network.loop.schedule(
            sender.host.process, delay, sender.on_connection_closed, self, error
        )

    # -- receiver; this code runs in the receiving process ----------------------------------

    def arrive(self, data: bytes) -> None:
        """Process one packet as the gRPC server does."""
        if self._rejected:
            return
        transport = self.port.service
        try:
            messages, _ = unpack_batch(data)
            check_messages(messages, self.handshake, to_id=transport.service.handshake().from_id)
            # Checked for each batch: the sender may have been removed from the cluster.
            transport.service.check_handshake(self.handshake)
        except RaftifyError as error:
            self._reject(error)
            return
        if self._backlog is not None:
            self._backlog.append(messages)
            return
        # `receive` usually returns without waiting. Creating a task for each batch would be slow.
        receiving = transport.service.receive(messages)
        try:
            awaited = receiving.send(None)
        except StopIteration:
            return
        except RaftifyError as error:
            self._reject(error)
            return
        self._backlog = deque()
        self.network.loop.create_task(self._receive_backlog(receiving, awaited), name="receive")

    async def _receive_backlog(self, receiving: Coroutine[Any, Any, None], awaited: Any) -> None:
        """Wait until the node accepts the current batch, then pass on the ones behind it."""
        assert self._backlog is not None
        try:
            await _StartedCoroutine(receiving, awaited)
            while self._backlog:
                await self.port.service.service.receive(self._backlog.popleft())
        except RaftifyError as error:
            self._reject(error)
        self._backlog = None

    def _reject(self, error: RaftifyError) -> None:
        self._rejected = True
        network, port, sender = self.network, self.port, self._sender
        network.record_lost(sender.host.name, port.name, 0, f"refused: {type(error).__name__}")
        response = None if isinstance(error, NodeStopped) else encode_error(error)
        delay = network.link(port.name, sender.host.name).delay_for(
            network.loop.now, len(response or b""), network.random
        )
        self._close_after(delay, response)


class _StartedCoroutine:
    """Awaits the rest of a coroutine that was started with `send(None)` and yielded `awaited`."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], awaited: Any) -> None:
        self._coroutine = coroutine
        self._awaited = awaited

    def __await__(self) -> Generator[Any, Any, None]:
        awaited = self._awaited
        while True:
            try:
                yield awaited
            except BaseException as error:  # noqa: BLE001 - passed to the coroutine
                awaited = self._coroutine.throw(error)
                continue
            try:
                awaited = self._coroutine.send(None)
            except StopIteration:
                return


def _describe(message: Message) -> str:
    """Return a short description for the trace, such as `APPEND t3 7/2 +1 c6`.

    It contains the type, the term, index and log term, the number of entries, and the commit index.
    """
    text = f"{message.msg_type.name} t{message.term}"
    if message.index or message.log_term:
        text += f" {message.index}/{message.log_term}"
    if message.entries:
        text += f" +{len(message.entries)}"
    if message.commit:
        text += f" c{message.commit}"
    if message.reject:
        text += " reject"
    return text


class _SnapshotSender(SnapshotQueue):
    """Sends snapshots in chunks over the simulated network."""

    def __init__(self, transport: SimulatedTransport) -> None:
        super().__init__(transport.random)
        self._transport = transport
        self._transfers = 0
        # A dict, because it keeps the order of insertion.
        self._duplicates: dict[asyncio.Task[None], None] = {}

    async def close(self) -> None:
        await super().close()
        await settle(*self._duplicates)

    def _report(self, peer_id: int, *, success: bool) -> None:
        self._transport.service.report_snapshot(peer_id, success=success)

    async def _send(self, peer_id: int, message: Message) -> bool:
        try:
            async with asyncio.timeout(self._transport.config.snapshot_timeout):
                port = await self._transfer(peer_id, message)
        except (RaftifyError, ConnectionBroken, TimeoutError):
            return False
        network = self._transport.network
        conditions = network.link(self._transport.host.name, port.name).conditions
        if conditions.duplicate and network.random.random() < conditions.duplicate:
            network.count("duplicate")
            delay = network.random.expovariate(1 / _DUPLICATE_DELAY)
            task = asyncio.create_task(
                self._send_duplicate(peer_id, message, delay), name="repeat-snapshot"
            )
            self._duplicates[task] = None
            task.add_done_callback(lambda task: self._duplicates.pop(task, None))
        return True

    async def _send_duplicate(self, peer_id: int, message: Message, delay: float) -> None:
        """Send a snapshot again, as if the sender had not received the confirmation."""
        await asyncio.sleep(delay)
        with suppress(RaftifyError, ConnectionBroken, TimeoutError, KeyError):
            async with asyncio.timeout(self._transport.config.snapshot_timeout):
                await self._transfer(peer_id, message)

    async def _transfer(self, peer_id: int, message: Message) -> Port:
        """Send one snapshot. Return the port that received it."""
        transport = self._transport
        assert message.snapshot is not None
        self._transfers += 1
        transfer = _Transfer(transport, peer_id, self.addresses[peer_id], self._transfers)
        file = self._open(message)
        try:
            await transfer.send(first_chunk(message))
            offset = 0
            while file is not None:
                data = self._read(file, message)
                if not data:
                    break
                chunk = pb.SnapshotChunk(offset=offset, data=data, crc32=zlib.crc32(data))
                await transfer.send(chunk)
                offset += len(data)
            await transfer.send(None)
        finally:
            if file is not None:
                file.close()
        assert transfer.port is not None
        return transfer.port

    def _open(self, message: Message) -> BinaryIO | None:
        assert message.snapshot is not None
        try:
            return self._transport.service.open_snapshot(message.snapshot)
        except StorageCorrupted as error:
            self._transport.service.report_damaged_snapshot(message.snapshot, error)
            raise

    def _read(self, file: BinaryIO, message: Message) -> bytes:
        assert message.snapshot is not None
        try:
            return file.read(min(_CHUNK_BYTES, self._transport.config._snapshot_chunk_bytes))
        except (StorageCorrupted, OSError) as error:
            self._transport.service.report_damaged_snapshot(message.snapshot, error)
            raise StorageCorrupted(f"cannot read the snapshot file: {error}") from error


class _Transfer:
    """The transfer of one snapshot. Each chunk is a request, which the receiver confirms."""

    def __init__(
        self, transport: SimulatedTransport, peer_id: int, address: str, number: int
    ) -> None:
        self._transport = transport
        self._address = address
        self._metadata = peer_metadata(transport.service.handshake(peer_id))
        # Identifies the transfer at the receiver: the sending process and the number of the
        # transfer.
        process = transport.host.process
        self._key = (transport.host.name if process is None else process.name, number)
        self.port: Port | None = None

    async def send(self, chunk: pb.SnapshotChunk | None) -> None:
        """Send `chunk`, or the end of the snapshot if None. Wait for the confirmation."""
        transport = self._transport
        data = b"" if chunk is None else chunk.SerializeToString()
        network, host = transport.network, transport.host

        def serve(port: Port, data: bytes, reply: Callable[[bytes], None]) -> None:
            if self.port is not None and self.port is not port:
                reply(encode_error(TransportError("the node restarted during the transfer")))
                return
            self.port = port
            corrupt = network.link(host.name, port.name).conditions.corrupt
            if data and corrupt and network.random.random() < corrupt:
                network.count("corrupt")
                data = flip_bit(data, network.random)
            handshake = read_handshake(self._metadata)
            port.service.snapshot_receiver.receive(self._key, handshake, data, reply)

        what = "snapshot" if chunk is not None else "end of snapshot"
        response: bytes = await network.request(host, self._address, data, what, serve)
        if response != _OK:
            raise decode_error(response)


class _SnapshotReceiver:
    """Receives the chunks of snapshots. The file of an incomplete snapshot is deleted."""

    def __init__(self, service: PeerApi) -> None:
        self._service = service
        self._incoming: dict[tuple[str, int], tuple[Message, IncomingSnapshot]] = {}

    def receive(
        self,
        key: tuple[str, int],
        handshake: Handshake,
        data: bytes,
        reply: Callable[[bytes], None],
    ) -> None:
        """Process one chunk of the transfer `key`, or its end if `data` is empty."""
        try:
            if not data:
                self._service.check_handshake(handshake)
                self._finish(key, reply)
                return
            chunk = codec.parse(pb.SnapshotChunk, data)
            if key in self._incoming:
                self._incoming[key][1].write(chunk)
            else:
                self._begin(key, handshake, chunk)
        except RaftifyError as error:
            incoming = self._incoming.pop(key, None)
            if incoming is not None:
                with suppress(ProcessIsDead):  # a crash can happen while the file is deleted
                    incoming[1].abort()
            reply(encode_error(error))
        else:
            reply(_OK)

    def _begin(self, key: tuple[str, int], handshake: Handshake, chunk: pb.SnapshotChunk) -> None:
        self._service.check_handshake(handshake)
        message = snapshot_message(chunk)
        check_snapshot(message, handshake, to_id=self._service.handshake().from_id)
        assert message.snapshot is not None
        snapshot = IncomingSnapshot(SnapshotDescriptor.decode(message.snapshot.data))
        snapshot.open(self._service, message.snapshot)
        self._incoming[key] = (message, snapshot)

    def _finish(self, key: tuple[str, int], reply: Callable[[bytes], None]) -> None:
        if key not in self._incoming:
            raise TransportError("unknown or aborted snapshot transfer")
        message, snapshot = self._incoming[key]
        snapshot.finish()
        del self._incoming[key]

        async def receive() -> None:
            try:
                await self._service.receive([message])
            except RaftifyError as error:
                reply(encode_error(error))
            else:
                reply(_OK)

        asyncio.get_running_loop().create_task(receive(), name="receive-snapshot")
