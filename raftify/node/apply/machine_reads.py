"""MachineReads: the calls of a state machine that do not change its state.

These are `query`, `digest`, `encode`, and the functions of `read` and `wait_for`. An exception in
such a call concerns only its caller, who gets QueryFailed or the exception of its own function.

Example: the applier passes the entries 7 to 500, and a query arrives. After 20 ms, `apply` has
reached entry 90, and frees the lock. The query gets the lock, and sees the state at index 90. The
applier then passes the entries from 91 on.

Invariants:

- No read sees the state of an `apply` or `restore` that has raised or was cancelled. It waits for
  the undo, or fails.
- If `CallChecks` finds that a read has changed the state, no other call sees that state.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from hashlib import blake2b
from typing import Any, Final, Literal, TypeVar, cast

from raftify.concurrency.threads import Executors, SerialExecutor
from raftify.entries.outcomes import details_of
from raftify.entries.time_source import NO_SOURCE, TimeSource
from raftify.errors import ConfigError, NodeStopped, QueryFailed, RaftifyError, RejectEntry
from raftify.errors.reasons import decode_reason, encode_reason
from raftify.errors.timeouts import timed_out
from raftify.errors.tracebacks import place_of
from raftify.node.apply.machine_calls import Work, run_to_end
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.call_records import FAILURES, CallRecords, raise_if_cancelled
from raftify.node.shared.condition import Phase
from raftify.node.shared.machine_call import StateMachineCall
from raftify.state_machine import (
    AbstractStateMachine,
    StateView,
    has_default_encode,
    query_in_bytes,
)

T = TypeVar("T")
#: The result and the exception of a function of `Raft.read`. A future cannot hold each exception.
ReadOutcome = tuple[object, BaseException | None]

#: Seconds after which `query_some` starts no further query.
_QUERY_SECONDS: Final = 0.002
#: The calls that get the present time. It would make a digest or a snapshot differ between members.
_READS: Final = ("query", "read", "wait_for")
#: The seconds between two tracebacks with one class and place. Each query can fail.
_LOG_SECONDS: Final = 60.0
_READ_INTERRUPTED: Final = "the node has stopped during the read"


class MachineReads:
    """Makes the reads of one state machine.

    Args:
        on_changed: is called when a read has made the state `Phase.DIRTY`.
        present: gives `now` to the reads.
    """

    def __init__(
        self,
        runner: StateMachineRunner,
        executors: Executors,
        on_changed: Callable[[], None],
        logger: logging.Logger,
        present: TimeSource = NO_SOURCE,
    ) -> None:
        machine = self.state_machine = runner.state_machine
        self.checks = runner.checks
        self._calls = runner.calls
        self._condition = runner.condition
        self._on_changed = on_changed
        self._logger = logger
        #: The time from which each failure is logged again, by its class and place.
        self._next_logs: dict[str, float] = {}
        self._present = present
        #: The number of reads that wait for the running call.
        self.waiting = 0
        has_views = machine.has_views and not inspect.iscoroutinefunction(machine.query)
        #: The threads for the queries in views. There are none for a state machine without views.
        self.readers = executors.readers if has_views else ()
        #: `close` has called `interrupt_reads`, so the error of a read can have that cause.
        self._has_interrupted = False
        # A note cannot tell the changes of a query from those of an entry that runs beside it.
        checked_query = None if self.readers else self.checks.checked_query()
        self._query = query_in_bytes(machine, checked_query)

    async def query(self, data: bytes) -> bytes:
        """Return the state machine's response to a query, or raise QueryFailed."""
        return await self._read("query", self._query, data)

    async def read(
        self, function: Callable[[Any], object], deadline: float, timeout: float
    ) -> object:
        """Call `function` between two entries of an `async def apply`; see `Raft.read`.

        Only a step that can wait gets a timer, because that costs more than a usual read.
        """
        try:
            if self._calls.lock.is_free() and not self._condition.is_undoing:
                await self._begin_read("read")
            else:
                await _until(deadline, timeout, self._begin_read("read"))
            try:
                with self._calls.current:
                    with self.checks.reading(function):
                        result = function(self.state_machine)
                        if inspect.isawaitable(result):
                            result = await _until(deadline, timeout, result)
                    return self._copy_result(result)
            finally:
                self._end_read()
        except Exception as error:
            if self._has_interrupted:
                raise NodeStopped(_READ_INTERRUPTED) from error
            raise

    def _outcome_of(self, function: Callable[[Any], object]) -> ReadOutcome:
        """Like `read`, for a plain `apply`. It runs on the thread, inside `query_some`."""
        try:
            with self.checks.reading(function):
                result = function(self.state_machine)
            return self._copy_result(result), None
        except BaseException as error:  # noqa: BLE001 - passed to the caller
            if not (self._has_interrupted and isinstance(error, Exception)):
                return None, error
            stop = NodeStopped(_READ_INTERRUPTED)
            stop.__cause__ = error
            return None, stop

    def _copy_result(self, result: object) -> object:
        if inspect.iscoroutine(result):
            result.close()
            raise ConfigError("`apply` is a plain `def`, so `read` needs a plain function, too")
        return self.state_machine.copy_result(result)

    async def run_read(self, name: str, work: Callable[[], Work[T]], *, on_loop: bool) -> T:
        """Run `work` between two entries. On the thread, it must not wait."""
        if not on_loop:
            return await self._read_on_thread(name, lambda: run_to_end(work()))
        await self._begin_read(name)
        try:
            with self._calls.current:
                return await work()
        finally:
            self._end_read()

    async def query_some(
        self,
        name: Literal["query", "read"],
        select: Callable[[], Sequence[Any]],
        results: list[Any],
    ) -> asyncio.Future[None]:
        """Start calls of a plain `query` on the thread, and return the future of their end.

        If this takes long, the remaining queries are left out, so that entries can be applied.
        Do not cancel the future, because its end releases the lock.

        Args:
            name: for "read", each query is a function of `Raft.read`, and gets a `ReadOutcome`.
            select: returns the queries. It is called when the state machine is free.
            results: the thread adds the response or the error of each query.
        """

        answer: Callable[[Any], object] = self.answer if name == "query" else self._outcome_of

        def run(queries: Sequence[object]) -> None:
            clock = self._calls.thread.clock
            end = clock() + _QUERY_SECONDS
            for query in queries:
                results.append(answer(query))
                if clock() > end or self.checks.has_changed_by_read:
                    break

        await self._begin_read(name)
        if queries := select():
            return self._start_read(partial(run, queries))
        self._calls.lock.release()
        ended = asyncio.get_running_loop().create_future()
        ended.set_result(None)
        return ended

    def answer(self, data: bytes, view: StateView | None = None) -> bytes | RaftifyError:
        """Call a plain `query` on the current thread, and return its response or its error."""
        if view is None:
            self._calls.current.query = data
        try:
            result: object = view.run(partial(self._query, data)) if view else self._query(data)
        except FAILURES as error:
            result = error
        if self._has_interrupted:  # the client then asks another member
            return NodeStopped("the node has stopped during the query")
        return result if type(result) is bytes else self._response("query", result)

    async def start_in_view(
        self, reader: SerialExecutor, select: Callable[[], Callable[[StateView], None]]
    ) -> asyncio.Future[None]:
        """Open a view on `reader`, and start some work in it. Return the future of its end.

        Args:
            select: returns the work. It is called when the state machine is free. Do not cancel
                the future, because the view is closed at the end of the work.
        """
        machine = self.state_machine
        opened: list[StateView | BaseException] = []

        def open_view() -> None:
            try:
                opened.append(machine.open_view())
            except FAILURES as error:
                opened.append(error)

        def work_in_view(work: Callable[[StateView], None]) -> None:
            view = opened.pop()
            if isinstance(view, BaseException):
                raise cast("QueryFailed", self._response("open_view", view))
            with closing(view):
                work(view)

        await self._begin_read("query")
        try:
            work = select()
            opening = reader.run(self._calls.current.run, open_view)
        except BaseException:
            self._calls.lock.release()
            raise
        opening.add_done_callback(self._on_read)
        # No other work waits for this call, so its duration is no fault.
        call = StateMachineCall(machine, CallRecords(reader.clock), "query")
        call.source = self._present
        return reader.run(call.run, work_in_view, work)

    @property
    def has_digest(self) -> bool:
        """Return True if the state machine implements `digest`."""
        return type(self.state_machine).digest is not AbstractStateMachine.digest

    @property
    def digest_seconds(self) -> float:
        """The duration of the last digest with the choice of its sample, or 0."""
        return sum(
            self._calls.records.seconds.get(name, 0.0) for name in ("choose_sample", "digest")
        )

    async def choose_sample(self) -> bytes:
        """Return the sample for the next comparison, or raise QueryFailed."""
        machine = self.state_machine
        if type(machine).choose_sample is AbstractStateMachine.choose_sample:
            return b""
        return await self._read("choose_sample", machine.choose_sample)

    async def digest(self, index: int, sample: bytes = b"") -> bytes:
        """Return 16 bytes that identify the state at the current `index`, or raise QueryFailed."""
        machine = self.state_machine
        machine.entry_index = index
        method = partial(machine.digest_of_sample, sample) if sample else machine.digest
        digest = await self._read("digest", method)
        if self._condition.phase is Phase.DIRTY:
            return b""  # a read has come first, and has changed the state
        # A state machine can return its complete state. That must not leave this node.
        return blake2b(digest, digest_size=16).digest()

    async def encode(self) -> bytes:
        """Return the encoded state machine, or raise QueryFailed."""
        machine = self.state_machine
        is_coroutine = has_default_encode(machine) and inspect.iscoroutinefunction(machine.snapshot)
        return await self._read("encode", machine.snapshot if is_coroutine else machine.encode)

    def close(self) -> None:
        """End the reads that wait for an undo or that run, because the node stops."""
        self._condition.close()
        machine = self.state_machine
        if type(machine).interrupt_reads is not AbstractStateMachine.interrupt_reads:
            self._has_interrupted = True
            try:
                machine.interrupt_reads()
            except Exception as error:  # noqa: BLE001 - the node must stop anyway
                self._calls.records.record_failure("interrupt_reads", error)

    async def _read(self, operation: str, method: Callable[..., object], *args: bytes) -> bytes:
        """Call a method that does not change the state. Its exceptions do not stop the node."""
        try:
            if inspect.iscoroutinefunction(method):
                await self._begin_read(operation, *args)
                try:
                    with self._calls.current:
                        result: object = await method(*args)
                finally:
                    self._end_read()
            else:
                result = await self._read_on_thread(operation, method, *args)
        except NodeStopped:
            raise
        except FAILURES as error:
            raise_if_cancelled(error)
            result = error
        response = self._response(operation, result)
        if isinstance(response, QueryFailed):
            raise response
        return response

    def _response(self, operation: str, result: object) -> bytes | QueryFailed:
        """Convert the result or the exception of a read to its response or to a QueryFailed."""
        if isinstance(result, bytes | bytearray | memoryview):
            return bytes(result)
        name = f"{operation} of {self._calls.class_name}"
        if not isinstance(result, BaseException):
            mistake = f"returned {type(result).__name__}, not bytes"
            self._calls.records.record_fault(operation, f"has {mistake}")
            return QueryFailed(f"{name} {mistake}")
        place = place_of(result)
        text = f"{name} raised {type(result).__name__}{place and f' at {place}'}"
        if not isinstance(result, RejectEntry | QueryFailed | NotImplementedError):  # intended
            self._calls.records.record_failure(operation, result)
            self._log_failure(text, result)
            text += " (see the log of the node)"
        # Other texts can contain stored data. Without a place, the method is that of a base class.
        is_missing = isinstance(result, NotImplementedError) and not place
        shows_text = is_missing or isinstance(result, RaftifyError)
        failure = QueryFailed(f"{text}: {result}" if shows_text else text)
        failure.__cause__ = result
        if isinstance(result, RejectEntry):
            failure._details = details_of(result)
        return failure._with_reason(decode_reason(encode_reason(result)))

    def _log_failure(self, text: str, error: BaseException) -> None:
        """Log the traceback, which the caller does not get. This can run on any thread."""
        now = self._calls.records.clock()
        if now >= self._next_logs.get(text, now):
            self._next_logs[text] = now + _LOG_SECONDS
            self._logger.warning("%s", text, exc_info=error)

    async def _read_on_thread(self, operation: str, method: Callable[..., T], *args: bytes) -> T:
        """Call `method` on the thread, and hold the lock until it has returned.

        The call continues on the thread if its caller is cancelled. Without the lock, a coroutine
        of the state machine could then run at the same time.
        """
        await self._begin_read(operation, *args)
        return await asyncio.shield(self._start_read(method, *args))

    def _start_read(self, method: Callable[..., T], *args: bytes) -> asyncio.Future[T]:
        """Start `method` on the thread after `_begin_read`. Its end releases the lock."""
        try:
            future = self._calls.run(method, *args)
        except BaseException:
            self._calls.lock.release()
            raise
        future.add_done_callback(self._on_read)
        return future

    async def _begin_read(self, operation: str, query: bytes | None = None) -> None:
        """Take the lock for an intact state. The caller must release the lock."""
        must_wait = operation != "digest"  # the undo itself computes a digest
        while True:
            if must_wait and self._condition.is_undoing:
                await self._condition.wait_for_undo()
            self.waiting += 1
            try:
                await self._calls.lock.acquire()
            finally:
                self.waiting -= 1
            if not (must_wait and self._condition.is_undoing):
                break
            self._calls.lock.release()  # an entry has failed meanwhile, and its undo needs the lock
        try:
            self._condition.check_intact()
        except BaseException:
            self._calls.lock.release()
            raise
        self._calls.begin(operation, query, self._present if operation in _READS else NO_SOURCE)

    def _end_read(self) -> None:
        """Release the lock. No other call sees a state that the read has changed."""
        if self.checks.has_changed_by_read:
            self.checks.has_changed_by_read = False
            self._condition.enter(Phase.DIRTY)
            self._on_changed()
        self._calls.lock.release()

    def _on_read(self, future: asyncio.Future[T]) -> None:
        """End the read, because its call on the thread has returned."""
        self._end_read()
        if not future.cancelled():
            future.exception()  # if the caller was cancelled, asyncio would log the exception


async def _until(deadline: float, timeout: float, step: Awaitable[T]) -> T:
    """Await a step of a read. Raise DeadlineExceeded at `deadline`, the end of `timeout`."""
    try:
        async with asyncio.timeout_at(deadline) as limit:
            return await step
    except TimeoutError:
        if not limit.expired():
            raise  # from the function of the program
        raise timed_out("the read has not ended", timeout) from None
