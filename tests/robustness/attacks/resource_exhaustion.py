"""Attacks that try to exhaust the memory, connections or time of a node."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from random import Random

import grpc

from raftify.settings.config import Config
from raftify.transport.connection.rpc_errors import StreamEnded, write
from raftify.transport.handshake import Metadata
from raftify.wire import raft_service_pb2 as pb
from tests.robustness.attacks.malformed_requests import forged_snapshot
from tests.support.attacks.checksum import with_checksum
from tests.support.attacks.fuzz_data import field, varint
from tests.support.attacks.raw_http2 import (
    CONTINUATION,
    DATA,
    HEADERS,
    PING,
    RST_STREAM,
    SETTINGS,
    RawConnection,
    frame,
    header,
    request_headers,
)
from tests.support.attacks.target import LEARNER_IDS, Call, Target

MIB = 1 << 20
#: Message sizes just below and just above the limit, and far above it.
_BELOW_LIMIT = Config().max_message_bytes - MIB // 8
_ABOVE_LIMIT, _FAR_ABOVE_LIMIT = _BELOW_LIMIT + MIB // 4, 64 * MIB
#: Number of pieces of 1 MiB that exceeds the limit of an incomplete batch.
_TOO_MANY_PIECES = Config().max_send_queue_bytes // MIB + 5
#: Time in seconds after which a node has closed everything that has a timeout: it waits 30 s for a
#: request and keeps a connection without calls for 120 s. The rest is a reserve.
LONGER_THAN_ALL_TIMEOUTS = 165.0
_BidiCall = grpc.aio.StreamStreamCall[bytes, bytes]
_STREAMING_CALLS = ("Messages", "InstallSnapshot", "ProposeStream", "QueryStream")
_MAY_BE_IDLE = ("Messages", "ProposeStream", "QueryStream")


@asynccontextmanager
async def connections(
    target: Target, count: int, *, preface: bool
) -> AsyncIterator[list[RawConnection]]:
    opened: list[RawConnection] = []
    try:
        for _ in range(count):
            with suppress(ConnectionError):
                opened.append(await RawConnection.open(target.address, preface=preface))
        yield opened
    finally:
        await asyncio.gather(*(connection.close() for connection in opened))


def _any_handshake(target: Target, random: Random) -> Metadata:
    return random.choice(
        [target.non_member_handshake(), *map(target.learner_handshake, LEARNER_IDS)]
    )


def _assert_closed(target: Target, still_open: list[bool]) -> None:
    """Assert that the node closed everything, if the attack held it for long enough.

    Streams of proposals and messages are exempt. They may be idle without a time limit; their
    number is limited instead.
    """
    assert target.hold < LONGER_THAN_ALL_TIMEOUTS or not any(still_open), (
        f"{sum(still_open)} of {len(still_open)} were still open after {target.hold:g} s"
    )


async def idle_connections(target: Target, random: Random) -> None:
    """Open 2,000 connections that send nothing, and 1,000 that send only the HTTP/2 preface."""
    async with (
        connections(target, 2_000, preface=False) as silent,
        connections(target, 1_000, preface=True) as connected,
    ):
        await asyncio.sleep(target.hold)
        _assert_closed(target, [not connection.is_closed for connection in (*silent, *connected)])


async def headers_without_data(target: Target, random: Random) -> None:
    """Start many calls on each connection, with and without a handshake, but send no requests."""
    names = (*_STREAMING_CALLS, "Propose", "GetPeers")
    calls: list[tuple[RawConnection, int]] = []
    async with connections(target, 20, preface=True) as opened:
        for connection in opened:
            handshake = tuple((k, str(v)) for k, v in _any_handshake(target, random))
            for name in names:
                for metadata in ((), handshake):
                    for _ in range(10):
                        stream = connection.call(name, metadata)
                        if name not in _MAY_BE_IDLE:
                            calls.append((connection, stream))
            await connection.flush()
        await asyncio.sleep(target.hold)
        _assert_closed(target, [not c.has_ended(stream) for c, stream in calls])


async def slow_requests(target: Target, random: Random) -> None:
    """Announce large messages and send one byte per second."""
    calls: list[tuple[str, RawConnection, int]] = []
    async with connections(target, 50, preface=True) as opened:
        for connection in opened:
            for name in (*_STREAMING_CALLS, "Propose"):
                handshake = () if "Propose" in name else _any_handshake(target, random)
                stream = connection.call(name, tuple((k, str(v)) for k, v in handshake))
                calls.append((name, connection, stream))
                connection.send(frame(DATA, 0, stream, b"\0" + _BELOW_LIMIT.to_bytes(4)))
        for _ in range(int(target.hold)):
            for _, connection, stream in calls:
                connection.send(frame(DATA, 0, stream, b"\x0a"))
            await asyncio.sleep(1)
        still_open = [not c.has_ended(s) for name, c, s in calls if name not in _MAY_BE_IDLE]
        _assert_closed(target, still_open)


async def incomplete_large_requests(target: Target, random: Random) -> None:
    """Send half of a large message on more calls than the node accepts."""
    calls: list[tuple[RawConnection, int]] = []
    async with connections(target, 100, preface=True) as opened:
        for connection in opened:
            for name in ("Propose", "ProposeStream"):
                stream = connection.call(name)
                connection.send(frame(DATA, 0, stream, b"\0" + _BELOW_LIMIT.to_bytes(4)))
                for _ in range(256):
                    connection.send(frame(DATA, 0, stream, bytes(16_000)))
                if name not in _MAY_BE_IDLE:
                    calls.append((connection, stream))
                # The regular client uses the same event loop.
                await asyncio.sleep(0)
        await asyncio.sleep(target.hold)
        _assert_closed(target, [not c.has_ended(stream) for c, stream in calls])


async def header_floods(target: Target, random: Random) -> None:
    """Send endless headers (CONTINUATION flood) with megabytes of metadata."""
    async with connections(target, 10, preface=True) as opened:
        for connection in opened:
            connection.send(frame(HEADERS, 0, 1, request_headers("GetPeers")))
            for number in range(2_000):
                more = header(f"x-{number}", "y" * 1_000)
                connection.send(frame(CONTINUATION, 0, 1, more))
            await connection.flush()
        await asyncio.sleep(target.hold)


async def control_frame_floods(target: Target, random: Random) -> None:
    """Send many pings and settings, and many calls that are cancelled immediately (rapid reset)."""
    cancel = (8).to_bytes(4)
    async with connections(target, 5, preface=True) as opened:
        for connection in opened:
            for _ in range(2_000):
                stream = connection.call("GetPeers")
                connection.send(frame(RST_STREAM, 0, stream, cancel))
                # The regular client shares this event loop. It must wait only for the node.
                await asyncio.sleep(0)
            connection.send(2_000 * (frame(PING, 0, 0, bytes(8)) + frame(SETTINGS, 0, 0, b"")))
            with suppress(TimeoutError):
                async with asyncio.timeout(target.hold):
                    await connection.flush()
        await asyncio.sleep(target.hold)


async def cancelled_streams(target: Target, random: Random) -> None:
    """Open connections and streams and close them immediately."""
    for _ in range(40):
        async with target.channel() as channel:
            calls: list[Call] = []
            for name in _STREAMING_CALLS:
                calls += (
                    target.stream(channel, name, _any_handshake(target, random)) for _ in "12345"
                )
            if random.random() < 0.5:
                with suppress(grpc.aio.AioRpcError, asyncio.CancelledError):
                    await calls[-1].initial_metadata()
            for call in calls:
                call.cancel()


async def incomplete_snapshots(target: Target, random: Random) -> None:
    """Send many snapshots at the same time that never end.

    Some announce a size of up to 16 EiB, others send more data than announced.
    """
    async with AsyncExitStack() as stack:
        sending = []
        for number in range(40):
            channel = await stack.enter_async_context(target.channel())
            # A node receives one snapshot of each member, so each learner keeps its size.
            me = LEARNER_IDS[number % 4]
            size = (10, 1 << 30, 1 << 50, (1 << 64) - 1)[number % 4]
            metadata = target.learner_handshake(me)
            call = target.stream(channel, "InstallSnapshot", metadata)
            first = forged_snapshot(target, 1, size, me).SerializeToString()
            sending.append(asyncio.create_task(_send_chunks(call, first)))
        await asyncio.sleep(target.hold)
        _assert_closed(target, [not task.done() for task in sending])
        for task in sending:
            task.cancel()
        await asyncio.gather(*sending, return_exceptions=True)


async def _send_chunks(call: Call, first: bytes) -> None:
    data, offset = bytes(64 * 1024), 0
    crc = zlib.crc32(data)
    with suppress(StreamEnded, grpc.aio.AioRpcError):
        await call.initial_metadata()
        await write(call, first)
        while True:
            await write(
                call, pb.SnapshotChunk(offset=offset, data=data, crc32=crc).SerializeToString()
            )
            offset += len(data)
            await asyncio.sleep(0.05)


async def large_requests(target: Target, random: Random) -> None:
    """Send requests just below and above the size limit: one large field, or many empty ones."""
    metadata = target.learner_handshake()
    for size in (_BELOW_LIMIT, _ABOVE_LIMIT, _FAR_ABOVE_LIMIT):
        empties = b"\x0a\x00" * (size // 2)
        one_field = field(1, bytes(size))
        many_entries = field(1, b"\x3a\x00" * (size // 2))
        async with target.channel() as channel:
            for data in (empties, one_field, many_entries):
                await target.stream_all(channel, "Messages", metadata, [with_checksum(data)])
            for data in (empties, one_field):
                await target.stream_all(channel, "InstallSnapshot", metadata, [data])
            for name in ("ChangeConfig", "SetPeers", "RequestId", "GetPeers"):
                for data in (empties, one_field):
                    await target.unary(channel, name, data, metadata)
            await target.stream_all(
                channel, "ProposeStream", (), [field(1, b"\x12" + varint(size))]
            )
    async with target.channel() as channel:
        await target.stream_all(channel, "ProposeStream", (), [b"\x0a\x00" * (_BELOW_LIMIT // 2)])


async def parallel_large_requests(target: Target, random: Random) -> None:
    """Let 12 callers repeatedly send requests of the maximum size."""
    request, metadata = field(1, bytes(_BELOW_LIMIT)), target.learner_handshake()

    async def send() -> None:
        async with target.channel() as channel:
            for _ in range(round(3 * target.hold)):
                await target.stream_all(channel, "Messages", metadata, [with_checksum(request)])
                await target.stream_all(channel, "ProposeStream", (), [request])

    await asyncio.gather(*(send() for _ in range(12)))


async def incomplete_batches(target: Target, random: Random) -> None:
    """Send batches in pieces without the last piece."""
    piece = pb.MessageBatch(piece=bytes(MIB)).SerializeToString()
    async with target.channel() as channel:
        handshake = target.learner_handshake()
        code = await target.stream_all(channel, "Messages", handshake, [piece] * _TOO_MANY_PIECES)
        assert code is grpc.StatusCode.INVALID_ARGUMENT, code


async def many_empty_fields(target: Target, random: Random) -> None:
    """Repeatedly send 1 MiB of empty fields, which stays below all size limits."""
    empty_fields = b"\x0a\x00" * (MIB // 2)
    async with target.channel() as channel:
        for _ in range(10):
            metadata = target.learner_handshake()
            await target.stream_all(channel, "Messages", metadata, [with_checksum(empty_fields)])
            await target.stream_all(
                channel, "Messages", metadata, [with_checksum(field(1, b"\x3a\x00" * MIB))]
            )
            await target.stream_all(channel, "ProposeStream", (), [empty_fields])
            await target.unary(channel, "SetPeers", empty_fields)


async def unread_results(target: Target, random: Random) -> None:
    """Send valid proposals without reading the results."""
    batch = pb.ProposeBatch(
        items=[pb.ProposeItem(request_id=i, data=b"x" * 8) for i in range(1_000)]
    ).SerializeToString()
    async with AsyncExitStack() as stack:
        writing = []
        for _ in range(4):
            channel = await stack.enter_async_context(target.channel())
            call: _BidiCall = channel.stream_stream("/raftify.RaftService/ProposeStream")()
            writing.append(asyncio.create_task(_write_forever(call, batch)))
        await asyncio.sleep(2 * target.hold)
        for task in writing:
            task.cancel()
        await asyncio.gather(*writing, return_exceptions=True)


async def _write_forever(call: _BidiCall, batch: bytes) -> None:
    with suppress(grpc.aio.AioRpcError):
        while True:
            await call.write(batch)


async def many_non_members(target: Target, random: Random) -> None:
    """Connect as 300 different non-members, each with its own address."""
    async with target.channel() as channel:
        for number in range(300):
            metadata = target.handshake(
                910_000 + number, "store", address=f"127.0.0.1:{1 + number}"
            )
            code = await target.stream_all(channel, "Messages", metadata, [])
            assert code is grpc.StatusCode.PERMISSION_DENIED, code


async def many_join_requests(target: Target, random: Random) -> None:
    """Request node ids with very long and with many different machine names."""
    async with target.channel() as channel:
        for number in range(50):
            long = pb.RequestIdRequest(
                raft_addr="10.0.0.1:1", identity=f"{number}" * MIB, timeout_ms=5_000
            ).SerializeToString()
            await target.unary(channel, "RequestId", long)
        for number in range(30):
            some = pb.RequestIdRequest(
                raft_addr="10.0.0.1:1", identity=f"joiner-{number}", timeout_ms=5_000
            ).SerializeToString()
            await target.unary(channel, "RequestId", some)


async def many_pending_calls(target: Target, random: Random) -> None:
    """Start 3,000 calls at the same time with the maximum timeout."""
    request = pb.ReadIndexRequest(timeout_ms=2**32 - 1).SerializeToString()
    async with target.channel() as channel:
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
            "/raftify.RaftService/ReadIndex"
        )
        calls = [method(request, timeout=20) for _ in range(3_000)]
        for call in calls[::2]:
            call.cancel()
        await asyncio.gather(*(call.code() for call in calls))


async def hold_all_resources(target: Target, random: Random) -> None:
    """Run all attacks at the same time that occupy resources for `Target.hold` seconds."""
    await asyncio.gather(
        idle_connections(target, random),
        headers_without_data(target, random),
        slow_requests(target, random),
        incomplete_large_requests(target, random),
        incomplete_snapshots(target, random),
    )


RESOURCE_EXHAUSTION = (
    idle_connections,
    headers_without_data,
    slow_requests,
    incomplete_large_requests,
    header_floods,
    control_frame_floods,
    cancelled_streams,
    incomplete_snapshots,
    large_requests,
    parallel_large_requests,
    incomplete_batches,
    many_empty_fields,
    unread_results,
    many_non_members,
    many_join_requests,
    many_pending_calls,
)
