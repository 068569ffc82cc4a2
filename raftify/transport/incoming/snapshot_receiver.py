"""SnapshotReceiver: writes a received snapshot to a file, then passes its message to the node.

A snapshot can be larger than memory, so its Raft message has only a descriptor with the size and
the checksum of a file. The file follows in chunks on the stream InstallSnapshot. The core must not
see the message before the file is complete, because the core may then replace its log with the
snapshot.

For example, the leader sends a snapshot at index 900. The first chunk has the message. The receiver
checks its sender, compares the size with `Config.max_snapshot_bytes`, and asks the node for a
`SnapshotSink`, which writes the file. On a thread, the receiver checks the offset and the checksum
of each chunk, and passes the data to the sink. At the end, it compares the size and the checksum of
the whole file, finishes the sink, and passes the message to the node. The receipt tells the leader
that the file has arrived, not that the node has installed it. A snapshot can also have no file;
then only its message arrives.

Invariants:

- The node gets the message only if the file is complete and the sender's handshake was still valid
  after the last chunk. `server.py` checks the handshake at the start.
- If a transfer fails or is cancelled before its file is complete, the sink is aborted, which
  deletes the partial file.
- One thread writes all files, so the event loop never waits for the disk, and an `abort` cannot
  overtake a `write`.
- A transfer fails after 15 s without a chunk, or after `Config.snapshot_timeout` in total.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final, TypeAlias

from raftify.concurrency.threads import run_in_pool
from raftify.config import Config
from raftify.core.types import Message, Snapshot
from raftify.errors import MalformedMessage, Overloaded, TransportError
from raftify.transport.interface import Handshake, PeerApi
from raftify.transport.protocol.handshake import check_snapshot
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.framing import check_chunk, snapshot_message
from raftify.wire.records import SnapshotDescriptor, SnapshotSink

#: Seconds without a chunk after which the transfer is aborted.
_CHUNK_TIMEOUT: Final = 15.0
#: Minimum seconds for the thread to delete unfinished files at shutdown.
_THREAD_GRACE: Final = 0.5

#: Returns the next chunk. At the end of the stream, the result is not a chunk.
_Read: TypeAlias = Callable[[], Awaitable[object]]


class SnapshotReceiver:
    """Receives the snapshots for one node."""

    def __init__(self, service: PeerApi, config: Config, logger: logging.Logger) -> None:
        self._service = service
        self._config = config
        self._logger = logger
        self._closed = False
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="raftify-snapshot-in")

    async def receive(self, read: _Read, handshake: Handshake, *, to_id: int) -> pb.SnapshotReceipt:
        """Receive one snapshot; return the receipt.

        Raises:
            MalformedMessage: the data does not match the header.
            TransportError: the transfer stalled or took too long.
            StorageError: the file cannot be written.
            Overloaded: the process cannot start the thread.
        """
        allowed = self._config.snapshot_timeout
        try:
            async with asyncio.timeout(allowed):
                return await self._receive(read, handshake, to_id)
        except TimeoutError:
            raise TransportError(
                f"the snapshot did not arrive within Config.snapshot_timeout ({allowed:g} s): "
                "increase this setting on all nodes, or check the network"
            ) from None

    async def _receive(self, read: _Read, handshake: Handshake, to_id: int) -> pb.SnapshotReceipt:
        message, first = await _read_header(read, handshake, to_id)
        assert message.snapshot is not None
        descriptor = SnapshotDescriptor.decode(message.snapshot.data)
        if descriptor.size_bytes > self._config.max_snapshot_bytes:
            raise MalformedMessage(
                f"the snapshot has {descriptor.size_bytes} bytes, but Config.max_snapshot_bytes is "
                f"{self._config.max_snapshot_bytes}: increase it on all nodes"
            )
        thread = self._thread
        arrival = IncomingSnapshot(descriptor)
        try:
            await run_in_pool(thread, arrival.open, self._service, message.snapshot)
            if first.data:
                await run_in_pool(thread, arrival.write, first)
            while (chunk := await _next(read)) is not None:
                await run_in_pool(thread, arrival.write, chunk)
            # The sender may have been removed during the transfer.
            self._service.check_handshake(handshake)
            await run_in_pool(thread, arrival.finish)
        except BaseException:
            # Runs after the writes that the thread still has to finish. If the thread could not
            # start, no file was created.
            with suppress(Overloaded):
                run_in_pool(thread, arrival.abort)
            raise
        await self._service.receive([message])
        return pb.SnapshotReceipt(size_bytes=descriptor.size_bytes)

    async def close(self, *, grace: float) -> None:
        """Wait up to `grace` seconds (at least 0.5) for the thread. No transfer may be running.

        If the disk hangs, the unfinished file remains. The thread deletes it when the disk
        responds, or the next start does. A second call has no effect.
        """
        if self._closed:
            return
        self._closed = True
        try:
            idle = run_in_pool(self._thread, lambda: None)
        except Overloaded:
            return  # no thread can start, or the exiting interpreter has already joined it
        self._thread.shutdown(wait=False)
        grace = max(grace, _THREAD_GRACE)
        done, _ = await asyncio.wait((idle,), timeout=grace)
        if not done:
            idle.cancel()
            self._logger.warning(
                "the disk did not finish writing a received snapshot within %.3g s; stopping "
                "without waiting for it",
                grace,
            )


class IncomingSnapshot:
    """A snapshot that is being received. All methods run on the receiver's thread."""

    def __init__(self, descriptor: SnapshotDescriptor) -> None:
        self._descriptor = descriptor
        self._sink: SnapshotSink | None = None
        self._size = 0
        self._crc32 = 0

    def open(self, service: PeerApi, snapshot: Snapshot) -> None:
        self._sink = service.create_snapshot_sink(snapshot)

    def write(self, chunk: pb.SnapshotChunk) -> None:
        """Check `chunk` and append its data. Raises MalformedMessage for a wrong chunk."""
        data = chunk.data
        if chunk.offset != self._size:
            raise MalformedMessage(
                f"received a snapshot chunk for offset {chunk.offset}, expected {self._size}"
            )
        if self._size + len(data) > self._descriptor.size_bytes:
            raise MalformedMessage(
                f"the snapshot is larger than the {self._descriptor.size_bytes} bytes in its header"
            )
        check_chunk(chunk)
        if self._sink is None:
            raise MalformedMessage("received data for a snapshot without a file")
        self._sink.write(data)
        self._size += len(data)
        self._crc32 = zlib.crc32(data, self._crc32)

    def finish(self) -> None:
        """Complete the file. Raises MalformedMessage if it does not match the descriptor."""
        expected, received = self._descriptor, (self._size, self._crc32)
        if received != (expected.size_bytes, expected.crc32):
            raise MalformedMessage(
                f"the snapshot has {received[0]} bytes with checksum {received[1]:08x}, but its "
                f"header says {expected.size_bytes} bytes with checksum {expected.crc32:08x}"
            )
        if self._sink is not None:
            self._sink.finish()

    def abort(self) -> None:
        if self._sink is not None:
            self._sink.abort()


async def _read_header(
    read: _Read, handshake: Handshake, to_id: int
) -> tuple[Message, pb.SnapshotChunk]:
    """Return the checked Raft message, and the first chunk, which can also have data."""
    first = await _next(read)
    if first is None:
        raise MalformedMessage("received a snapshot without a header")
    message = snapshot_message(first)
    check_snapshot(message, handshake, to_id=to_id)
    return message, first


async def _next(read: _Read) -> pb.SnapshotChunk | None:
    """Return the next chunk, or None at the end of the stream."""
    try:
        async with asyncio.timeout(_CHUNK_TIMEOUT):
            chunk = await read()
    except TimeoutError:
        raise TransportError(
            f"the sender of a snapshot sent nothing for {_CHUNK_TIMEOUT:g} s"
        ) from None
    return chunk if isinstance(chunk, pb.SnapshotChunk) else None
