"""ServiceHost: passes requests, queries and streams to the program's `Service`, within limits."""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
    ProposalDropped,
    ProposalTooLarge,
    QueryFailed,
    RaftifyError,
    UnsupportedCommand,
)
from raftify.raft.node.apply.queries import Query, machine_queries
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.service import Caller, RequestHandler, Service, StartQuery
from raftify.raft.state_machine import AbstractStateMachine
from raftify.raft.wire.records import StreamPart

#: Seconds after the start of the node in which its program can still be about to call `serve`.
_START_SECONDS: Final = 1.0
#: Seconds for which a stream remains open while its client does not read.
_IDLE_SECONDS: Final = 30.0
#: For the messages of all streams that arrive while their clients do not read.
_UNREAD_BYTES: Final = 16 << 20
#: Seconds until the same failure of the service is logged again. A client can repeat it at will.
_LOG_INTERVAL: Final = 10.0


@dataclass(slots=True, eq=False)
class _Stream:
    messages: AsyncIterator[bytes]
    #: Takes the next message. It continues between two reads.
    step: asyncio.Task[bytes | None] | None = None
    last_read: float = 0.0
    #: The size of the message that `step` has.
    unread_bytes: int = 0


class ServiceHost:
    """Calls the service, and enforces the deadlines and the limits of its callers."""

    def __init__(self, context: NodeContext, runner: StateMachineRunner) -> None:
        self._context = context
        self._state = context.state
        self._config = config = context.config
        self._service: Service | None = None
        #: Answers all queries of this node. `serve` can replace it.
        self._answer = machine_queries(runner, context.background)
        self._has_machine_query = type(runner.state_machine).query is not AbstractStateMachine.query
        has_certificate = config.tls is not None and config.tls.node_name
        name = context.state.name if has_certificate else ""
        #: The caller of this node's program.
        self.own_program = Caller(name, is_administrator=True)
        self._is_starting = True
        self._first_tick: float | None = None
        #: The future, the deadline and the size of each request. Optimized: a finished request is
        #: removed later, so that it needs no callback.
        self._requests: deque[tuple[asyncio.Future[bytes], float, int]] = deque()
        self._request_bytes = 0
        #: The streams that wait for their client, the oldest first, and the others.
        self._idle: dict[str, _Stream] = {}
        self._reading: list[_Stream] = []
        self._no_log_until: dict[tuple[str, type], float] = {}

    def serve(self, service: Service) -> None:
        if self._service is not None:
            raise ConfigError("this node has a service already: call `serve` only once")
        self._service = service
        self._is_starting = False
        if service.start_query is not None:
            self._answer = partial(self._start_queries, service.start_query)
        self._state.notify()

    def on_tick(self) -> None:
        """Fail the requests whose deadline has passed, and close the streams without a reader."""
        now = asyncio.get_running_loop().time()
        if self._first_tick is None:
            self._first_tick = now
        elif self._is_starting and now - self._first_tick >= _START_SECONDS:
            self._is_starting = False
            self._state.notify()
        for future, deadline, _ in self._requests:
            if deadline <= now and not future.done():
                late = "the leader did not answer the request before its deadline"
                future.set_exception(DeadlineExceeded(f"{late}; it may still take effect"))
        self._requests = deque(request for request in self._requests if not request[0].done())
        self._request_bytes = sum(size for _, _, size in self._requests)
        for name in [n for n, s in self._idle.items() if now - s.last_read > _IDLE_SECONDS]:
            _close(self._idle.pop(name))

    def close(self) -> None:
        """Fail the pending requests, and close the streams: the node stops."""
        while self._requests:
            future, _, _ = self._requests.popleft()
            if not future.done():
                future.set_exception(self._state.stopped_error())
        for stream in (*self._idle.values(), *self._reading):
            _close(stream)
        self._idle.clear()

    def _no_handler(self, handler: str) -> RaftifyError:
        if self._service is not None:
            return UnsupportedCommand(
                f"the service of {self._state.label} has no `{handler}`: check the addresses"
            )
        if self._is_starting:
            return ProposalDropped(f"{self._state.label} is starting, and has no service yet")
        return UnsupportedCommand(
            f"the program of {self._state.label} has no service for this call: it runs a plain "
            "state machine. Check the addresses, or call `Raft.serve` there"
        )

    def _failure(self, method: str, kind: type[RaftifyError], error: Exception) -> RaftifyError:
        """Return the error for the caller. The text of other exceptions may be confidential."""
        if isinstance(error, RaftifyError):
            return error
        key, now = (method, type(error)), asyncio.get_running_loop().time()
        if now >= self._no_log_until.get(key, now):
            self._no_log_until[key] = now + _LOG_INTERVAL
            self._context.logger.error("`%s` of the service failed", method, exc_info=error)
        return kind(f"`{method}` of the service failed: see the log of {self._state.label}")

    # -- requests ---------------------------------------------------------------------------

    def request(
        self, data: bytes, *, timeout: float, caller: Caller | None = None
    ) -> asyncio.Future[bytes]:
        """See `NodeApi.request`."""
        loop = self._state.loop or asyncio.get_running_loop()
        deadline = loop.time() + timeout
        try:
            future = self._admit(len(data))(data, caller or self.own_program, deadline)
            if not isinstance(future, asyncio.Future) or isinstance(future, asyncio.Task):
                future = self._future_of(future)
        except Exception as error:  # noqa: BLE001 - passed to the caller
            future = loop.create_future()
            future.set_exception(self._failure("request", OutcomeUnknown, error))
        else:
            self._requests.append((future, deadline, len(data)))
            self._request_bytes += len(data)
        return future

    def _future_of(self, work: Awaitable[bytes]) -> asyncio.Future[bytes]:
        """Return a future that can be failed, unlike a task. Its end cancels `work`."""
        task = asyncio.ensure_future(work)
        future: asyncio.Future[bytes] = task.get_loop().create_future()

        def pass_on(_task: object) -> None:
            if future.done():
                return
            try:
                future.set_result(bytes(memoryview(task.result())))  # TypeError unless it is bytes
            except asyncio.CancelledError:
                future.set_exception(OutcomeUnknown("the leader's service cancelled the request"))
            except Exception as error:  # noqa: BLE001 - passed to the caller
                future.set_exception(self._failure("request", OutcomeUnknown, error))

        self._context.background.add(task)
        task.add_done_callback(pass_on)
        future.add_done_callback(lambda _: task.cancel())
        return future

    def _admit(self, size: int) -> RequestHandler:
        config, requests = self._config, self._requests
        if size > config.max_proposal_bytes:
            raise ProposalTooLarge(
                f"the request has {size} bytes; Config.max_proposal_bytes allows "
                f"{config.max_proposal_bytes}"
            )
        if not self._state.is_leader:
            raise self._context.loop_executor.not_leader()
        if self._service is None or self._service.request is None:
            raise self._no_handler("request")
        while requests and requests[0][0].done():
            self._request_bytes -= requests.popleft()[2]
        if (
            len(requests) >= config.max_pending_requests
            or self._request_bytes >= config.max_send_queue_bytes
        ):
            raise Overloaded(
                f"{len(requests)} requests with {self._request_bytes} bytes are pending already; "
                "retry more slowly"
            )
        return self._service.request

    # -- queries ----------------------------------------------------------------------------

    async def answer_queries(self, queries: list[Query]) -> None:
        """The `AnswerQueries` of this node: the `Service` answers, or else the state machine."""
        if self._is_starting and not self._has_machine_query:
            await self._state.wait_forever_until(lambda: not self._is_starting)
        await self._answer(queries)

    async def _start_queries(self, start: StartQuery, queries: list[Query]) -> None:
        """Pass all queries to the `Service`, which resolves their futures later."""
        for future, data in queries:
            if future.done():
                continue
            try:
                start(data, future)
            except Exception as error:  # noqa: BLE001 - passed to the caller
                if not future.done():
                    future.set_exception(self._failure("start_query", QueryFailed, error))
        queries.clear()

    # -- streams ----------------------------------------------------------------------------

    async def read_stream(self, stream_id: str, data: bytes, *, timeout: float) -> StreamPart:
        """See `NodeApi.read_stream`."""
        loop = asyncio.get_running_loop()
        self._context.queue.check_open()
        stream = self._idle.pop(stream_id, None) if stream_id else self._open(data)
        if stream is None:
            raise PeerUnreachable(
                f"{self._state.label} has closed the stream: it has restarted, or the client did "
                "not read for a long time"
            )
        if stream.step is None:
            stream.step = loop.create_task(self._next(stream), name="raftify-stream")
            self._context.background.add(stream.step)
        step = stream.step
        self._reading.append(stream)
        try:
            await asyncio.wait([step], timeout=timeout / 2)
            message = self._take(stream)
        except BaseException:
            _close(stream)
            raise
        finally:
            self._reading.remove(stream)
        if message is None and step.done():
            return StreamPart("", None)
        # A new id for each part: another client cannot guess it, and a repeated read is an error.
        stream_id, stream.last_read = secrets.token_hex(16), loop.time()
        self._idle[stream_id] = stream
        return StreamPart(stream_id, message)

    def _take(self, stream: _Stream) -> bytes | None:
        step = stream.step
        assert step is not None
        if step.cancelled():
            raise self._state.stopped_error()
        if step.done():
            stream.step, stream.unread_bytes = None, 0
            return step.result()
        if not self._state.leader_id:
            # This member may be cut off, so that it learns of no changes.
            raise NoLeader(f"{self._state.label} has no leader: continue on another member")
        return None

    def _open(self, data: bytes) -> _Stream:
        if self._service is None or self._service.stream is None:
            raise self._no_handler("stream")
        limit = self._config.max_client_calls  # the transport gives one caller at most half
        if len(self._reading) >= limit:
            raise Overloaded(
                f"{self._state.label} has {limit} streams already (Config.max_client_calls): "
                "share one stream in each process"
            )
        if len(self._reading) + len(self._idle) >= limit:
            _close(self._idle.pop(next(iter(self._idle))))
        try:
            return _Stream(self._service.stream(data))
        except Exception as error:  # noqa: BLE001 - passed to the caller
            raise self._failure("stream", QueryFailed, error) from None

    async def _next(self, stream: _Stream) -> bytes | None:
        try:
            message = await anext(stream.messages)
            stream.unread_bytes = len(message)
        except StopAsyncIteration:
            return None
        except Exception as error:  # noqa: BLE001 - passed to the caller
            raise self._failure("stream", QueryFailed, error) from None
        idle = self._idle
        if stream not in self._reading and (
            sum(each.unread_bytes for each in idle.values()) > _UNREAD_BYTES
        ):
            # The next read fails, so the client knows that it must open another stream.
            self._idle = {name: each for name, each in idle.items() if each is not stream}
            stream.step = None
        return message


def _close(stream: _Stream) -> None:
    if stream.step is not None:
        stream.step.cancel()
