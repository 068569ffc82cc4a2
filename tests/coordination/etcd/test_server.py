"""Roles, limits, slow clients, start and stop of the etcd API."""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
import sys
import tracemalloc
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import aiohttp
import grpc
import pytest
from grpc import StatusCode as Code

from raftify import Config
from raftify.cli.main import main
from raftify.coordination.etcd import election, kv, watch
from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd.methods import METHODS
from raftify.coordination.etcd.server import serve_etcd
from raftify.coordination.store.key_values import KeyValueStore as Store
from raftify.coordination.store.operations import DeleteRange, LeaseInfo
from raftify.coordination.store.quota import Limits
from raftify.errors import AddressInUse
from raftify.raft.config.secret import generate_secret
from raftify.raft.transport.connection import channel
from raftify.raft.transport.connection.authority import issue_from_secret
from raftify.raft.transport.incoming.budget import accounts, watcher
from raftify.raft.transport.incoming.services import GrpcCall
from raftify.raft.transport.interface import VerifiedCaller
from raftify.testing.simulation.cluster import virtual_time
from tests.coordination.etcd.blocking_client import fails, op_get, op_put
from tests.coordination.etcd.running_server import MIB, Server, create
from tests.support.attacks.raw_http2 import RawConnection
from tests.support.http import CHUNKED, read_until_closed
from tests.support.network.etcd_stub import stub
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture

pytestmark = pytest.mark.real

PROGRESS = pb.WatchRequest(progress_request={})


async def test_clients_of_etcd_use_a_certificate_from_the_secret(server: Server) -> None:
    """Both clients check the host of the node, as `etcdctl` does."""
    secret = generate_secret()
    await server.start(secret=secret)
    directory = server.path.with_name("certs")
    await server.use_certificate(issue_from_secret([secret], directory, "a", "read-only", days=1))
    assert await server.call("Range", pb.RangeRequest(key=b"a")).code() is Code.OK
    assert await server.call("Put", pb.PutRequest(key=b"a")).code() is Code.PERMISSION_DENIED
    assert (await server.post("kv/range", '{"key": "YQ=="}'))[0] == 200
    assert (await server.post("kv/put", '{"key": "YQ=="}'))[0] == 403


async def test_a_read_only_client_of_etcd_cannot_write(server: Server) -> None:
    authority = await server.start_with_tls()
    await server.use_certificate(authority.issue("reader", "read-only"))
    reads = [
        "Range",
        "Txn",
        "LeaseTimeToLive",
        "LeaseLeases",
        "Leader",
        "MemberList",
        "Status",
        "Alarm",
        "Defragment",
    ]
    for method in METHODS:
        name = method.path.rpartition("/")[2]
        if name not in ("Watch", "Observe"):
            call = server.call(
                name, [method.request()] if method.reads_stream else method.request()
            )
            assert (await call.code() is Code.PERMISSION_DENIED) == (name not in reads), name
            assert ((await server.post(method.url))[0] == 403) == (name not in reads), name
    nested = pb.TxnRequest(success=[op_get(b"a"), {"request_txn": {"failure": [op_put(b"a")]}}])
    assert await server.call("Txn", nested).code() is Code.PERMISSION_DENIED

    await server.use_certificate(authority.issue("writer", "client"))
    assert (await server.call("Txn", nested)).succeeded
    assert (await server.post("kv/put", '{"key": "YQ=="}'))[0] == 200
    await server.use_certificate(authority.issue("non-member", "member"))
    assert await server.call("Status", pb.StatusRequest()).code() is Code.PERMISSION_DENIED
    assert (await server.post("maintenance/status"))[0] == 403
    for scheme in ("http", "https"):
        with pytest.raises(aiohttp.ClientError):
            await server.http.get(
                f"{scheme}://{server.gateway}/version", ssl=ssl._create_unverified_context()
            )


async def test_watches_of_etcd_end_after_a_revocation(server: Server) -> None:
    authority = await server.start_with_tls()
    await server.use_certificate(authority.issue("reader", "read-only"))
    stream = await server.watch()
    async with server.http.post("/v3/watch", json={"create_request": {}}) as response:
        authority.revoke("reader")
        assert "revoked" in await stream.details()
        assert "revoked" in await response.text()


async def test_calls_of_etcd_have_the_limits_of_the_client_port(server: Server) -> None:
    await server.start(max_client_calls=1)
    with fails(Code.INVALID_ARGUMENT, "etcdserver: request is too large"):
        await server.call("Put", pb.PutRequest(key=b"a", value=bytes(2 * MIB)))
    with fails(Code.INVALID_ARGUMENT, "a request with too many fields"):
        await server.call("Txn", pb.TxnRequest(success=[{"request_txn": {"compare": [{}] * 9000}}]))
    with fails(Code.INVALID_ARGUMENT, "etcdserver: invalid sort option"):
        await server.call("Range", pb.RangeRequest.FromString(b"\x30\x09"))
    for body in (
        "[]",
        "{",
        "[" * 5000,
        '{"success": 1}',
        json.dumps({"a": [0] * 9000}),
        "{}" + " " * 4 * MIB,
    ):
        assert (await server.post("kv/txn", body))[0] == 400
    body = '{"success": [{"requestPut": {"key": "YQ==", "value": "a b!c"}}]}'
    assert (await server.post("kv/txn", body))[0] == 400
    assert (await server.post("kv/txn", headers={"Origin": "https://example.org"}))[0] == 403
    for path, command in (("snapshot", "backup"), ("transfer-leadership", "transfer")):
        assert f"raftify-cli {command}" in (await server.post(f"maintenance/{path}"))[1]["message"]
    assert "raftify-cli member" in (await server.post("cluster/member/add"))[1]["message"]
    async with grpc.aio.insecure_channel(server.peer_address) as peer_channel:
        assert await stub(peer_channel, "Txn")(pb.TxnRequest()).code() is Code.PERMISSION_DENIED
    async with AsyncExitStack() as stack:
        for _ in range(2):  # each connection is a caller, and its request does not arrive
            connection = await RawConnection.open(server.address)
            stack.push_async_callback(connection.close)
            connection.call("/etcdserverpb.KV/Txn")
        while len(server.node.raft.extension.services()._calls) < 2:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.005)
        assert "max_client_calls" in await server.call("Txn", pb.TxnRequest()).details()
        assert (await server.post("kv/txn"))[0] == 429


async def open_long_call(server: Server, name: str) -> Any:
    """Return a call that the member has accepted, and that stays idle."""
    if name == "Watch":
        return await server.watch((("hasleader", "true"),), key=b"none", range_end=b"")
    if name == "LeaseKeepAlive":
        await (call := server.call(name)).initial_metadata()
        return call
    if name == "Observe":
        await (call := server.call(name, pb.LeaderRequest(name=b"a"))).read()
        return call
    with server.hub.watch(b"", b"\0", await server.node.read(Store.current_revision) + 1) as keys:
        call = server.call(name, pb.LockRequest(name=b"a"))  # a Campaign has the same fields
        await keys.next()
    return call


@pytest.mark.parametrize("limit", ["this connection already has 12", "this node already serves 12"])
async def test_idle_calls_leave_room_for_short_ones(
    server: Server, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """Without the separate limits, Put would be rejected or wait in the client."""
    if "connection" in limit:
        monkeypatch.setattr(channel, "_MIN_NEW_CALLS", 30)
    await server.start(max_client_calls=2 if "connection" in limit else 1)
    await server.call("Lock", pb.LockRequest(name=b"a"))
    names = ("Watch", "LeaseKeepAlive", "Observe", "Lock", "Campaign")
    calls = [await open_long_call(server, name) for name in (names * 3)[:12]]
    for name in names:
        refused = server.call(name, *[pb.LockRequest()] * (name in names[2:]), timeout=20)
        assert await refused.code() is Code.RESOURCE_EXHAUSTED
        assert limit in await refused.details()
    await server.call("Put", pb.PutRequest(key=b"k"), timeout=20)
    await server.call("Status", pb.StatusRequest(), timeout=20)
    async with server.http.post("/v3/watch", json={"create_request": {}}) as other_connection:
        assert other_connection.status == 200
        assert (await server.post("kv/txn"))[0] == 200
    assert not any(call.done() for call in calls)


async def test_idle_streams_have_no_timers(server: Server) -> None:
    """Each timer would wake 10,000 times in its interval."""
    authority = await server.start_with_tls()
    await server.use_certificate(authority.issue("app", "client"))
    await server.call("Lock", pb.LockRequest(name=b"a"))
    calls = [await open_long_call(server, n) for n in ("Watch", "LeaseKeepAlive", "Lock") * 20]
    loop: Any = asyncio.get_running_loop()
    assert sum(not timer.cancelled() for timer in loop._scheduled) < 20
    assert not any(call.done() for call in calls)


async def test_the_gateway_limits_connections_and_needs_its_port(server: Server) -> None:
    await server.start(max_connections=1)
    async with server.http.post("/v3/watch", json={"create_request": {}}):
        with pytest.raises(aiohttp.ClientConnectionError):
            await server.http.get("/version")
    with pytest.raises(AddressInUse):
        await server.stack.enter_async_context(serve_etcd(server.node, server.hub, server.gateway))


@pytest.mark.parametrize("whole_node", [False, True])
async def test_calls_are_unavailable_after_the_stop(server: Server, whole_node: bool) -> None:
    await server.start()
    await server.call("Lock", pb.LockRequest(name=b"a"))
    stream = await server.watch(filters=["NODELETE"])
    waiting = server.call("Lock", pb.LockRequest(name=b"a"))
    await stream.read()
    async with server.http.post("/v3/watch", json={"create_request": {}}) as response:
        await (server.node.raft.quit() if whole_node else server.api.aclose())
        assert '"grpc_code": 14' in await response.text()
    for call in (stream, waiting, server.call("Txn", pb.TxnRequest()), server.call("Watch")):
        assert await call.code() is Code.UNAVAILABLE
    assert whole_node or await server.node.read(lambda store: len(store.values)) == 1


async def start_held_put(server: Server) -> tuple[Any, asyncio.Event]:
    """Return a Put that waits before its proposal until the event is set."""
    started, resume, call = asyncio.Event(), asyncio.Event(), server.node.call

    async def held(*arguments: Any) -> Any:
        started.set()
        await resume.wait()
        return await call(*arguments)

    with patch.object(server.node, "call", held):
        put = server.call("Put", pb.PutRequest(key=b"running"))
        await started.wait()
    return put, resume


async def test_a_put_has_an_unknown_outcome_after_a_revocation(server: Server) -> None:
    authority = await server.start_with_tls()
    await server.use_certificate(authority.issue("writer", "client"))
    put, _ = await start_held_put(server)
    authority.revoke("writer")
    assert await put.code() is Code.ABORTED
    assert "revoked" in await put.details()


async def test_a_stopping_member_finishes_running_writes_and_refuses_new_ones(
    server: Server,
) -> None:
    """The follower stops first, and then the leader."""
    await server.start()
    follower = Server(server.stack, server.path.with_name("follower"))
    await follower.start(server.address)
    for member in (follower, server):
        stream, (put, resume) = await member.watch(), await start_held_put(member)
        stopping = asyncio.create_task(member.api.aclose())
        while await (status := member.call("Status", pb.StatusRequest())).code() is Code.OK:
            pass
        assert await status.code() is Code.UNAVAILABLE
        refused = pb.PutRequest(key=b"refused")
        assert "had no effect" in await member.call("Put", refused).details()
        go = [("grpc.primary_user_agent", "grpc-go/1.0")]
        async with grpc.aio.insecure_channel(member.address, go) as as_go:
            with fails(Code.UNAVAILABLE, "there is no connection available"):
                await stub(as_go, "Put")(refused)
        assert not stream.done()
        resume.set()
        assert await put.code() is Code.OK
        await stopping
        assert await server.node.read(lambda store: [*store.values]) == [b"running"]


async def test_a_running_write_delays_the_stop_only_for_the_request_timeout(server: Server) -> None:
    await server.start(request_timeout=0.2)
    put, _ = await start_held_put(server)
    await asyncio.wait_for(server.api.aclose(), 20)
    assert await put.code() is Code.UNAVAILABLE
    assert "had no effect" not in await put.details()


async def test_a_waiting_lock_ends_with_its_lease_or_its_connection(server: Server) -> None:
    await server.start()
    await server.call("Lock", pb.LockRequest(name=b"a"))
    stream = await server.watch()
    posting = asyncio.create_task(server.post("lock/lock", '{"name": "YQ=="}'))
    await stream.read()
    posting.cancel()
    assert (await stream.read()).events[0].type == pb.Event.DELETE
    waiting = server.call("Lock", pb.LockRequest(name=b"a"))
    await server.node.call(Store.revoke, (await stream.read()).events[0].kv.lease)
    assert await waiting.details() == "mutex: session is expired"


async def test_a_cancelled_lock_keeps_the_key_of_its_repetition(server: Server) -> None:
    await server.start()
    held = await server.call("Lock", pb.LockRequest(name=b"a"))
    stream = await server.watch()
    first = server.call("Lock", pb.LockRequest(name=b"a"))
    own = (await stream.read()).events[0].kv
    second = server.call("Lock", pb.LockRequest(name=b"a", lease=own.lease))
    await stream.read()
    index = server.node.raft.metrics().committed
    first.cancel()
    await server.node.wait_for_change(after=index)
    await server.call("Unlock", pb.UnlockRequest(key=held.key))
    assert (await second).key == own.key


async def test_a_cancelled_repetition_keeps_a_lock_that_the_first_call_has_got(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    await server.start()
    held = await server.call("Lock", pb.LockRequest(name=b"a"))
    stream, is_slow = await server.watch(), asyncio.Event()
    wait_for_predecessors = election._wait_for_predecessors

    async def slow_repetition(call: Any, name: bytes, own: Any) -> int:
        if own.version > 1:
            is_slow.set()
            await asyncio.Event().wait()
        return await wait_for_predecessors(call, name, own)

    monkeypatch.setattr(election, "_wait_for_predecessors", slow_repetition)
    first = server.call("Lock", pb.LockRequest(name=b"a"))
    own = (await stream.read()).events[0].kv
    second = server.call("Lock", pb.LockRequest(name=b"a", lease=own.lease))
    await is_slow.wait()
    await server.call("Unlock", pb.UnlockRequest(key=held.key))
    await first
    index = server.node.raft.metrics().committed
    second.cancel()
    await server.node.wait_for_change(after=index)
    assert (await server.call("Range", pb.RangeRequest(key=own.key))).count == 1


async def test_large_events_fail_unless_they_are_fragments(server: Server) -> None:
    await server.start()
    await server.put_large(9)
    whole, split = await server.watch(prev_kv=True), await server.watch(prev_kv=True, fragment=True)
    await server.node.call(Store.delete, DeleteRange(b"0", b"\0"))
    assert "`fragment`" in (await whole.read()).cancel_reason
    assert [(await split.read()).fragment for _ in range(9)] == [True] * 8 + [False]


async def test_the_version_enables_progress_requests_in_kubernetes(server: Server) -> None:
    """Kubernetes requires 3.5.13. Maintenance scripts defragment after the status."""
    await server.start()
    assert (await server.call("Status", pb.StatusRequest())).version == "3.5.24"
    assert (await server.call("Defragment", pb.DefragmentRequest())).header.revision == 1


async def test_progress_follows_all_events(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "_NOTIFY_INTERVAL", 0.001)
    await server.start()
    await server.put_large(5)
    stream = await server.watch(start_revision=1, progress_notify=True)
    await stream.write(PROGRESS)
    count, informed = 0, set[int]()
    while informed != {0, -1}:
        response = await stream.read()
        count += len(response.events)
        if not response.events:
            assert (count, response.header.revision) == (5, 6)
            informed.add(response.watch_id)


@pytest.mark.parametrize("limit", ["_MAX_STREAM_WATCHES", "_MAX_NODE_WATCHES"])
async def test_watches_are_limited(
    server: Server, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(watch, limit, 1)
    await server.start()
    stream = await server.watch(watch_id=7)
    assert "duplicate" in (await create(stream, watch_id=7)).cancel_reason
    assert "empty" in (await create(stream, key=b"b", range_end=b"a")).cancel_reason
    assert "too many watches" in (await create(stream)).cancel_reason
    await stream.write(pb.WatchRequest(cancel_request={"watch_id": 7}))
    assert (await stream.read()).canceled
    assert not (await create(stream)).canceled


async def test_a_client_that_does_not_read_uses_no_memory_and_allows_the_stop(
    server: Server,
) -> None:
    await server.start()
    stream = await server.watch()
    for _ in range(200):
        await create(stream)
    async with server.http.post("/v3/watch", json={"create_request": {"range_end": "AA=="}}):
        tracemalloc.start()
        server.stack.callback(tracemalloc.stop)
        await server.put_large(20)
        assert tracemalloc.get_traced_memory()[0] < 150 * MIB  # the responses have 4 GiB
        await server.api.aclose()
        await server.node.raft.quit()


async def test_calls_without_a_leader(server: Server) -> None:
    await server.start(request_timeout=1)
    other = Server(server.stack, server.path.with_name("other"))
    await other.start(server.address)
    patient, strict = await server.watch(), await server.watch((("hasleader", "true"),))
    await other.node.raft.quit()
    assert await strict.details() == "etcdserver: no leader"
    assert await strict.code() is Code.UNAVAILABLE  # the client tries another member
    await patient.write(PROGRESS)
    assert (await patient.read()).header.revision == 1
    await server.call("Range", pb.RangeRequest(key=b"a", serializable=True))
    assert (await server.call("Status", pb.StatusRequest())).leader == 0
    members = (await server.post("cluster/member/list"))[1]["members"]
    assert [m["clientURLs"] for m in members] == [[f"http://{s.gateway}"] for s in (server, other)]
    async with server.http.get("/health") as response:
        assert response.status == 503


async def test_large_watches_leave_room_for_others(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "_MAX_STREAM_WATCHES", 4)
    monkeypatch.setattr(watch, "_MAX_NODE_WATCHES", 16)
    await server.start()
    streams = [server.call("Watch") for _ in range(3)]
    refused = [(await create(s, key=bytes(1024))).canceled for s in streams for _ in range(3)]
    assert refused == [False, False, True] * 2 + [True] * 3
    other = grpc.aio.insecure_channel(server.address, [("grpc.use_local_subchannel_pool", 1)])
    server.channel = await server.stack.enter_async_context(other)
    await server.watch()


async def test_a_future_watch_does_not_stop_progress(server: Server) -> None:
    await server.start()
    stream = await server.watch(start_revision=100)
    await stream.write(PROGRESS)
    assert (await asyncio.wait_for(stream.read(), 10)).header.revision == 1


@pytest.mark.skipif(sys.platform == "win32", reason="the node cannot find its sockets")
async def test_the_gateway_closes_a_connection_that_does_not_read(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    await server.start()
    await server.put_large(16)  # more than the buffers of the kernel
    counted = server.node.raft.extension.services()._servicer._budget  # type: ignore[attr-defined]
    request = {"create_request": {"range_end": "AA==", "start_revision": 1}}
    async with server.http.post("/v3/watch", json=request) as response:
        monkeypatch.setattr(watcher, "UNREAD_SECONDS", 0)
        async with asyncio.timeout(10):
            while any(each.calls for each in counted._accounts.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        with pytest.raises(aiohttp.ClientError):
            await response.read()


async def test_the_gateway_asks_for_an_announced_body(server: Server) -> None:
    await server.start()
    assert (await asyncio.wait_for(server.post("kv/txn", "{}", expect100=True), 10))[0] == 200


async def test_the_gateway_does_not_read_endless_chunks(server: Server) -> None:
    await server.start()
    assert (await server.post("kv/txn", "{}", chunked=True))[0] == 200
    for line, count in ((b"GET /version", 1), (b"POST /v3/kv/txn", 5000)):
        await read_until_closed(server.gateway, CHUNKED % line + b"1\r\n \r\n" * count)


async def test_a_deep_txn_is_invalid(server: Server) -> None:
    await server.start()
    request = pb.TxnRequest()
    inner = request
    for depth in range(1, 60):
        inner.success.append(op_put(b"%d" % depth))
        wanted = Code.OK if depth <= 30 else Code.INVALID_ARGUMENT
        assert await server.call("Txn", request).code() is wanted
        inner = inner.success.add().request_txn


@pytest.mark.parametrize(("leases", "responses"), [(2, 3), (200, 1)])
async def test_only_a_backlog_of_renewals_drops_repetitions(leases: int, responses: int) -> None:
    ids = [*range(leases)]
    receive = AsyncMock(side_effect=[*(pb.LeaseKeepAliveRequest(ID=i) for i in ids * 3), None])
    call = Mock(receive=receive, send=AsyncMock(), header=lambda _: None)
    call.writer().call = AsyncMock(return_value=LeaseInfo(1, 1, 10, 10))
    call.context = AsyncMock(writes=asyncio.Semaphore(8), keep=Mock(), holds_much=bool)
    await kv.keep_alive(call, None)
    assert [each.args[0].ID for each in call.send.await_args_list] == ids * responses
    assert call.member.batcher.throttle.called == (responses == 1)


@virtual_time
async def test_the_streams_of_a_caller_run_512_renewals_at_a_time() -> None:
    counted = accounts.ClientBudget(Config(), logging.getLogger(__name__))
    started, applied = list[int](), asyncio.Event()

    async def renew(_command: object, lease_id: int) -> LeaseInfo:
        started.append(lease_id)
        await applied.wait()
        return LeaseInfo(1, 1, 10, 10)

    async def stream(name: str, ids: range) -> None:
        context = GrpcCall(Mock(), counted.admit(VerifiedCaller(client_name=name), name))
        receive = AsyncMock(side_effect=[*(pb.LeaseKeepAliveRequest(ID=i) for i in ids), None])
        call = Mock(context=context, header=lambda _: None, receive=receive, send=AsyncMock())
        call.writer.return_value.call = renew
        await kv.keep_alive(call, None)

    greedy = stream("greedy", range(1, 301)), stream("greedy", range(301, 601))
    streams = asyncio.gather(*greedy, stream("other", range(601, 602)))
    await asyncio.sleep(1)
    counted.close()
    assert len(started) == 513
    assert 601 in started
    applied.set()
    await streams
    assert sorted(started) == [*range(1, 602)]


async def test_only_an_administrator_can_change_the_quota(server: Server) -> None:
    authority = await server.start_with_tls()

    roles: Any = ("read-only", "client", "admin")
    issued = {role: str(authority.issue(role, role)) for role in roles}

    async def quota(role: str, *options: str) -> int:
        certs = issued[role]
        return await asyncio.to_thread(main, ["quota", server.address, "--certs", certs, *options])

    assert [await quota("client"), await quota("client", "--set", "2")] == [0, 1]
    assert await quota("read-only", "--history", "3") == 1
    assert (await server.node.read(Store.usage)).limits == Limits()
    assert await quota("admin", "--set", "2") == 0
    assert (await server.node.read(Store.usage)).limits == Limits(2 * MIB)
    assert await quota("admin", "--history", "3") == 0
    assert (await server.node.read(Store.usage)).limits == Limits(2 * MIB, 3 * MIB)


async def test_a_quota_below_the_use_causes_a_warning(
    server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    await server.start()
    await server.put_large(1)
    for mib in ("2", "1"):
        assert await asyncio.to_thread(main, ["quota", server.address, "--set", mib]) == 0
        assert ("new locks now fail" in capsys.readouterr().err) == (mib == "1")


async def test_clients_of_etcd_get_its_error_at_the_quota(server: Server) -> None:
    await server.start()
    await server.put_large(1)
    await server.node.set_limit("data_bytes", MIB)
    no_space = "etcdserver: mvcc: database space exceeded"
    for name, request in (
        ("Put", pb.PutRequest(key=b"a")),
        ("Txn", pb.TxnRequest(success=[op_put(b"a")])),
        ("LeaseGrant", pb.LeaseGrantRequest(TTL=5)),
        ("Lock", pb.LockRequest(name=b"a")),
    ):
        with fails(Code.RESOURCE_EXHAUSTED, no_space):
            await server.call(name, request)
    assert (await server.post("kv/put", '{"key": "YQ=="}'))[1]["error"] == no_space
    await server.call("DeleteRange", pb.DeleteRangeRequest(key=b"00"))
    await server.call("Put", pb.PutRequest(key=b"a"))
    for name in ("Lock", "Campaign", "Observe"):
        long_name = (pb.LockRequest if name == "Lock" else pb.LeaderRequest)(name=bytes(20_000))
        assert await server.call(name, long_name).code() is Code.INVALID_ARGUMENT
