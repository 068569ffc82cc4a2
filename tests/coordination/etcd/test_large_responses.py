"""Large responses: their limit, their steps and their single revision (decision 45)."""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import random
import sys
import traceback
from collections.abc import Callable
from io import BytesIO
from operator import attrgetter
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from raftify import Config
from raftify.coordination.etcd import call as etcd_call
from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd import kv, responses, watch
from raftify.coordination.etcd.call import EtcdCall, EtcdMember
from raftify.coordination.etcd.json_mapping import json_parts
from raftify.coordination.store.key_values import KeyValueStore as Store
from raftify.coordination.store.operations import (
    ALL,
    DeleteRange,
    Put,
    Range,
    ResultTooLarge,
    Txn,
    TxnOp,
)
from raftify.coordination.store.quota import ResultSize
from raftify.coordination.store.steps import finish, finished
from raftify.errors import Overloaded
from raftify.raft.transport.incoming.budget import accounts, watcher
from raftify.raft.transport.interface import VerifiedCaller
from raftify.testing.simulation.cluster import virtual_time
from tests.coordination.etcd.blocking_client import op_get
from tests.coordination.etcd.running_server import MIB, Server
from tests.support.attacks.raw_http2 import RawConnection
from tests.support.network.etcd_stub import stub
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

KEYS = 3_000


def everything(**options: Any) -> pb.RangeRequest:
    return pb.RangeRequest(key=ALL, range_end=ALL, **options)


def filled_store() -> Store:
    """Return a store with the keys of lease 1, and as many leases."""
    store = Store()
    for number in range(KEYS):
        store.grant(60, number + 1)
        store.put(Put(b"%05d" % (number * 7 % KEYS), b"%030d" % (number % 11), lease=1))
    for number in range(2_000):
        store.grant(60, KEYS + number + 1)
    return store


def call_on(store: Store) -> EtcdCall:
    async def read(query: Callable[..., object], *arguments: object) -> object:
        return query(store, *arguments)

    node = Mock(read=read, stale=lambda: Mock(read=read))
    node.raft.extension.services().config = Config()
    member = EtcdMember(node, Mock())
    member.identity = dict  # type: ignore[method-assign]
    return EtcdCall(member, AsyncMock(caller_lock=asyncio.Lock()), None)


NESTED = pb.TxnRequest(
    compare=[{"key": ALL, "range_end": ALL, "target": "LEASE", "lease": 1}],
    success=[op_get(b"00001"), {"request_txn": {"success": [op_get(ALL, ALL)] * 2}}],
)
READS: dict[str, tuple[Any, Any, Any]] = {
    "range": (kv.read_range, everything(), pb.RangeResponse),
    "earlier": (kv.read_range, everything(revision=500, limit=400), pb.RangeResponse),
    "count": (kv.read_range, everything(revision=500, count_only=True), pb.RangeResponse),
    "sorted": (kv.read_range, everything(sort_target="VALUE", limit=1), pb.RangeResponse),
    "filtered": (kv.read_range, everything(min_mod_revision=KEYS), pb.RangeResponse),
    "txn": (kv.txn, NESTED, pb.TxnResponse),
    "lease": (
        kv.time_to_live,
        pb.LeaseTimeToLiveRequest(ID=1, keys=True),
        pb.LeaseTimeToLiveResponse,
    ),
    "leases": (kv.leases, None, pb.LeaseLeasesResponse),
}


@pytest.mark.parametrize("name", READS)
@virtual_time
async def test_writes_and_compactions_pass_between_the_steps_and_do_not_change_the_response(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_call, "STEP_SECONDS", 0)
    (handler, request, kind), store = READS[name], filled_store()
    expected = await handler(call_on(store), request)
    reading, writes = asyncio.create_task(handler(call_on(store), request)), 0
    await asyncio.sleep(0)
    while not reading.done():
        store.delete(DeleteRange(store.sorted_keys[-1]))
        store.revoke(KEYS + (writes := writes + 1))
        store.compact(store.put(Put(store.sorted_keys[writes], b"new")).revision)
        await asyncio.sleep(0)
    assert writes >= 9
    assert reading.result() == expected
    parts = [*json_parts(kind, memoryview(expected))]
    as_dict = MessageToDict(kind.FromString(expected), preserving_proto_field_name=True)
    assert json.loads(b"".join(parts)) == as_dict
    assert max(map(len, parts)) < 1000


def test_ranges_in_steps_equal_a_simple_model() -> None:
    chance, store, states = random.Random(1), Store(), {}
    for number in range(1_500):
        key = b"%03d" % chance.randrange(900)
        store.put(Put(key, b"%d" % (number % 5))) if number % 4 else store.delete(DeleteRange(key))
        if number % 300 == 299:
            states[store.revision] = sorted(store.values.values())
    for _ in range(200):
        revision = chance.choice([*states])
        request = Range(
            b"1", b"8", chance.choice([0, 1, 300, 5_000]), revision,
            chance.choice(["key", "key", "version", "value"]), descending=chance.random() < 0.3,
            min_mod_revision=chance.choice([0, 0, 200]),
        )  # fmt: skip
        inside = [each for each in states[revision] if b"1" <= each.key < b"8"]
        wanted = [each for each in inside if each.mod_revision >= request.min_mod_revision]
        wanted.sort(key=attrgetter(request.sort_by), reverse=request.descending)
        result = finish(store.select_range(request, ResultSize(MIB)))
        assert [*result.kvs] == wanted[: request.limit or None]
        assert (result.total, result.has_more) == (len(inside), len(result.kvs) < len(wanted))
        assert result == store.range(request)


@pytest.mark.parametrize("size", [0, 100, 20_000, MIB])
def test_inner_responses_have_their_length(size: int) -> None:
    store, get = Store(), TxnOp(Range(b"a"))
    store.put(Put(b"a", bytes(size)))
    txn = Txn(success=(TxnOp(txn=Txn(success=(get,))), TxnOp(put=Put(b"b")), get))
    result = store.txn(txn)
    finish(responses.write_txn(txn, out := BytesIO(), result, lambda _: pb.ResponseHeader()))
    inner, put, last = (decoded := pb.TxnResponse.FromString(out.getvalue())).responses
    assert inner.response_txn.responses[0].response_range.kvs == last.response_range.kvs
    assert (last.response_range.kvs[0].value, put.response_put.header.revision) == (bytes(size), 3)
    assert size == MIB or decoded.ByteSize() == len(out.getvalue())


@virtual_time
async def test_a_large_read_does_not_wait_for_all_those_of_another_caller() -> None:
    order = list[object]()

    async def read(query: object, _size: object) -> object:
        order.append(query)
        await asyncio.sleep(0)
        return finished(None)

    def write(*_: object) -> Any:
        return finished(None)

    node = Mock(read=AsyncMock(side_effect=ResultTooLarge("")), stale=lambda: Mock(read=read))
    node.raft.extension.services().config = Config()
    member = EtcdMember(node, Mock())
    flood, other = (EtcdCall(member, AsyncMock(caller_lock=asyncio.Lock()), None) for _ in range(2))
    floods = (flood.read(Mock(), write) for _ in range(50))
    await asyncio.gather(*floods, other.read(regular := Mock(), write))
    assert order.index(regular) == 1


@virtual_time
async def test_callers_take_turns_with_the_largest_responses() -> None:
    counted, order = accounts.ClientBudget(Config(), logging.getLogger(__name__)), list[str]()

    async def respond(name: str) -> None:
        call = counted.admit(VerifiedCaller(client_name=name), name)
        await call.reserve_large_response()
        order.append(name)
        call.hold_response(200 * MIB)
        assert not counted.must_wait(call.account)
        await asyncio.sleep(40)

    calls = [*(respond("greedy") for _ in range(3)), respond("other")]
    results = await asyncio.gather(*calls, return_exceptions=True)
    counted.close()
    assert order == ["greedy", "other", "greedy"]
    assert [type(each) for each in results if each] == [Overloaded]


async def start(server: Server, **settings: Any) -> None:
    await server.start(**settings)
    options = [("grpc.max_receive_message_length", -1)]
    channel = grpc.aio.insecure_channel(server.address, options)
    server.channel = await server.stack.enter_async_context(channel)


@pytest.mark.real
async def test_twelve_secrets_are_one_response(server: Server) -> None:
    await start(server, max_response_bytes=10 * MIB)
    value = random.randbytes(800_000)
    for number in range(14):
        await server.node.call(Store.put, Put(b"%02d" % number, value))
    listed = await server.call("Range", everything(limit=12))
    assert [each.value for each in listed.kvs] == [value] * 12
    body = {"key": "AA==", "range_end": "AA==", "limit": 12}
    async with server.http.post("/v3/kv/range", json=body) as response:
        values = [base64.b64decode(each["value"]) for each in (await response.json())["kvs"]]
    assert values == [value] * 12
    refused = server.call("Range", everything())
    assert await refused.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "max_response_bytes" in await refused.details()


@pytest.mark.real
async def test_the_default_settings_allow_a_response_of_100_mb(server: Server) -> None:
    await start(server)
    await server.put_large(100)
    assert len((await server.call("Range", everything(limit=10_000))).kvs) == 100


@pytest.mark.real
@pytest.mark.skipif(sys.platform == "win32", reason="the node cannot find its sockets")
async def test_a_client_that_does_not_read_loses_the_place_for_large_responses(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start(server)
    await server.put_large(9)
    counted = server.node.raft.extension.services()._servicer._budget  # type: ignore[attr-defined]
    connection = await RawConnection.open(server.address)
    server.stack.push_async_callback(connection.close)
    stream = connection.call("/etcdserverpb.KV/Range")
    await connection.send_message(stream, everything().SerializeToString())
    while not counted.watcher.unread:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    waiting = server.call("Range", everything())
    assert len((await server.call("Range", everything(limit=2))).kvs) == 2
    assert not waiting.done()
    monkeypatch.setattr(watcher, "UNREAD_SECONDS", 2)
    await connection.closed()
    assert len((await waiting).kvs) == 9


@pytest.mark.real
@pytest.mark.parametrize("port", ["grpc", "gateway"])
async def test_puts_pass_during_a_read_of_50000_keys(server: Server, port: str) -> None:
    await start(server)

    def fill(store: Store) -> None:
        for number in range(50_000):
            store.put(Put(b"%05d" % number, bytes(200)))

    await server.node.read(fill)

    async def read() -> int:
        if port == "grpc":
            return len((await stub(server.channel, "Range")(everything(limit=50_000))).kvs)
        async with server.http.post("/v3/kv/range", json={"key": "MA==", "range_end": "OQ=="}) as r:
            return len((await r.json())["kvs"])

    reading, puts = asyncio.create_task(read()), 0
    counted = server.node.raft.extension.services()._servicer._budget  # type: ignore[attr-defined]
    while not reading.done():
        await server.call("Put", pb.PutRequest(key=b"other"))
        is_sending = bool(counted.watcher.unread)  # the gateway converts the response then
        puts += counted.large_response.locked() and is_sending == (port == "gateway")
    assert reading.result() == 50_000
    assert puts >= 3


async def test_the_error_of_an_unread_watch_does_not_keep_its_response() -> None:
    async def send(_response: pb.WatchResponse) -> None:
        raise ConnectionError

    stream = watch._Stream(Mock(send=send, header=lambda _: None), Mock())
    with pytest.raises(ConnectionError) as caught:
        await stream._send(1, 7, events=[pb.Event(kv=pb.KeyValue(value=b"large value"))])
    _, *frames = (frame for frame, _ in traceback.walk_tb(caught.tb))
    assert "large value" not in repr([frame.f_locals for frame in frames])
