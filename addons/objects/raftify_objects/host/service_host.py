"""ServiceHost: passes requests, queries and streams to the program's `Service`, within limits.

A `Service` is a set of handlers that the program registers with `ServiceCalls.serve`. They can fail
or never answer, and clients can call them at any rate. So this class adds the deadlines and the
limits, and converts the exceptions. A program calls `serve` shortly after the start of its node. So
in the first second, a node without a `Service` refuses requests and streams with a retryable error,
and later with UnsupportedCommand. In that second, queries wait for `serve` if the state machine has
no `query`.

- A request starts only on the leader. Without an answer, it fails at the first tick after its
  deadline, but may still take effect. If the handler has returned a coroutine or a task, that is
  cancelled at the same time.
- All queries of the node pass `answer_queries`. They go to the `Service` if it has `start_query`,
  and otherwise to the state machine. `ReadBatcher` has their limits, and obtains their read index.
  Queries also wait for `HashCheck`, which compares digests of the members' states. They wait
  until its check at the node's start has passed, and while this node's state is known to differ.
  The queries of a `Service` also wait while a damaged state is rebuilt.
- A stream runs on any member. The client fetches each message with a call of `read_stream`. Between
  two such calls, the stream is *idle*.

Example of a stream: a client calls `read_stream` without an id, and with a timeout of 10 s. The
host creates the iterator, and starts a task that takes its next message. After half of the timeout
there is none, so the client gets only an id, and calls again with it. The task has continued
meanwhile. Its message is returned together with a new id. If the client does not call for 30 s, the
stream is closed.

Invariants:

- The pending requests have two limits: `Config.max_pending_requests` requests, and
  `Config.max_send_queue_bytes` bytes. A request is refused with Overloaded unless its *share* uses
  less of each limit than remains free. So one share gets about half.
- This node's program and each `Caller` have one share for small requests, and one for large ones.
  Many processes can be the same `Caller`. The large requests of one of them do not keep out the
  small requests of the others, and the transport limits the number of its small ones.
- A request above `Config.max_proposal_bytes` is refused with ProposalTooLarge.
- At most `Config.max_client_calls` streams are open. A further stream replaces the one that has
  been idle the longest, or is refused if none is idle. While the unread messages of all idle
  streams exceed 16 MiB, the streams that have been idle the longest lose their message and are
  closed.
- A stream never skips a message. Each id is valid for one read, and the read of a closed stream
  fails. A read also fails if it has no message and this node has no leader.
- An exception that a handler raises fails only its call. Unless it is a RaftifyError, the caller
  does not get its text, and it is logged, at most once in 10 s for each handler and class. An
  exception that a handler sets on a future is passed on unchanged.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftify.callers import Caller, response_bytes
from raftify.core.types import INVALID_ID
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
from raftify.node.apply.queries import AnswerQueries, Query
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.context import NodeContext
from raftify.state_machine import AbstractStateMachine
from raftify.wire.records import StreamPart
from raftify_objects.host.service import Service, StartQuery, StartRequest

#: Seconds in which the program can still be about to call `serve`. They count from the first known
#: leader, because the program can wait for one.
_START_SECONDS: Final = 1.0
_LATE_REQUEST: Final = (
    "the leader did not answer the request before its deadline, and it may still take effect"
)
_SLOW_REQUEST: Final = (
    "the leader has too much work, or no answer from a majority of the members. `raftify-cli "
    "status` shows which members are down or slow"
)
#: Seconds for which a stream remains open while its client does not read.
_IDLE_SECONDS: Final = 30.0
#: Maximum bytes of the messages that all streams hold while their clients do not read.
_UNREAD_BYTES: Final = 16 << 20
#: Seconds until an exception of the same handler and class is logged again. Without this limit, a
#: client could fill the log.
_LOG_INTERVAL: Final = 10.0
#: The bytes of the largest small request.
_SMALL_BYTES: Final = 4096


@dataclass(slots=True)
class _Usage:
    """The number of some pending requests, and their bytes."""

    count: int = 0
    size: int = 0


@dataclass(slots=True, eq=False)
class _Stream:
    """An open stream of a client."""

    #: The iterator that `Service.stream` has returned.
    messages: AsyncIterator[bytes]
    #: The task that takes the next message. Its result is None at the iterator's end. The task
    #: continues between two reads, because a cancellation would end the iterator.
    step: asyncio.Task[bytes | None] | None = None
    #: The time of the event loop at which the last read ended.
    last_read: float = 0.0
    #: The size of the message that `step` has taken and that the client has not yet received.
    unread_bytes: int = 0


class ServiceHost:
    """Calls the handlers of the `Service`, and enforces the deadlines and the limits."""

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        answer: AnswerQueries,
        own_program: Caller,
    ) -> None:
        self._context = context
        self._state = context.state
        self._config = context.config
        self._service: Service | None = None
        self._condition = runner.condition
        #: Answers all queries of this node. `serve` can replace it.
        self._answer = answer
        self._has_machine_query = type(runner.state_machine).query is not AbstractStateMachine.query
        #: The `Caller` for the requests that this node's program makes.
        self._own_program = own_program
        #: True until `serve` is called, or until `_START_SECONDS` after `_first_tick`.
        self._is_starting = True
        #: The time of the first tick at which the node knew a leader.
        self._first_tick: float | None = None
        #: The call of `Service.stop`.
        self._stopping: asyncio.Task[None] | None = None
        #: The future, the deadline, the size in bytes and the share of each request, the oldest
        #: first. A finished request is removed by a later request or tick, which saves a callback.
        #: Until then, it counts for the limits.
        self._requests: deque[tuple[asyncio.Future[bytes], float, int, _Usage]] = deque()
        self._request_bytes = 0
        #: The shares, by their caller (None for this node's program) and by "is small".
        self._shares = defaultdict[tuple[Caller | None, bool], _Usage](_Usage)
        #: The streams that wait for their client's next read, by id, the oldest first.
        self._idle: dict[str, _Stream] = {}
        #: The streams with a running call of `read_stream`.
        self._reading: list[_Stream] = []
        #: By handler and class of exception: the time of the event loop for the next log line.
        self._no_log_until: dict[tuple[str, type], float] = {}

    def serve(self, service: Service) -> None:
        """See `ServiceCalls.serve`."""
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
            if self._state.leader_id != INVALID_ID:
                self._first_tick = now
        elif self._is_starting and now - self._first_tick >= _START_SECONDS:
            self._is_starting = False
            self._state.notify()
        requests = self._requests
        self._requests = deque()
        for request in requests:
            future, deadline, size, share = request
            if deadline <= now and not future.done():
                cause = self._state.explain_delay(_SLOW_REQUEST)
                future.set_exception(DeadlineExceeded(f"{_LATE_REQUEST}: {cause}"))
            if future.done():
                self._release(size, share)
            else:
                self._requests.append(request)
        for key in [key for key, share in self._shares.items() if not share.count]:
            del self._shares[key]
        for name in [n for n, s in self._idle.items() if now - s.last_read > _IDLE_SECONDS]:
            _close(self._idle.pop(name))

    @property
    def is_stopping(self) -> bool:
        """True while `Service.stop` runs."""
        return self._stopping is not None and not self._stopping.done()

    async def stop(self) -> None:
        """Run `Service.stop` for a limited time. A second call waits for the first one."""
        state = self._state
        if self._service is None or self._service.stop is None:
            return
        if self._stopping is None:
            self._stopping = asyncio.create_task(_await(self._service.stop))
            self._stopping.add_done_callback(lambda _: state.notify())
            self._context.background.add(self._stopping, "stop the service")
            state.notify()
        try:
            with suppress(RaftifyError):
                await state.wait_until(
                    lambda: not self.is_stopping or not state.leader_id,
                    timeout=self._context.config.shutdown_timeout,
                    what="the stop of the service",
                )
        finally:
            self._stopping.cancel()

    def close(self) -> None:
        """Fail the pending requests, and close the streams: the node stops."""
        while self._requests:
            future, *_ = self._requests.popleft()
            if not future.done():
                future.set_exception(self._state.interrupted_error())
        for stream in (*self._idle.values(), *self._reading):
            _close(stream)
        self._idle.clear()

    def _no_handler(self, handler: str) -> RaftifyError:
        """Return the error for a call whose `handler` is missing. It is retryable at the start."""
        if self._service is not None:
            return UnsupportedCommand(
                f"the service of {self._state.label} has no `{handler}`: that member runs an older "
                "release of the program, or another program. Wait until it has the new release, or "
                "check the addresses"
            )
        if self._is_starting:
            return ProposalDropped(f"{self._state.label} is starting, and has no service yet")
        return UnsupportedCommand(
            f"the program of {self._state.label} has no service for this call: it runs a plain "
            "state machine. Check the addresses"
        )

    def _failure(self, method: str, kind: type[RaftifyError], error: Exception) -> RaftifyError:
        """Return the error for the caller of the handler `method`, which has raised `error`.

        A RaftifyError is passed on. The text of another exception may be confidential, so it is
        logged, and the caller gets a `kind` without that text.
        """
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
        size = len(data)
        share = self._shares[caller, size <= _SMALL_BYTES]
        try:
            future = self._admit(size, share)(data, caller or self._own_program, deadline)
            if not isinstance(future, asyncio.Future) or isinstance(future, asyncio.Task):
                future = self._future_of(future)
        except Exception as error:  # noqa: BLE001 - passed to the caller
            future = loop.create_future()
            future.set_exception(self._failure("request", OutcomeUnknown, error))
        else:
            self._requests.append((future, deadline, size, share))
            self._request_bytes += size
            share.count += 1
            share.size += size
        return future

    def _release(self, size: int, share: _Usage) -> None:
        """Stop counting a request of `size` bytes that was removed from `_requests`."""
        self._request_bytes -= size
        share.count -= 1
        share.size -= size

    def _future_of(self, work: Awaitable[bytes]) -> asyncio.Future[bytes]:
        """Return a plain future with the outcome of `work`. The end of the future cancels `work`.

        The node sets an exception at the deadline, and a task does not allow that.
        """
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

    def _admit(self, size: int, share: _Usage) -> StartRequest:
        """Return the handler for a request of `size` bytes, or raise the reason to refuse it."""
        config = self._config
        requests = self._requests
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
            _, _, finished_size, finished_share = requests.popleft()
            self._release(finished_size, finished_share)
        if (
            share.count >= config.max_pending_requests - len(requests)
            or share.size >= config.max_send_queue_bytes - self._request_bytes
        ):
            raise Overloaded(
                f"{len(requests)} requests with {self._request_bytes} bytes are pending already, "
                f"and {share.count} with {share.size} bytes are in the share of this one; retry "
                "more slowly"
            )
        return self._service.request

    # -- queries ----------------------------------------------------------------------------

    async def answer_queries(self, queries: list[Query]) -> None:
        """The `AnswerQueries` of this node: the `Service` answers, or else the state machine."""
        if self._is_starting and not self._has_machine_query:
            await self._state.wait_forever_until(lambda: not self._is_starting)
        await self._answer(queries)

    async def _start_queries(self, start_query: StartQuery, queries: list[Query]) -> None:
        """Pass all queries to the `Service`, which resolves their futures later."""
        # `HashCheck` checks this node's state against the agreed digests, at the start and
        # then periodically. No query may read the state before the first check, or after a check
        # has found a difference. The runner delays the queries of the state machine for that
        # reason, but the `Service` does not use the runner.
        while not self._condition.may_read:
            await self._condition.wait_for_verdict()
            await self._state.wait_forever_until(lambda: not self._condition.damage)
        for future, data in queries:
            if future.done():
                continue
            try:
                start_query(data, future)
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
            # Respond well before the caller's deadline, also without a message. Otherwise the
            # caller would get a timeout, and a stream would end only because it has no new message.
            await asyncio.wait([step], timeout=timeout / 2)
            message = self._take(stream)
        except BaseException:
            _close(stream)
            raise
        finally:
            self._reading.remove(stream)
        if message is None and step.done():
            return StreamPart("", None)  # the iterator has ended
        # A new id for each part: another client cannot guess it, and a repeated read is an error.
        stream_id = self._context.new_stream_id()
        stream.last_read = loop.time()
        self._idle[stream_id] = stream
        return StreamPart(stream_id, message)

    def _take(self, stream: _Stream) -> bytes | None:
        """Return the next message, or None if there is none yet or the iterator has ended."""
        step = stream.step
        assert step is not None
        if step.cancelled():
            raise self._state.stopped_error()
        if step.done():
            stream.step = None
            stream.unread_bytes = 0
            return step.result()
        if not self._state.leader_id:
            # This member may be cut off from the others. Its stream would then be silent forever.
            raise NoLeader(f"{self._state.label} has no leader: continue on another member")
        return None

    def _open(self, data: bytes) -> _Stream:
        """Create a stream. At the limit, close the stream that has been idle the longest."""
        if self._service is None or self._service.stream is None:
            raise self._no_handler("stream")
        # An idle stream may have lost its client, so it must make way for a new one.
        limit = self._config.max_client_calls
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
        """Take the next message from the iterator; return None at its end."""
        try:
            message = response_bytes(await anext(stream.messages), "stream")
            stream.unread_bytes = len(message)
        except StopAsyncIteration:
            return None
        except Exception as error:  # noqa: BLE001 - passed to the caller
            raise self._failure("stream", QueryFailed, error) from None
        if stream not in self._reading:
            self._limit_unread()
        return message

    def _limit_unread(self) -> None:
        """Drop the oldest idle streams with a message, until the rest fits into `_UNREAD_BYTES`.

        A client that still reads has been idle only briefly, so it keeps its stream. The next read
        of a dropped stream fails, so its client knows that it must open another one.
        """
        excess = sum(stream.unread_bytes for stream in self._idle.values()) - _UNREAD_BYTES
        for name, stream in [*self._idle.items()] if excess > 0 else ():
            if stream.unread_bytes and excess > 0:
                excess -= stream.unread_bytes
                stream.step = None
                del self._idle[name]


def _close(stream: _Stream) -> None:
    """Cancel the step of `stream`. Python ends the iterator when its last reference is gone."""
    if stream.step is not None:
        stream.step.cancel()


async def _await(function: Callable[[], Awaitable[object]]) -> None:
    await function()
