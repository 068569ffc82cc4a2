"""`Service` and `Leadership`: requests, queries, streams and entries of the leader's program."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from addons.objects.tests.support.service import Journal, JournalService, request_on
from raftify import Raft
from raftify.callers import Caller
from raftify.concurrency.tasks import settle
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    LeaderTransferring,
    NodeStopped,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProposalTooLarge,
    QueryFailed,
    QuotaExceeded,
    RaftifyError,
    SessionExpired,
    UnsupportedCommand,
    is_retryable,
)
from raftify.testing.simulation import SimulatedCluster
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.host.extension import calls_of
from raftify_objects.host.service import Service
from tests.support.simulation import follower, simulated


class Echo(Journal):
    def query(self, data: bytes) -> bytes:
        return data


def serve_all(cluster: SimulatedCluster) -> dict[int, JournalService]:
    return {node.raft.get_id(): JournalService(node.raft) for node in cluster.running()}


def journal(raft: Raft) -> list[bytes]:
    machine = raft.state_machine()
    assert isinstance(machine, Journal)
    return machine.entries


@simulated(machine=Journal)
async def test_a_request_reaches_the_leader_from_each_caller(cluster: SimulatedCluster) -> None:
    services, leader = serve_all(cluster), await cluster.leader()
    other = await follower(cluster)
    other.apply_latency = 0.5
    assert await request_on(leader, b"a") == b"1"
    assert await request_on(other, b"b") == b"2"
    assert journal(other.raft) == [b"A", b"B"]
    async with cluster.client() as client:
        assert await ClientCalls(client).request(b"c") == b"3"
        assert await client.query(b"?") == b"?ABC"
    assert await other.raft.query(b"!") == b"!ABC"
    assert services[leader.raft.get_id()].callers == [Caller("", is_administrator=True)] * 3


@pytest.mark.parametrize("kind", [SessionExpired, QuotaExceeded, UnsupportedCommand, Overloaded])
@simulated(machine=Journal)
async def test_an_error_keeps_its_class(cluster: SimulatedCluster, kind: type[Exception]) -> None:
    services, leader = serve_all(cluster), await cluster.leader()
    services[leader.raft.get_id()].errors = [NotLeader(), LeaderTransferring(), kind("reason")]
    with pytest.raises(kind, match="reason"):
        await request_on((await follower(cluster)), b"a")


@simulated(machine=Journal)
async def test_another_exception_fails_only_its_call(cluster: SimulatedCluster) -> None:
    services, raft = serve_all(cluster), (await cluster.leader()).raft
    services[raft.get_id()].errors = [KeyError("secret") for _ in range(3)]
    async with cluster.client() as client:
        with pytest.raises(OutcomeUnknown, match="`request` of the service failed: see the log"):
            await ClientCalls(client).request(b"a")
        with pytest.raises(QueryFailed, match="`start_query` of the service failed: see the log"):
            await client.query(b"")
        with pytest.raises(QueryFailed, match="`stream` of the service failed: see the log"):
            await anext(ClientCalls(client).stream(b"0"))
        assert await ClientCalls(client).request(b"a") == b"1"


@pytest.mark.parametrize("wrong", ["text", None])
@simulated(1, machine=Journal)
async def test_a_result_that_is_not_bytes_fails_alone(
    cluster: SimulatedCluster, wrong: object
) -> None:
    results: dict[bytes, Any] = {b"wrong": wrong, b"bytes": b"a", b"array": bytearray(b"a")}

    async def stream(_data: bytes) -> AsyncIterator[bytes]:
        yield results[b"array"]
        yield results[b"wrong"]

    def start_query(data: bytes, future: asyncio.Future[bytes]) -> None:
        future.set_result(results[data])

    raft = (await cluster.leader()).raft
    calls_of(raft).serve(Service(start_query=start_query, stream=stream))
    message = f"{type(wrong).__name__}, not bytes"
    async with cluster.client() as client:
        for caller in (raft, client):
            for stale in (False, True):
                queries = (caller.query(data, stale=stale) for data in results)
                error, *others = await asyncio.gather(*queries, return_exceptions=True)
                assert isinstance(error, QueryFailed)
                assert message in str(error)
                assert [(type(each), each) for each in others] == [(bytes, b"a")] * 2
        messages = ClientCalls(client).stream(b"")
        assert await anext(messages) == b"a"
        with pytest.raises(QueryFailed, match=message):
            await anext(messages)


@simulated(1, machine=Journal)
async def test_a_failing_query_does_not_flood_the_log(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, logged = await cluster.leader(), list[str]()
    monkeypatch.setattr(
        calls_of(node.raft)._host._context.logger,
        "error",
        lambda *_, exc_info: logged.append(str(exc_info)),
    )
    service = JournalService(node.raft)
    service.errors = [OSError("a"), OSError("b"), ValueError("c"), OSError("d")]
    for seconds in (0, 0, 0, 10):
        await asyncio.sleep(seconds)
        with pytest.raises(QueryFailed):
            await node.raft.query(b"")
    assert logged == ["a", "c", "d"]


@simulated(1, machine=Journal)
async def test_calls_wait_for_a_service_only_at_the_start(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.stop()
    node.start()
    raft = (await cluster.leader()).raft
    async with cluster.client() as client:
        early = asyncio.gather(ClientCalls(client).request(b"a"), client.query(b"?", stale=True))
        await asyncio.sleep(0.3)
        JournalService(raft)
        assert list(await early) == [b"1", b"?"]
    with pytest.raises(ConfigError, match="only once"):
        JournalService(raft)


@simulated(1, machine=Journal)
async def test_a_node_without_a_service_says_so(cluster: SimulatedCluster) -> None:
    async with cluster.client() as client:
        with pytest.raises(UnsupportedCommand, match="has no service"):
            await ClientCalls(client).request(b"a")
        with pytest.raises(UnsupportedCommand, match="has no service"):
            await anext(ClientCalls(client).stream(b"0"))


@simulated(1, machine=Echo)
async def test_each_handler_is_optional(cluster: SimulatedCluster) -> None:
    calls_of((await cluster.leader()).raft).serve(Service())
    async with cluster.client() as client:
        assert await client.query(b"?") == b"?"
        with pytest.raises(UnsupportedCommand, match="has no `request`"):
            await ClientCalls(client).request(b"a")
        with pytest.raises(UnsupportedCommand, match=r"has no `stream`: .* older release"):
            await anext(ClientCalls(client).stream(b"0"))


def test_a_handler_that_could_not_answer_is_refused() -> None:
    with pytest.raises(ConfigError, match="must be a function"):
        Service(request=cast("Any", "text"))
    with pytest.raises(ConfigError, match="must be a plain function"):
        Service(start_query=cast("Any", asyncio.sleep))


@simulated(1, machine=Journal)
async def test_the_end_of_a_query_reaches_its_future(cluster: SimulatedCluster) -> None:
    node, held = await cluster.leader(), list[asyncio.Future[bytes]]()
    calls_of(node.raft).serve(Service(start_query=lambda _, future: held.append(future)))
    with pytest.raises(DeadlineExceeded):
        await node.raft.query(b"", timeout=1)
    cancelled, stopped = (asyncio.create_task(node.raft.query(b"")) for _ in range(2))
    await cluster.until(lambda: len(held) == 3)
    await settle(cancelled)
    assert sorted(future.cancelled() for future in held[1:]) == [False, True]
    await node.stop()
    with pytest.raises(NodeStopped):
        await stopped
    assert all(future.done() for future in held)


@simulated(1, machine=Journal)
async def test_no_query_starts_while_the_state_is_wrong(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    calls_of(node.raft).serve(Service(start_query=lambda _, future: future.set_result(b"read")))
    condition = node.runtime._runner.condition
    condition.differ_from_leader()
    waiting = asyncio.create_task(node.raft.query(b"", timeout=5))
    with pytest.raises(DeadlineExceeded):
        await node.raft.query(b"", stale=True, timeout=1)
    assert not waiting.done()
    condition.trust_as_leader()
    assert await waiting == b"read"


@simulated(1, machine=Journal, max_pending_requests=4, max_send_queue_bytes=1 << 20)
async def test_pending_requests_have_limits_and_an_end(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    raft, service = node.raft, JournalService(node.raft)
    service.is_holding = True
    with pytest.raises(ProposalTooLarge):
        await calls_of(raft).request(bytes(5 << 20))
    for sizes in ([1, 1, 1], [1 << 20, 1]):
        calls = [calls_of(raft).request(bytes(size), timeout=1) for size in sizes]
        *held, last = map(type, await asyncio.gather(*calls, return_exceptions=True))
        assert (set(held), last) == ({DeadlineExceeded}, Overloaded)
    cancelled, stopped = (asyncio.create_task(calls_of(raft).request(b"")) for _ in range(2))
    await cluster.until(lambda: len(service.held) == 5)
    await settle(cancelled)
    assert sorted(future.cancelled() for future in service.held[3:]) == [False, True]
    await node.stop()
    with pytest.raises(OutcomeUnknown):
        await stopped


@pytest.mark.parametrize(
    ("flooder", "size"),
    [("leader", 1), ("leader", 4096), ("leader", 8192), ("follower", 8192), ("client", 8192)],
)
@simulated(machine=Journal, max_pending_requests=64, max_send_queue_bytes=128 << 10)
async def test_a_flood_of_requests_leaves_room_for_a_small_one_of_another_program(
    cluster: SimulatedCluster, flooder: str, size: int
) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    service = JournalService(leader.raft)
    service.is_holding = True
    async with cluster.client() as faulty, cluster.client() as healthy:
        senders: dict[str, Any] = {
            "leader": calls_of(leader.raft),
            "follower": calls_of(other.raft),
            "client": ClientCalls(faulty),
        }
        calls = [senders[flooder].request(bytes(size), timeout=5) for _ in range(70)]
        flood = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(1)
        assert 0 < len(service.held) < 70
        answered = asyncio.create_task(ClientCalls(healthy).request(b"small", timeout=2))
        count = len(service.held)
        await cluster.until(lambda: answered.done() or len(service.held) > count)
        service.held[-1].set_result(b"done")
        assert await answered == b"done"
        await flood


@pytest.mark.parametrize("start", [asyncio.create_task, lambda work: work])
@simulated(1, machine=Journal)
async def test_a_request_can_be_a_task_or_a_coroutine(
    cluster: SimulatedCluster, start: Any
) -> None:
    raft = (await cluster.leader()).raft
    ended = []

    async def answer(data: bytes) -> bytes:
        try:
            return await asyncio.sleep(int(data), data if data != b"0" else cast("Any", None))
        finally:
            ended.append(data)

    calls_of(raft).serve(Service(request=lambda data, *_: start(answer(data))))
    with pytest.raises(DeadlineExceeded):
        await calls_of(raft).request(b"60", timeout=1)
    with pytest.raises(OutcomeUnknown, match="`request` of the service failed"):
        await calls_of(raft).request(b"x")
    with pytest.raises(OutcomeUnknown, match="`request` of the service failed"):
        await calls_of(raft).request(b"0")
    assert await calls_of(raft).request(b"1") == b"1"
    assert ended == [b"60", b"x", b"0", b"1"]


@simulated(1, machine=Journal)
async def test_invalid_arguments(cluster: SimulatedCluster) -> None:
    leadership, text = calls_of((await cluster.leader()).raft).leadership(1), cast("Any", "text")
    for data, use_reserve in ((text, False), (b"", text)):
        with pytest.raises(TypeError):
            await leadership.append(data, use_reserve=use_reserve)


@simulated(machine=Journal)
async def test_only_the_leader_of_the_term_appends(cluster: SimulatedCluster) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    term = leader.raft.metrics().term
    for raft, wrong in ((other.raft, term), (leader.raft, term + 1)):
        with pytest.raises(NotLeader):
            await calls_of(raft).leadership(wrong).append(b"x")
    leadership = calls_of(leader.raft).leadership(term)
    assert list(await asyncio.gather(*map(leadership.append, (b"a", b"b")))) == [b"1", b"2"]
    cluster.network.isolate(leader.name)
    with pytest.raises(OutcomeUnknown, match="lost leadership"):
        await leadership.append(b"c")


@simulated(machine=Journal)
async def test_the_program_sees_a_transfer_and_its_end(cluster: SimulatedCluster) -> None:
    raft, other = (await cluster.leader()).raft, await follower(cluster)
    leadership = calls_of(raft).leadership(raft.metrics().term)
    cluster.network.isolate(other.name)
    transfer = asyncio.create_task(raft.admin.transfer_leader(other.raft.get_id()))
    await raft.wait().until(lambda _: leadership.is_transferring)
    await leadership.wait_until_not_transferring()
    assert await leadership.append(b"a") == b"1"
    await asyncio.gather(transfer, return_exceptions=True)


@simulated(machine=Journal)
async def test_the_program_limits_the_targets_of_a_transfer(cluster: SimulatedCluster) -> None:
    first, _, third = cluster.running()
    term = first.raft.metrics().term
    with pytest.raises(ConfigError, match="collection of node ids"):
        await first.call(lambda raft: calls_of(raft).leadership(term).transfer(2))  # type: ignore[arg-type]  # invalid
    await first.call(lambda raft: calls_of(raft).leadership(term + 1).transfer([2, 3]))
    assert first.leads
    await first.call(lambda raft: calls_of(raft).leadership(term).transfer([3, 9]))
    assert third.leads


@simulated(0, machine=Journal)
async def test_the_leader_knows_the_versions_and_prefers_its_own(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Journal, "program_version", b"\xff old")
    await cluster.start(3)
    leader = await cluster.leader()
    upgraded, same = (node for node in cluster.running() if node is not leader)
    old = {node.raft.get_id(): b"\xff old" for node in (leader, same)}
    leadership = calls_of(leader.raft).leadership(leader.raft.metrics().term)
    await upgraded.stop()
    await asyncio.sleep(0.1)
    assert leadership.versions() == old
    monkeypatch.setattr(Journal, "program_version", b"new")
    upgraded.start()
    await upgraded.raft.ready()
    await leadership.append(b"a")
    await asyncio.sleep(1)
    assert leadership.versions() == old | {upgraded.raft.get_id(): b"new"}
    await leader.stop()
    assert await cluster.leader() is same


@pytest.mark.slow
@simulated(machine=Journal, tick_interval=1)
async def test_an_idle_stream_stays_open(cluster: SimulatedCluster) -> None:
    services, leader = serve_all(cluster), await cluster.leader()
    async with cluster.client() as client:
        await ClientCalls(client).request(b"a")
        messages = ClientCalls(client).stream(b"0")
        assert await anext(messages) == b"A"
        waiting = asyncio.ensure_future(anext(messages))
        await asyncio.sleep(100)
        await ClientCalls(client).request(b"b")
        assert await waiting == b"B"
        assert services[leader.raft.get_id()].open_streams == 1


@pytest.mark.parametrize("fault", ["crash", "stop", "cut off"])
@simulated(machine=Journal)
async def test_a_stream_continues_on_another_member(cluster: SimulatedCluster, fault: str) -> None:
    services, leader = serve_all(cluster), await cluster.leader()
    async with cluster.client() as client:
        await ClientCalls(client).request(b"a")
        messages = ClientCalls(client).stream(b"0")
        assert await anext(messages) == b"A"
        await ClientCalls(client).request(b"b")
        assert await anext(messages) == b"B"
        assert services[leader.raft.get_id()].open_streams == 1
        if fault == "cut off":
            for node in cluster.running():
                cluster.network.cut(leader.name, node.name, both_ways=True)
        elif fault == "stop":
            await leader.stop()
        else:
            leader.crash()
        with pytest.raises(RaftifyError) as failure:
            await anext(messages)
        assert is_retryable(failure.value) or failure.type is NodeStopped
        await client.read_index()
        assert await anext(ClientCalls(client).stream(b"1")) == b"B"


@simulated(1, machine=Journal)
async def test_a_stream_ends_before_the_transport_stops(cluster: SimulatedCluster) -> None:
    """The transport would wait for the call, which delays each stop."""
    node = await cluster.leader()
    service = JournalService(node.raft)
    reading = asyncio.create_task(node.runtime.api.read_stream("", b"0", timeout=100))
    await cluster.until(lambda: service.open_streams == 1)
    calls_of(node.raft)._host.close()
    with pytest.raises(NodeStopped):
        await reading


@simulated(1, machine=Journal, max_client_calls=2)
async def test_streams_have_limits(cluster: SimulatedCluster) -> None:
    service = JournalService((await cluster.leader()).raft)
    async with cluster.client() as client:
        await ClientCalls(client).request(b"a")
        unread = [ClientCalls(client).stream(b"0") for _ in range(3)]
        for messages in unread:
            await anext(messages)
        assert service.open_streams == 2
        with pytest.raises(RaftifyError, match="has closed the stream"):
            await anext(unread[0])
        reading = [asyncio.ensure_future(anext(messages)) for messages in unread[1:]]
        await asyncio.sleep(1)
        with pytest.raises(Overloaded, match="2 streams already"):
            await anext(ClientCalls(client).stream(b"0"))
        await ClientCalls(client).request(b"b")
        assert await asyncio.gather(*reading) == [b"B", b"B"]
        await asyncio.sleep(31)
        assert service.open_streams == 0


@simulated(machine=Journal)
async def test_a_client_spreads_its_streams_and_keeps_capacity_for_calls(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.host.client_calls.MAX_STREAMS_PER_MEMBER", 1)
    services = serve_all(cluster)
    async with cluster.client() as client:
        await ClientCalls(client).request(b"a")
        streams = [ClientCalls(client).stream(b"0") for _ in services]
        assert [await anext(stream) for stream in streams] == [b"A"] * 3
        assert [service.open_streams for service in services.values()] == [1] * 3
        with pytest.raises(Overloaded, match="1 streams or watches on each member"):
            await anext(ClientCalls(client).stream(b"0"))
        await streams[0].aclose()
        streams[0] = ClientCalls(client).stream(b"0")
        assert await anext(streams[0]) == b"A"
        for stream in streams:
            await stream.aclose()


@simulated(1, machine=Journal)
async def test_unread_messages_have_a_limit(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.host.service_host._UNREAD_BYTES", 2500)
    node = await cluster.leader()
    service, read = JournalService(node.raft), node.runtime.api.read_stream
    parts = [await read("", b"0", timeout=0.01) for _ in range(5)]
    waiting = asyncio.create_task(read("", b"0", timeout=10))
    await request_on(node, b"a" * 1000)
    assert (await waiting).message == b"A" * 1000
    await cluster.until(lambda: service.open_streams == 3)
    for part in parts[3:]:  # the streams that have been idle the longest are closed
        assert (await read(part.stream_id, b"", timeout=1)).message == b"A" * 1000
    for part in parts[:3]:
        with pytest.raises(RaftifyError, match="has closed the stream"):
            await read(part.stream_id, b"", timeout=1)
