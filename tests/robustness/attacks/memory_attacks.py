"""A client that tries to use up the memory of the coordination service. See `memory.py`.

It is a separate program, so that it does not delay the regular client. Its raw connections never
open their window, so they read no response.
"""

from __future__ import annotations

import asyncio
import gzip
import itertools
import logging
import os
import random
import re
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import grpc

from raftify import Config, TlsConfig, create_client
from raftify.coordination.etcd import etcd_pb2 as etcd
from raftify.coordination.store import protocol
from raftify.coordination.store.operations import Range, Txn, TxnOp
from raftify.errors import RaftifyError
from raftify.raft.sessions import OPEN_ENTRY, REQUEST, SESSION_PREFIX
from raftify.raft.transport.connection.tls import channel_credentials
from raftify.raft.wire import raft_service_pb2 as pb
from tests.support.attacks.fuzz_data import field
from tests.support.attacks.raw_http2 import DATA, RST_STREAM, RawConnection, frame
from tests.support.network.etcd_stub import stub

MIB = 1 << 20
#: The runner stores a value of this size under each key. A range of all has 6 MB.
LARGE_KEYS = (b"large/0", b"large/1", b"large/2", b"large/3")
VALUE = os.urandom(1_500_000)
_RANGE = etcd.RangeRequest(key=b"large/", range_end=b"large0")
#: The data must have reached its quota after this time.
_FILL_SECONDS = 180
_WATCH = "/etcdserverpb.Watch/Watch"
#: The error code of HTTP/2.
_CANCEL = (8).to_bytes(4)
#: A field that the decoders keep, although they do not know it.
_PADDING = field(99, VALUE)


def _request(methods: Any, name: str, *arguments: object) -> bytes:
    method = next(each for each in methods.values() if each.name == name)
    return bytes(method.encode_request(arguments, {}))


def _batch(*entries: bytes) -> bytes:
    items = [pb.ProposeItem(request_id=i, data=data) for i, data in enumerate(entries)]
    return bytes(pb.ProposeBatch(items=items).SerializeToString())


_SMALL_PROPOSALS = _batch(*[b"x"] * 20_000)


@dataclass
class Member:
    address: str
    gateway: str
    tls: TlsConfig

    def context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.tls.ca_cert)
        context.load_cert_chain(self.tls.cert or "", self.tls.key)
        return context

    @asynccontextmanager
    async def raw(self) -> AsyncIterator[RawConnection]:
        """Keep the connection open after the block, until the attack is cancelled."""
        context = self.context()
        context.set_alpn_protocols(["h2"])
        connection = await RawConnection.open(self.address, tls=context)
        try:
            yield connection
            await connection.closed()
        finally:
            await connection.close()

    async def send(self, method: str, *messages: bytes, calls: int, missing: int = 0) -> None:
        """Send the messages on each of many calls of one connection."""

        async def send_all(stream: int) -> None:
            for message in messages:
                await connection.send_message(stream, message, missing=missing)

        async with self.raw() as connection:
            await asyncio.gather(*(send_all(connection.call(method)) for _ in range(calls)))

    async def repeat(self, call: Callable[[Any], Awaitable[object]], *, calls: int) -> None:
        """Make calls on a regular channel, and read the responses."""

        async def run() -> None:
            while True:
                with suppress(grpc.aio.AioRpcError):
                    await call(channel)

        options = [("grpc.max_receive_message_length", -1)]
        credentials = channel_credentials(self.tls)
        async with grpc.aio.secure_channel(self.address, credentials, options) as channel:
            await asyncio.gather(*(run() for _ in range(calls)))


async def unconfirmed_results(member: Member) -> None:
    """Send small transactions with results of 6 MB, in sessions that confirm none."""
    txn = _request(protocol.COMMANDS, "txn", Txn((), (TxnOp(Range(LARGE_KEYS[0])),) * 4))
    async with create_client(member.address, config=Config(tls=member.tls)) as client:
        session = int.from_bytes(await client.propose(OPEN_ENTRY, timeout=60))
    entries = [REQUEST.pack(SESSION_PREFIX, session, n, 1) + txn for n in range(1, 101)]
    await member.send("ProposeStream", _batch(*entries), calls=1)


async def unread_ranges(member: Member) -> None:
    """Request 6 MB many times. Small calls before them let the node expect small responses."""
    async with member.raw() as connection:
        for request, calls in ((etcd.RangeRequest(key=b"none"), 30), (_RANGE, 200)):
            for _ in range(calls):
                stream = connection.call("/etcdserverpb.KV/Range")
                await connection.send_message(stream, request.SerializeToString())
            await asyncio.sleep(0.5)


async def unread_queries(member: Member) -> None:
    """The same with queries, which followers forward to the leader."""
    query = _request(protocol.QUERIES, "range", Range(_RANGE.key, _RANGE.range_end))
    await asyncio.gather(
        member.send("Query", pb.QueryRequest(data=query).SerializeToString(), calls=200),
        member.send("QueryStream", _batch(*[query] * 200), calls=5),
    )


async def largest_ranges(member: Member) -> None:
    """Request all data without reading it, and cancel the calls at different stages."""
    request = etcd.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
    async with member.raw() as connection:
        while True:
            streams = [connection.call("/etcdserverpb.KV/Range") for _ in range(10)]
            for stream in streams:
                await connection.send_message(stream, request)
            for stream in streams:
                await asyncio.sleep(random.uniform(0, 3))
                connection.send(frame(RST_STREAM, 0, stream, _CANCEL))


async def many_ranges(member: Member) -> None:
    await member.repeat(lambda channel: stub(channel, "Range")(_RANGE), calls=50)


async def endless_puts(member: Member) -> None:
    """Fill the data with new keys, and the history with new values."""

    async def put(channel: Any) -> None:
        key = random.choice([os.urandom(8), os.urandom(8), LARGE_KEYS[3]])
        await stub(channel, "Put")(etcd.PutRequest(key=key, value=VALUE))

    await member.repeat(put, calls=20)


async def incomplete_requests(member: Member) -> None:
    """Send all but the last byte of large messages."""
    methods = ("ProposeStream", "QueryStream", "Query", _WATCH, "/grpc.health.v1.Health/Check")
    message = bytes(7 * MIB)
    await asyncio.gather(*(member.send(name, message, calls=50, missing=1) for name in methods))


async def large_proposals(member: Member) -> None:
    await member.send("ProposeStream", *[_batch(bytes(4 * MIB))] * 20, calls=50)


async def small_proposals(member: Member) -> None:
    await member.send("ProposeStream", *[_SMALL_PROPOSALS] * 20, calls=100)


async def waiting_requests(member: Member) -> None:
    """Send large requests that the node keeps while their stream is open."""
    watch = etcd.WatchRequest(create_request={"key": b"none"}).SerializeToString()
    await member.send(_WATCH, watch + _PADDING, calls=250)


async def unread_watches(member: Member) -> None:
    watch = etcd.WatchRequest(create_request={"key": LARGE_KEYS[3], "prev_kv": True})
    put = etcd.PutRequest(key=LARGE_KEYS[3], value=VALUE)
    await asyncio.gather(
        member.send(_WATCH, watch.SerializeToString(), calls=250),
        member.repeat(lambda channel: stub(channel, "Put")(put), calls=1),
    )


async def many_watches(member: Member) -> None:
    watch = etcd.WatchRequest(create_request={"key": b"none"})

    async def create(channel: Any) -> None:
        async for _ in stub(channel, "Watch")(itertools.repeat(watch)):
            pass

    await member.repeat(create, calls=10)


async def unread_renewals(member: Member) -> None:
    renewals = [etcd.LeaseKeepAliveRequest(ID=i).SerializeToString() for i in range(2, 2_000)]
    await member.send("/etcdserverpb.Lease/LeaseKeepAlive", *renewals, calls=200)


async def idle_calls(member: Member) -> None:
    """Start more calls than the node accepts, each with a full window of data."""
    methods = ("/etcdserverpb.KV/Range", "/grpc.health.v1.Health/Watch") * 5
    messages = (b"", bytes(60_000))
    await asyncio.gather(*(member.send(name, *messages, calls=250) for name in methods))


async def idle_streams(member: Member) -> None:
    """Open more streams than the node accepts, and fill the windows of those that do not read."""
    observe = etcd.LeaderRequest(name=b"none").SerializeToString()
    watch = etcd.WatchRequest(create_request={"key": b"none"}).SerializeToString()
    kinds = (("/v3electionpb.Election/Observe", observe, bytes(60_000)), (_WATCH, watch))

    async def send(delay: float, method: str, *messages: bytes) -> None:
        await asyncio.sleep(delay)  # otherwise most calls would end in gRPC's queue of new calls
        await member.send(method, *messages, calls=400)

    await asyncio.gather(*(send(0.5 * n, *kinds[n % 2]) for n in range(40)))


async def compressed_requests(member: Member) -> None:
    data = gzip.compress(bytes(7 * MIB))
    async with member.raw() as connection:
        for _ in range(8):  # within the window of the connection
            stream = connection.call("ProposeStream", (("grpc-encoding", "gzip"),))
            connection.send(frame(DATA, 0, stream, b"\1" + len(data).to_bytes(4) + data))


async def gateway_requests(member: Member) -> None:
    """Request ranges without reading them, and send incomplete bodies."""
    body = b'{"key": "bGFyZ2Uv", "range_end": "bGFyZ2Uw"}'
    head = b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
    requests = (head % len(body) + body, head % (3 * MIB) + bytes(2 * MIB))
    host, _, port = member.gateway.rpartition(":")
    context, writers = member.context(), []
    try:
        for request in requests * 100:
            _, writer = await asyncio.open_connection(host, int(port), ssl=context)
            writers.append(writer)
            writer.write(request)
        await asyncio.Event().wait()
    finally:
        for writer in writers:
            writer.transport.abort()


async def fill_quota(member: Member) -> None:
    """Put new keys until the service refuses even an empty value."""

    async def put(value: bytes) -> None:
        while True:
            try:
                await stub(channel, "Put")(etcd.PutRequest(key=os.urandom(8), value=value))
            except grpc.aio.AioRpcError as error:
                if "database space exceeded" in (error.details() or ""):
                    return

    async with grpc.aio.secure_channel(member.address, channel_credentials(member.tls)) as channel:
        for size in (len(VALUE), 30_000, 500, 0):
            await asyncio.gather(*(put(VALUE[:size]) for _ in range(8)))


Attack = Callable[[Member], Awaitable[None]]
ATTACKS: tuple[Attack, ...] = (
    endless_puts,
    unconfirmed_results,
    unread_ranges,
    largest_ranges,
    unread_queries,
    incomplete_requests,
    waiting_requests,
    unread_watches,
    large_proposals,
    gateway_requests,
    many_ranges,
    compressed_requests,
    idle_calls,
    idle_streams,
    many_watches,
    unread_renewals,
    small_proposals,
)


async def _run(attack: Attack, member: Member, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while True:
                with suppress(ConnectionError, ssl.SSLError, RaftifyError):  # the node resists
                    await attack(member)


async def attack_all(members: list[Member], seconds: float, only: str) -> None:
    """Fill the data. Then attack all members for `seconds`: each attack alone, then in threes."""
    if not only:
        print(fill_quota.__name__, flush=True)  # noqa: T201
        await asyncio.wait_for(fill_quota(members[0]), _FILL_SECONDS)
    attacks = [attack for attack in ATTACKS if re.search(only, attack.__name__)]
    alone = ([attack] for attack in attacks)
    mixed = (random.choices(attacks, k=3) for _ in itertools.count())
    rounds = max(len(attacks), round(seconds / 10))
    for chosen in itertools.islice(itertools.chain(alone, mixed), rounds):
        print(*(attack.__name__ for attack in chosen), flush=True)  # noqa: T201
        await asyncio.gather(*(_run(a, m, seconds / rounds) for a in chosen for m in members))


if __name__ == "__main__":
    logging.getLogger("asyncio").setLevel(logging.ERROR)  # it warns of each write after a reset
    directory, duration, part_of_name, *addresses = sys.argv[1:]
    pairs = zip(addresses[::2], addresses[1::2], strict=True)
    targets = [Member(*pair, TlsConfig(directory=directory)) for pair in pairs]
    asyncio.run(attack_all(targets, float(duration), part_of_name))
