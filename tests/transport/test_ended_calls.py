"""Calls that end early, because their caller has left or is refused."""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from grpc._cython import cygrpc  # type: ignore[attr-defined, unused-ignore]  # it has no stub

from raftify import Config
from raftify.concurrency.tasks import settle
from raftify.errors import PermissionDenied
from raftify.transport.connection.channel import Dialer, create_server, open_channel
from raftify.transport.connection.rpc_errors import RpcContext
from raftify.transport.grpc_fixes import UnaryCalls, end_stream, receive, with_workarounds
from raftify.transport.incoming.server import RaftServicer
from tests.support.simulation import virtual_time


async def test_only_failed_responses_of_a_node_are_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The failure is a rare race in gRPC, so this test does what the task of a call does."""

    async def handler(_requests: object, _context: object) -> None:
        pass

    async def call(name: str, error: Exception, *, is_own: bool) -> None:
        await (with_workarounds(handler) if is_own else handler)(None, None)
        logging.getLogger(cygrpc.__name__).error(name, exc_info=error)

    await asyncio.gather(
        call("ended", cygrpc.ExecuteBatchError(), is_own=True),
        call("bug", ValueError(), is_own=True),
        call("other server", cygrpc.ExecuteBatchError(), is_own=False),
    )
    assert caplog.messages == ["bug", "other server"]


@pytest.mark.real
@pytest.mark.parametrize("is_valid", [True, False])
async def test_a_cancelled_read_takes_its_message_from_grpc(
    is_valid: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """gRPC frees its copy of a message only in the step that then calls the deserializer."""
    taken: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def deserialize(message: bytes) -> bytes:
        taken.set_result(message)
        if not is_valid:
            raise ValueError("no task waits for this error")
        return message

    async def handler(_requests: object, context: RpcContext) -> None:
        reading = asyncio.ensure_future(context.read())
        await asyncio.sleep(0)  # the read starts
        await settle(reading)
        await context.write(b"cancelled" if reading.cancelled() else b"not cancelled")
        await asyncio.wait([taken])

    method: grpc.RpcMethodHandler[bytes, bytes] = grpc.stream_stream_rpc_method_handler(
        with_workarounds(handler), deserialize
    )
    async with _serving(method) as address, open_channel(address, Config()) as channel:
        call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream("/a/B")()
        assert await call.read() == b"cancelled"
        await call.write(b"late")
        assert await asyncio.wait_for(taken, 10) == b"late"
        assert await call.code() is grpc.StatusCode.OK
    assert caplog.messages == []


async def test_a_read_returns_in_the_iteration_after_its_message() -> None:
    """With one more iteration, a leader with a blocked event loop fell ever further behind."""
    loop = asyncio.get_running_loop()
    message: asyncio.Future[bytes] = loop.create_future()
    reading = asyncio.create_task(receive(message))
    await asyncio.sleep(0)  # the read starts
    message.set_result(b"a")
    await asyncio.sleep(0)
    assert reading.result() == b"a"


@pytest.mark.parametrize("arrives_first", [False, True])
async def test_a_read_is_cancelled_in_the_iteration_of_its_message(arrives_first: bool) -> None:
    message: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    taken = asyncio.Event()

    async def read() -> None:
        await message
        taken.set()

    reading = asyncio.create_task(receive(read()))
    await asyncio.sleep(0)  # the read starts
    steps: list[Callable[[], object]] = [partial(message.set_result, b"a"), reading.cancel]
    for step in steps if arrives_first else reversed(steps):
        step()
    await asyncio.wait_for(taken.wait(), 10)
    assert reading.cancelled()


@pytest.mark.real
@pytest.mark.parametrize("closes", [False, True])
async def test_a_cancelled_call_ends_on_the_server_and_takes_its_result_from_grpc(
    closes: bool,
) -> None:
    started, cancelled = asyncio.Event(), asyncio.Event()

    async def handler(_request: bytes, _context: RpcContext) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    async with _serving(grpc.unary_unary_rpc_method_handler(handler)) as address:
        dialer = Dialer(address, Config())
        await dialer.stub(timeout=10)
        channel = dialer._channel
        assert channel is not None
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/a/B")
        before = asyncio.all_tasks()
        call = method(b"")
        (task_of_grpc,) = asyncio.all_tasks() - before
        calling = asyncio.create_task(dialer.unary_calls.response_of(call))
        await started.wait()
        await (dialer.close() if closes else settle(calling))
        await asyncio.wait_for(cancelled.wait(), 10)
        await asyncio.wait((calling, task_of_grpc))
        await dialer.close()
    assert calling.cancelled()
    # This task frees the response. It hides a cancellation, so only the counter shows one.
    assert task_of_grpc.cancelling() == 0


@virtual_time
async def test_a_caller_does_not_wait_until_grpc_has_ended_its_call() -> None:
    """On a dead link with a full send buffer, gRPC ends a cancelled call only after seconds."""
    response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    class Call(Mock):
        def __await__(self) -> Generator[object, None, bytes]:
            return response.__await__()

    calls = UnaryCalls()
    calling: asyncio.Task[bytes] = asyncio.create_task(calls.response_of(Call()))
    await asyncio.sleep(0)  # the call starts
    calls.cancel()
    await asyncio.wait([calling], timeout=1)
    assert calling.cancelled()
    assert not response.done()


@virtual_time
async def test_a_second_cancellation_of_a_stream_leaves_no_task() -> None:
    reading = asyncio.create_task(asyncio.sleep(60))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(end_stream(Mock(), reading), 0.1)
    assert reading.done()


@pytest.mark.real
async def test_a_cancelled_stream_does_not_cancel_its_read() -> None:
    has_read = asyncio.Event()

    async def handler(_requests: object, context: RpcContext) -> None:
        await context.write(b"first")
        await asyncio.Event().wait()

    async def read() -> None:
        async for _ in call:
            has_read.set()

    async with (
        _serving(grpc.stream_stream_rpc_method_handler(handler)) as address,
        open_channel(address, Config()) as channel,
    ):
        call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream("/a/B")()
        reader = asyncio.create_task(read())
        await has_read.wait()
        await end_stream(call, reader)
    assert reader.done()
    assert reader.cancelling() == 0


@asynccontextmanager
async def _serving(method: grpc.RpcMethodHandler[bytes, bytes]) -> AsyncIterator[str]:
    """Yield the address of a server that serves `method` as "/a/B"."""
    server = create_server(Config(), (), is_peer_port=False)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("a", {"B": method})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


async def test_a_stream_that_waits_to_send_its_status_keeps_no_message() -> None:
    """The status waits for a caller that does not read, and a traceback keeps all variables."""
    references = list[weakref.ref[asyncio.Event]]()

    async def fail() -> None:
        message = asyncio.Event()
        references.append(weakref.ref(message))
        raise PermissionDenied("no role")

    async def abort(*_status: object) -> None:
        assert references[0]() is None

    servicer = RaftServicer(Mock(), Mock(config=Config()), logging.getLogger("test"), {})
    context = Mock(abort=AsyncMock(side_effect=abort), trailing_metadata=tuple)
    await servicer._run_call("QueryStream", context, {}, fail)
    context.abort.assert_awaited_once()
