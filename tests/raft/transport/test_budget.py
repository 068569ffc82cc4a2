"""The limit for the bytes of clients' requests and responses. A raw connection is a caller."""

from __future__ import annotations

import asyncio
import gc
import gzip
import logging
import os
import socket
import sys
import time
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from raftify.errors import OutcomeUnknown, Overloaded
from raftify.raft.config import Config
from raftify.raft.transport import connect
from raftify.raft.transport.connection import channel
from raftify.raft.transport.incoming import propose_server
from raftify.raft.transport.incoming.budget import accounts, slices, sockets, watcher
from raftify.raft.transport.incoming.services import GrpcMethod, GrpcRouter
from raftify.raft.transport.interface import RemoteNode, VerifiedCaller
from raftify.raft.transport.outgoing.remote_node import RpcClient
from raftify.raft.wire import raft_service_pb2 as pb
from raftify.testing.simulation.cluster import virtual_time
from tests.raft.transport.fakes import PATIENCE, Machines, Running, until
from tests.support.attacks.raw_http2 import DATA, END_STREAM, RawConnection, frame

pytestmark = pytest.mark.real

MIB = 1 << 20
LIMIT = 8 * MIB
CONFIG = Config(max_proposal_bytes=MIB, max_grpc_message_bytes=2 * MIB, max_client_bytes=LIMIT)


@pytest.fixture
async def one(machines: Machines) -> Running:
    return await machines.start(1, config=CONFIG)


@pytest.fixture
async def remote(one: Running) -> AsyncIterator[RemoteNode]:
    yield (connected := connect(one.address, CONFIG))
    await connected.close()


@pytest.fixture
async def attacker(one: Running) -> AsyncIterator[RawConnection]:
    """It never opens its window, so it receives only the first 64 KiB."""
    yield (connection := await RawConnection.open(one.address))
    await connection.close()


def held(one: Running) -> int:
    return one.transport._budget.held


async def unary_query(remote: RemoteNode, data: bytes = b"") -> bytes:
    assert isinstance(remote, RpcClient)
    return await RpcClient.query(remote, data, timeout=PATIENCE)


async def test_unread_responses_stop_only_their_caller_and_are_freed(
    one: Running, remote: RemoteNode, attacker: RawConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    one.node.answer = bytes(MIB)
    for _ in range(50):
        await attacker.send_message(attacker.call("Query"), b"")
    await until(lambda: held(one) >= LIMIT // 4)
    assert await remote.query(b"", timeout=PATIENCE) == one.node.answer
    assert len(one.node.calls) <= 5
    assert not attacker.is_closed
    monkeypatch.setattr(watcher, "UNREAD_SECONDS", 0)
    await until(lambda: attacker.is_closed and not held(one))


async def test_a_stream_builds_only_the_responses_that_have_room(
    one: Running, remote: RemoteNode, attacker: RawConnection
) -> None:
    one.node.answer = bytes(MIB)
    batch = pb.ProposeBatch(items=[pb.ProposeItem(request_id=n) for n in range(500)])
    await attacker.send_message(attacker.call("QueryStream"), batch.SerializeToString())
    await until(lambda: held(one) >= LIMIT // 4)
    assert await remote.query(b"", timeout=PATIENCE) == one.node.answer
    assert len(one.node.calls) <= 5
    await attacker.close()
    await until(lambda: not held(one))


async def test_unexpectedly_large_responses_of_a_stream_are_dropped(
    one: Running, remote: RemoteNode
) -> None:
    for _ in range(20):  # the node now expects small responses
        await remote.query(b"", timeout=PATIENCE)
    one.node.answer = bytes(MIB)
    queries = [remote.query(b"", timeout=PATIENCE) for _ in range(30)]
    results = await asyncio.gather(*queries, return_exceptions=True)
    assert {type(result) for result in results} == {bytes, Overloaded}
    await until(lambda: not held(one))
    assert not one.transport._budget._reserved


async def test_expensive_requests_of_one_caller_do_not_share_an_iteration_of_the_event_loop(
    one: Running, attacker: RawConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    iterations, now = [0], [time.perf_counter()]
    started = list[int]()

    async def query(*_: object, **__: object) -> bytes:
        started.append(iterations[0])
        now[0] += 0.02  # it blocks the event loop for two slices
        return b""

    monkeypatch.setattr(slices, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    monkeypatch.setattr(accounts.ClientBudget, "must_wait", lambda *_: False)
    monkeypatch.setattr(one.node, "query", query)

    async def send() -> None:
        for _ in range(20):
            await attacker.send_message(attacker.call("Query"), b"")

    async with asyncio.timeout(PATIENCE), asyncio.TaskGroup() as tasks:
        tasks.create_task(send())  # the iterations during the sending count, too
        while len(started) < 20:
            iterations[0] += 1
            await asyncio.sleep(0)
    assert len({*started}) == 20


async def test_only_32_cheap_requests_of_one_caller_start_in_an_iteration(
    one: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slices, "time", SimpleNamespace(perf_counter=lambda: 1.0))
    started = list[str]()

    async def request(name: str) -> None:
        await one.transport._budget.admit(VerifiedCaller(client_name=name), name).wait_for_slice()
        started.append(name)

    requests = asyncio.gather(*map(request, ["greedy"] * 100 + ["other"]))
    await asyncio.sleep(0)
    assert started == ["greedy"] * 32 + ["other"]
    await asyncio.wait_for(requests, PATIENCE)


@pytest.mark.parametrize(
    ("gap", "calls", "changes"),
    [(4, 500, [0.1, 0.5]), (4, 2500, [0.1, 1.1, 2.1, 2.5]), (20, 500, [])],
)
async def test_a_flood_is_a_new_call_of_one_caller_in_every_few_iterations(
    monkeypatch: pytest.MonkeyPatch, gap: int, calls: int, changes: list[float]
) -> None:
    """A steady rate of 1,000 calls per second leaves longer gaps, unless the loop is busy."""
    due: list[tuple[float, Callable[[], None]]] = []
    loop = SimpleNamespace(now=0.0)
    loop.time = lambda: loop.now
    loop.call_later = lambda delay, *call: due.append((loop.now + delay, partial(*call)))
    loop.call_soon = partial(loop.call_later, 0)
    counted = accounts.ClientBudget(Config(max_client_calls=10_000), logging.getLogger())
    greedy, other = (counted.admit(VerifiedCaller(client_name=name), name) for name in "ab")
    counted.close()
    fake = SimpleNamespace(get_running_loop=lambda: loop, current_task=Mock())
    monkeypatch.setattr(accounts, "asyncio", fake)
    monkeypatch.setattr(slices, "asyncio", fake)
    found = list[float]()
    for iteration in range(2600 * gap):
        loop.now = iteration / gap / 1000
        if iteration % gap == 0 and iteration < calls * gap:
            name = "a" if iteration % (10 * gap) else "b"
            counted.admit(VerifiedCaller(client_name=name), name)
        if due and due[0][0] <= loop.now:
            due.pop()[1]()
        assert not counted.queue.is_flooded_by(other.account.group.slices)
        if counted.queue.is_flooded_by(greedy.account.group.slices) != len(found) % 2:
            found.append(loop.now)
    assert found == pytest.approx(changes, abs=0.03)


@pytest.mark.parametrize(("is_flooded", "seconds"), [(True, 0.15), (False, 0)])
@virtual_time
async def test_running_calls_continue_slowly_in_a_flood(
    monkeypatch: pytest.MonkeyPatch, is_flooded: bool, seconds: float
) -> None:
    monkeypatch.setattr(slices, "time", SimpleNamespace(perf_counter=lambda: 0.0))
    monkeypatch.setattr(slices.CallQueue, "is_flooded_by", lambda *_: is_flooded)
    counted, loop = accounts.ClientBudget(Config(), logging.getLogger()), asyncio.get_running_loop()
    call, start = counted.admit(VerifiedCaller(client_name="a"), "a"), loop.time()
    for _ in range(100):
        await call.yield_to_new_calls()
        await asyncio.sleep(0)
    assert loop.time() - start == pytest.approx(seconds, abs=0.005)
    counted.close()


async def test_only_32_queries_of_a_caller_are_forwarded_at_a_time(
    one: Running, remote: RemoteNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader does not know their caller, so it would build all results at once."""
    started, finish = list[bytes](), asyncio.Event()

    async def query(data: bytes, **_: object) -> bytes:
        started.append(data)
        await finish.wait()
        return data

    monkeypatch.setattr(accounts.ClientBudget, "must_wait", lambda *_: False)
    monkeypatch.setattr(one.node, "query", query)
    queries = asyncio.gather(*(unary_query(remote) for _ in range(40)))
    callers = one.transport._budget._accounts
    await until(lambda: len(started) >= 32 and any(a.calls == 40 for a in callers.values()))
    await remote.get_peers(timeout=PATIENCE)
    assert len(started) == 32
    finish.set()
    assert len(await queries) == 40


@pytest.mark.parametrize(
    ("traffic", "growth", "is_owned"),
    [(200, 200, True), (100, 200, True), (200, 100, True), (200, 200, False)],
)
@virtual_time
async def test_garbage_is_collected_after_growth_beside_large_messages(
    monkeypatch: pytest.MonkeyPatch, traffic: int, growth: int, is_owned: bool
) -> None:
    monkeypatch.setattr(watcher, "owns_process", Mock(is_set=lambda: is_owned))
    resident, freed = [50 * MIB], list[bool]()
    monkeypatch.setattr(sockets, "resident_bytes", lambda: resident[0])
    monkeypatch.setattr(sockets, "free_memory", lambda: freed.append(True))
    counted = accounts.ClientBudget(Config(), logging.getLogger())
    call = counted.admit(VerifiedCaller(client_name="a"), "a")
    for _ in range(traffic):
        call.hold_response(MIB)
        call.sent()
    resident[0] += growth * MIB
    await asyncio.sleep(10)
    counted.close()
    assert len(freed) == (traffic == growth and is_owned)


async def test_a_stream_that_waits_to_send_its_status_keeps_no_message() -> None:
    references = list[weakref.ref[asyncio.Event]]()

    async def fail(_call: object, _request: bytes) -> None:
        message = asyncio.Event()
        references.append(weakref.ref(message))
        raise Overloaded("no room")

    async def abort(*_status: object) -> None:
        assert references[0]() is None

    methods = {"/a/b": GrpcMethod(fail, reads_stream=True, writes_stream=True)}
    router = GrpcRouter(
        AsyncMock(), lambda *_: nullcontext(Mock()), CONFIG, logging.getLogger(), methods
    )
    context = Mock(abort=AsyncMock(side_effect=abort))
    await router._serve_grpc("/a/b", None, context, is_stream=True)
    context.abort.assert_awaited_once()


@virtual_time
async def test_streams_that_waited_build_only_the_responses_that_have_room() -> None:
    counted = accounts.ClientBudget(CONFIG, logging.getLogger())
    first, *others = (counted.admit(VerifiedCaller(client_name="a"), "a") for _ in range(50))
    first.add(LIMIT // 4)
    first.account.estimate = 0

    async def respond(call: accounts.ClientCall) -> None:
        await call.wait_for_room()
        call.hold_response(MIB)
        await asyncio.sleep(1)
        call.sent()

    asyncio.get_running_loop().call_later(1, first.add, -LIMIT // 4)
    await asyncio.gather(*map(respond, others))
    counted.close()


@pytest.mark.slow
def test_free_memory_frees_old_cycles() -> None:
    cycle = asyncio.Event()
    vars(cycle)["itself"], reference = cycle, weakref.ref(cycle)
    gc.collect()
    del cycle
    sockets.free_memory()
    assert reference() is None


@pytest.mark.slow
@pytest.mark.parametrize("error", [OSError, TypeError], ids=["static musl", "Windows"])
def test_free_memory_needs_no_c_library(monkeypatch: pytest.MonkeyPatch, error: type) -> None:
    monkeypatch.setattr("ctypes.CDLL", load := Mock(side_effect=error))
    sockets.free_memory()
    load.assert_called_once()


@pytest.mark.slow
async def test_many_large_calls_of_a_reading_client_succeed(
    one: Running, remote: RemoteNode
) -> None:
    one.node.answer = data = bytes(MIB - 100)
    # Unary calls are first. After a stream, they would reserve no room for their requests.
    assert await asyncio.gather(*(unary_query(remote, data) for _ in range(20))) == [data] * 20
    queries = [remote.query(data, timeout=PATIENCE) for _ in range(20)]
    assert await asyncio.gather(*queries) == [data] * 20
    proposals = [remote.propose(data, timeout=PATIENCE) for _ in range(20)]
    assert await asyncio.gather(*proposals) == [b"re:" + data] * 20
    await until(lambda: not held(one))


async def test_large_results_of_small_proposals_are_dropped(
    one: Running, remote: RemoteNode
) -> None:
    one.node.on_propose = lambda _, future: future.set_result(bytes(MIB))
    proposals = [remote.propose(b"", timeout=PATIENCE) for _ in range(20)]
    results = await asyncio.gather(*proposals, return_exceptions=True)
    assert [type(result) for result in results] == [bytes] * 4 + [OutcomeUnknown] * 16
    assert "max_client_bytes" in str(results[-1])


async def test_proposals_count_after_the_end_of_their_stream(
    one: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda _, future: pending.append(future)
    for count in range(1, 9):
        monkeypatch.setattr(channel, "_PROCESS_PREFIX", f"process{count}")
        remote = connect(one.address, CONFIG)
        remote.propose(bytes(MIB), timeout=PATIENCE).add_done_callback(asyncio.Future.exception)
        await until(lambda count=count: len(pending) == count)  # type: ignore[misc]
        await remote.close()
    monkeypatch.setattr(channel, "_PROCESS_PREFIX", "last")
    remote = connect(one.address, CONFIG)
    with pytest.raises(Overloaded, match="max_client_bytes"):
        await remote.propose(bytes(MIB), timeout=PATIENCE)
    one.node.on_propose = None
    assert await remote.propose(b"small", timeout=PATIENCE) == b"re:small"
    await remote.close()
    for future in pending:
        future.set_result(bytes(MIB))
    await until(lambda: not held(one))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the received bytes")
@pytest.mark.parametrize("name", ["", "shared"])
async def test_a_caller_with_incomplete_requests_is_disconnected(
    one: Running,
    remote: RemoteNode,
    attacker: RawConnection,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
) -> None:
    monkeypatch.setattr(one.node, "identify", lambda *_: VerifiedCaller(client_name=name))
    monkeypatch.setattr(watcher, "_GROWTH", -1)  # the process can have free memory from other tests
    slow = await RawConnection.open(one.address)
    await slow.send_message(slow.call("ProposeStream"), bytes(MIB), missing=1)
    for _ in range(12):  # more than the limit, but complete
        assert await remote.propose(bytes(MIB), timeout=PATIENCE)
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda _, future: pending.append(future)
    waiting = remote.propose(b"", timeout=PATIENCE)
    for _ in range(12):
        await attacker.send_message(attacker.call("ProposeStream"), bytes(MIB), missing=1)
    await until(lambda: attacker.is_closed)
    pending[0].set_result(b"still connected")
    assert await waiting == b"still connected"
    assert not slow.is_closed
    await slow.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the received bytes")
async def test_unread_bytes_of_long_calls_count_as_incomplete_requests(
    one: Running, attacker: RawConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node accepts so many of these calls that their windows would hold 750 MiB."""
    monkeypatch.setattr(watcher, "_GROWTH", -1)
    assert one.transport.services is not None
    idle = GrpcMethod(lambda *_: asyncio.Future(), reads_stream=True, writes_stream=True)
    async with one.transport.services.serve({"/a/b": idle}):
        for _ in range(200):
            await attacker.send_message(attacker.call("/a/b"), bytes(60_000))
        await until(lambda: attacker.is_closed)


@virtual_time
async def test_without_room_a_long_call_can_hold_only_a_tiny_request() -> None:
    counted = accounts.ClientBudget(CONFIG, logging.getLogger())
    short, long = (counted.admit(VerifiedCaller(), "a", kind) for kind in ("call", "long"))
    short.add(LIMIT // 2)
    assert await short.read_request(AsyncMock(return_value=bytes(2000)))
    assert await long.read_request(AsyncMock(return_value=bytes(1000)))
    with pytest.raises(Overloaded, match="max_client_bytes"):
        await long.read_request(AsyncMock(return_value=bytes(2000)))
    counted.close()


async def test_the_streams_of_a_caller_share_the_limit_for_proposals(
    one: Running, remote: RemoteNode, attacker: RawConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(propose_server, "MAX_PENDING", 2)
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda data, future: (
        future.set_result(data) if data else pending.append(future)
    )
    batch = pb.ProposeBatch(items=[pb.ProposeItem(request_id=1)] * 2).SerializeToString()
    for _ in range(3):
        await attacker.send_message(attacker.call("ProposeStream"), batch)
    for count in (2, 4, 6):
        await until(lambda count=count: len(pending) >= count)  # type: ignore[misc]
        assert await remote.propose(b"other", timeout=PATIENCE) == b"other"
        assert len(pending) == count
        for future in pending[-2:]:
            future.set_result(b"")


async def test_the_streams_of_one_caller_leave_room_for_others(machines: Machines) -> None:
    one = await machines.start(1, config=Config(max_client_calls=4))
    greedy, other = await RawConnection.open(one.address), connect(one.address, CONFIG)
    streams = [greedy.call("ReadStream") for _ in range(4)]
    await until(lambda: sum(map(greedy.has_ended, streams)) == 2)
    assert (await other.read_stream("", b"x", timeout=PATIENCE)).message == b"x"
    await asyncio.gather(greedy.close(), other.close())


@pytest.mark.skipif(sys.platform != "linux", reason="two connections share a port")
def test_the_sockets_of_the_program_are_neither_found_nor_changed(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    with ExitStack() as stack:
        enter, source = stack.enter_context, ("127.0.0.1", 0)
        accepted: list[socket.socket] = []
        for _ in range(3):
            server, client = enter(socket.create_server(("127.0.0.1", 0))), enter(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            client.bind(source)
            client.connect(server.getsockname())
            source = client.getsockname()
            accepted.append(enter(server.accept()[0]))
        own, other, blocking = accepted
        own.setblocking(False)
        other.setblocking(False)
        monkeypatch.setattr(sockets, "_TYPE", socket.SOCK_STREAM)  # as on macOS
        request.addfinalizer(partial(socket.setdefaulttimeout, socket.getdefaulttimeout()))
        socket.setdefaulttimeout(PATIENCE)
        found = sockets.connected_sockets({own.getsockname()[1]})
        assert [each.getsockname() for _, each in found] == [own.getsockname()]
        assert os.get_blocking(blocking.fileno())


async def test_a_result_is_kept_if_its_proposal_was_larger(
    one: Running, remote: RemoteNode
) -> None:
    pending: list[asyncio.Future[bytes]] = []
    one.node.on_propose = lambda _, future: pending.append(future)
    proposal = remote.propose(bytes(MIB), timeout=PATIENCE)
    await until(lambda: pending)
    one.transport._budget.held += LIMIT  # by other callers
    pending[0].set_result(bytes(MIB))
    assert await proposal == bytes(MIB)


async def test_slow_queries_do_not_delay_the_proposals_of_their_caller(
    one: Running, remote: RemoteNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accounts, "_RELAYED_QUERIES", 1000)
    monkeypatch.setattr(accounts, "_RESERVATION_SECONDS", 2 * PATIENCE)
    one.node.block("query")
    queries = asyncio.gather(*(unary_query(remote) for _ in range(200)))
    await until(lambda: sum(len(each.waiting) for each in one.transport._budget._waiting) > 190)
    for _ in range(2):
        assert await remote.propose(b"renewal", timeout=PATIENCE / 4) == b"re:renewal"
    queries.cancel()
    await asyncio.gather(queries, return_exceptions=True)


async def test_a_compressed_request_is_not_expanded(one: Running, attacker: RawConnection) -> None:
    data = gzip.compress(pb.QueryRequest(data=bytes(MIB)).SerializeToString())
    stream = attacker.call("Query", (("grpc-encoding", "gzip"),))
    attacker.send(frame(DATA, END_STREAM, stream, b"\1" + len(data).to_bytes(4) + data))
    await until(lambda: attacker.has_ended(stream))
    assert not one.node.calls
