"""ReadBatcher: lets concurrent reads share their work (thesis section 6.4)."""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raftify.errors import DeadlineExceeded, Overloaded, QueryFailed, RaftifyError
from raftify.errors.timeouts import naming_timeout, timed_out
from raftify.raft.latency import Calls
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.shared.context import NodeContext

#: Reads share a batch only if their timeouts differ by less than this number of seconds.
_TIMEOUT_STEP: Final = 0.01
#: Maximum number of queries that are passed to the state machine's thread together.
_MAX_QUERIES: Final = 1024
#: Seconds for which a batch collects reads while the previous one waits for its read index. A round
#: costs each member as much as dozens of reads.
_COLLECT_SECONDS: Final = 0.01

_Answer = Callable[[bytes], Awaitable[bytes]]
#: Starts a query, and later resolves its future.
_Start = Callable[[bytes, asyncio.Future[bytes]], None]


@dataclass(slots=True, eq=False)
class _Batch:
    """Reads that began together. `waiting` is the number of their callers that still wait."""

    deadline: float
    timeout: float
    task: asyncio.Task[None] = field(init=False)
    #: The reads that need only the index, with the query that their caller then answers.
    index_reads: list[tuple[asyncio.Future[int], bytes | None]] = field(default_factory=list)
    queries: list[tuple[asyncio.Future[bytes], bytes]] = field(default_factory=list)
    waiting: int = 0
    #: The futures that `start` has returned. They count as waiting until `_release_started`.
    started: list[asyncio.Future[bytes]] = field(default_factory=list)
    #: Replaces the state machine for `queries`.
    start: _Start | None = None
    #: The tasks that run a coroutine for a query, and one timer for all of them.
    answering: dict[asyncio.Task[Any], bytes] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None
    #: The errors for the tasks that `interrupt` has cancelled.
    errors: dict[asyncio.Task[Any], Exception] = field(default_factory=dict)

    def reads(self) -> list[tuple[asyncio.Future[Any], bytes | None]]:
        return [*self.index_reads, *self.queries]

    async def answer(self, answer: _Answer, query: bytes) -> bytes:
        """Like `asyncio.timeout_at(deadline)` around `answer`, which costs as much as a read."""
        task = asyncio.current_task()
        assert task is not None
        if self.timer is None:
            self.timer = task.get_loop().call_at(self.deadline, self._expire)
        self.answering[task], cancelling = query, task.cancelling()
        try:
            return await answer(query)
        except asyncio.CancelledError:
            if task in self.errors and task.cancelling() <= cancelling + 1:
                raise self.errors[task] from None
            raise
        finally:
            if self.answering.pop(task, None) is None:
                del self.errors[task]
                task.uncancel()

    def interrupt(self, task: asyncio.Task[Any], error: Exception) -> None:
        del self.answering[task]
        self.errors[task] = error
        task.cancel()

    def _expire(self) -> None:
        self.timer = None
        for task in list(self.answering):
            self.interrupt(task, TimeoutError())


class ReadBatcher:
    """Lets concurrent reads share one request to the leader, one timer and one thread switch.

    Invariant: a batch accepts no further reads when it asks the leader. So its read index includes
    all writes that were acknowledged before any of its reads began.
    """

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        read_index: Callable[[float], Awaitable[int]] | None,
        calls: Calls | None = None,
    ) -> None:
        """Create a batcher.

        Args:
            read_index: requests a read index within a timeout. None: the reads are stale.
            calls: records the reads. None: the transport does.
        """
        self._state = context.state
        self._background = context.background
        self._limit = context.config.max_pending_requests
        self._calls = calls or Calls()
        self._read_index = read_index
        self._runner = runner
        #: None if the queries are answered together, on the state machine's thread.
        self._answer: _Answer | None = (
            runner.query if inspect.iscoroutinefunction(runner.state_machine.query) else None
        )
        #: The batches that still accept reads, by their timeout.
        self._open: dict[float, _Batch] = {}
        #: All batches that have a waiting caller.
        self._batches: dict[_Batch, None] = {}
        #: Done when the latest request for a read index has ended.
        self._round: asyncio.Future[None] | None = None
        self._waiting = 0

    async def read_index(self, timeout: float) -> int:
        """See `Raft.read_index`. It also waits for the repair of a wrong or damaged state."""
        runner, end = self._runner, asyncio.get_running_loop().time() + timeout
        index: int = await self.read(None, timeout)
        if not runner.condition.may_read:
            with naming_timeout(timeout):
                await self._state.wait_until(
                    lambda: runner.condition.may_read,
                    timeout=max(end - asyncio.get_running_loop().time(), 0),
                    what="the repair of this node's state",
                )
        return index

    def answer_with(self, answer: _Answer) -> None:
        """Let `answer` replace the state machine's `query`."""
        self._answer = answer

    def fail_waiting(self, make_error: Callable[[], RaftifyError], *, coroutines: bool) -> None:
        """Fail the reads, except the state machine's running query and its copies.

        Args:
            coroutines: also interrupt the queries whose coroutine has started.
        """
        running = self._runner.running
        kept = None if running is None else running.query
        for batch in self._batches:
            for future, query in batch.reads():
                if query != kept and not future.done():
                    future.set_exception(make_error())
            for task, query in list(batch.answering.items()):
                if coroutines and query != kept:
                    batch.interrupt(task, make_error())

    def on_tick(self) -> None:
        """Release the ended queries of `start` in slow batches. No limit counts their bytes."""
        for batch in list(self._batches):
            batch.queries[:] = [(f, b"" if f.done() else query) for f, query in batch.queries]
            self._release_started(batch)

    def start(self, query: bytes, timeout: float, start: _Start | None) -> asyncio.Future[bytes]:
        """Like `read`, but it needs no task. Without `start`, a plain `query` must answer."""
        future: asyncio.Future[bytes] = self._state.check_loop().create_future()
        if self._waiting >= self._limit:
            future.set_exception(self._overloaded())
            return future
        batch = self._open.get(timeout // _TIMEOUT_STEP) or self._open_batch(timeout)
        batch.queries.append((future, query))
        batch.started.append(future)
        batch.start = start
        self._waiting += 1
        batch.waiting += 1
        return future

    def _overloaded(self) -> Overloaded:
        return Overloaded(f"{self._limit} reads are pending already; retry more slowly")

    async def read(self, query: bytes | None, timeout: float, answer: _Answer | None = None) -> Any:
        """Return the result of `Raft.query` or, without a query, of `Raft.read_index`.

        Args:
            answer: like `answer_with`, for this query.
        """
        loop, calls = self._state.check_loop(), self._calls
        if self._waiting >= self._limit:
            with calls.measure():
                raise self._overloaded()
        start = calls.sample(loop.time()) if calls.is_on else None  # optimized: `Calls.measure`
        batch = self._open.get(timeout // _TIMEOUT_STEP) or self._open_batch(timeout)
        future, answer = loop.create_future(), answer or self._answer
        if query is None or answer is not None:
            batch.index_reads.append((future, query))
        else:
            batch.queries.append((future, query))
        self._waiting += 1
        batch.waiting += 1
        try:
            result = await future
            if query is None or answer is None:
                return result
            # A coroutine runs in the task of its caller, so that the caller can cancel it.
            return await batch.answer(answer, query)
        except TimeoutError:
            calls.errors[DeadlineExceeded.__name__] += 1
            raise timed_out("no response to the query", timeout) from None
        except BaseException as error:
            calls.count(error)
            raise
        finally:
            if start is not None:
                calls.observe(loop.time() - start)
            self._release(batch, 1)

    def _release(self, batch: _Batch, count: int) -> None:
        self._waiting -= count
        batch.waiting -= count
        if not batch.waiting:
            self._close(batch)
            del self._batches[batch]
            batch.task.cancel()
            if batch.timer is not None:
                batch.timer.cancel()

    def _release_started(self, batch: _Batch) -> None:
        pending = [future for future in batch.started if not future.done()]
        if count := len(batch.started) - len(pending):
            batch.started = pending
            self._release(batch, count)

    def _open_batch(self, timeout: float) -> _Batch:
        loop = asyncio.get_running_loop()
        batch = self._open[timeout // _TIMEOUT_STEP] = _Batch(loop.time() + timeout, timeout)
        self._batches[batch] = None
        batch.task = loop.create_task(self._process(batch, timeout))
        batch.task.add_done_callback(partial(self._on_done, batch))
        self._background.add(batch.task)
        return batch

    def _close(self, batch: _Batch) -> None:
        if self._open.get(batch.timeout // _TIMEOUT_STEP) is batch:
            del self._open[batch.timeout // _TIMEOUT_STEP]

    def _on_done(self, batch: _Batch, task: asyncio.Task[None]) -> None:
        self._close(batch)
        if error := self._state.stopped_error() if task.cancelled() else task.exception():
            if type(error) is TimeoutError:
                error = timed_out("no response to the query", batch.timeout)
            for future in [future for future, _ in batch.reads()] + batch.started:
                if not future.done():
                    # A shared exception would collect the tracebacks of all callers.
                    own = copy.copy(error).with_traceback(error.__traceback__)
                    own.__cause__ = error.__cause__
                    future.set_exception(own)
        self._release_started(batch)

    async def _process(self, batch: _Batch, timeout: float) -> None:
        loop, index = asyncio.get_running_loop(), 0
        if self._round is not None and not self._round.done():
            await asyncio.wait([self._round], timeout=min(_COLLECT_SECONDS, timeout / 10))
        self._close(batch)
        if self._read_index is not None:
            self._round = own_round = loop.create_future()
            with naming_timeout(timeout):
                try:
                    index = await self._read_index(max(batch.deadline - loop.time(), 0))
                finally:
                    own_round.set_result(None)
                remaining = max(batch.deadline - loop.time(), 0)
                await self._state.wait_for_applied(index, timeout=remaining)
        for future, _ in batch.index_reads:
            if not future.done():
                future.set_result(index)
        if batch.start is not None:
            _start_all(batch.queries, batch.start)
            async with asyncio.timeout_at(batch.deadline):
                # Usually only the last one needs a callback.
                while last := next((f for f in reversed(batch.started) if not f.done()), None):
                    await asyncio.wait([last])
        while batch.queries:
            async with asyncio.timeout_at(batch.deadline):
                await self._answer_first(batch.queries)
            if batch.queries:
                self._release_started(batch)

    async def _answer_first(self, queries: list[tuple[asyncio.Future[bytes], bytes]]) -> None:
        """Resolve the first queries, and remove them from the list."""
        pending = [read for read in queries[:_MAX_QUERIES] if not read[0].done()]
        results: list[bytes | QueryFailed] = []
        try:
            await self._runner.query_some([query for _, query in pending], results)
        finally:  # also if a slow query exceeds the deadline
            for (future, _), result in zip(pending, results, strict=False):
                if future.done():
                    continue
                if isinstance(result, bytes):
                    future.set_result(result)
                else:
                    future.set_exception(result)
        queries[:_MAX_QUERIES] = pending[len(results) :]


def _start_all(queries: list[tuple[asyncio.Future[bytes], bytes]], start: _Start) -> None:
    for future, query in queries:
        if not future.done():
            start(query, future)
    queries.clear()
