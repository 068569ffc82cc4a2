"""ReadBatcher: the linearizable reads of the program that runs this node (thesis section 6.4)."""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raftify.errors import DeadlineExceeded, Overloaded, QueryFailed
from raftify.errors.timeouts import naming_timeout, timed_out
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.leader.leader_client import LeaderClient
from raftify.raft.node.shared.context import NodeContext

#: Reads share a batch only if their timeouts differ by less than this number of seconds.
_TIMEOUT_STEP: Final = 0.01
#: Maximum number of queries that are passed to the state machine's thread together.
_MAX_QUERIES: Final = 1024


@dataclass(slots=True)
class _Batch:
    """Reads that began together. `waiting` is the number of their callers that still wait."""

    deadline: float
    task: asyncio.Task[None] = field(init=False)
    index_reads: list[asyncio.Future[int]] = field(default_factory=list)
    queries: list[tuple[asyncio.Future[bytes], bytes]] = field(default_factory=list)
    waiting: int = 0


class ReadBatcher:
    """Lets concurrent reads share one request to the leader, one timer and one thread switch.

    Invariant: a batch accepts no further reads when it asks the leader. So its read index includes
    all writes that were acknowledged before any of its reads began.
    """

    def __init__(
        self, context: NodeContext, leader: LeaderClient, runner: StateMachineRunner
    ) -> None:
        self._state = context.state
        self._background = context.background
        self._limit = context.config.max_pending_requests
        self._calls = context.latencies.read
        self._leader = leader
        self._runner = runner
        #: None if the queries are answered together, on the state machine's thread.
        self._answer: Callable[[bytes], Awaitable[bytes]] | None = (
            runner.query if inspect.iscoroutinefunction(runner.state_machine.query) else None
        )
        #: The batches that still accept reads, by their timeout.
        self._open: dict[float, _Batch] = {}
        self._waiting = 0

    def answer_with(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Let `answer` replace the state machine's `query`."""
        self._answer = answer

    async def read(self, query: bytes | None, timeout: float) -> Any:
        """Return the result of `Raft.query` or, without a query, of `Raft.read_index`."""
        loop, calls = self._state.check_loop(), self._calls
        if self._waiting >= self._limit:
            with calls.measure():
                raise Overloaded(f"{self._limit} reads are pending already; retry more slowly")
        start = calls.sample(loop.time()) if calls.is_on else None  # optimized: `Calls.measure`
        batch = self._open.get(timeout // _TIMEOUT_STEP) or self._open_batch(timeout)
        future, answer = loop.create_future(), self._answer
        if query is None or answer is not None:
            batch.index_reads.append(future)
        else:
            batch.queries.append((future, query))
        self._waiting += 1
        batch.waiting += 1
        try:
            result = await future
            if query is None or answer is None:
                return result
            # A coroutine runs in the task of its caller, so that the caller can cancel it.
            async with asyncio.timeout_at(batch.deadline):
                return await answer(query)
        except TimeoutError:
            calls.errors[DeadlineExceeded.__name__] += 1
            raise timed_out("no response to the query", timeout) from None
        except BaseException as error:
            calls.count(error)
            raise
        finally:
            if start is not None:
                calls.observe(loop.time() - start)
            self._waiting -= 1
            batch.waiting -= 1
            if not batch.waiting:
                self._close(batch, timeout)
                batch.task.cancel()

    def _open_batch(self, timeout: float) -> _Batch:
        loop = asyncio.get_running_loop()
        batch = self._open[timeout // _TIMEOUT_STEP] = _Batch(loop.time() + timeout)
        batch.task = loop.create_task(self._process(batch, timeout))
        batch.task.add_done_callback(partial(self._on_done, batch, timeout))
        self._background.add(batch.task)
        return batch

    def _close(self, batch: _Batch, timeout: float) -> None:
        if self._open.get(timeout // _TIMEOUT_STEP) is batch:
            del self._open[timeout // _TIMEOUT_STEP]

    def _on_done(self, batch: _Batch, timeout: float, task: asyncio.Task[None]) -> None:
        self._close(batch, timeout)
        if error := self._state.stopped_error() if task.cancelled() else task.exception():
            futures: list[asyncio.Future[Any]] = [future for future, _ in batch.queries]
            for future in futures + batch.index_reads:
                if not future.done():
                    # A shared exception would collect the tracebacks of all callers.
                    own = copy.copy(error).with_traceback(error.__traceback__)
                    own.__cause__ = error.__cause__
                    future.set_exception(own)

    async def _process(self, batch: _Batch, timeout: float) -> None:
        self._close(batch, timeout)
        index = await self._leader.call(
            lambda leader, remaining: leader.read_index(timeout=remaining),
            timeout=timeout,
            what="the read",
            repeatable=True,
        )
        remaining = max(batch.deadline - asyncio.get_running_loop().time(), 0)
        with naming_timeout(timeout):
            await self._state.wait_for_applied(index, timeout=remaining)
        for future in batch.index_reads:
            if not future.done():
                future.set_result(index)
        while batch.queries:
            async with asyncio.timeout_at(batch.deadline):
                await self._answer_first(batch.queries)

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
