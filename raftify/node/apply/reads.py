"""MachineReads: the calls of a state machine that do not change its state.

These are `query`, `digest`, `encode`, and the functions of `read` and `wait_for`. An exception in
such a call concerns only its caller, who gets QueryFailed or the exception of its own function.

Example: the applier passes the entries 7 to 500, and a query arrives. After 20 ms, `apply` has
reached entry 90, and frees the lock. The query gets the lock, and sees the state at index 90. The
applier then passes the entries from 91 on.

Queries arrive in batches. `machine_queries` chooses the class that passes them to `MachineReads`:
`_ThreadQueries`, `_CoroutineQueries` or `ViewQueries`.

Invariants:

- No read sees the state of an `apply` or `restore` that has raised or was cancelled. It waits for
  the undo, or fails.
- If `CallChecks` finds that a read has changed the state, no other call sees that state.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import inspect
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, Final, Literal, TypeVar, cast

from raftify.concurrency.tasks import FAILURES, BackgroundTasks, run_to_end
from raftify.concurrency.threads import Executors, SerialExecutor
from raftify.errors import ConfigError, NodeStopped, QueryFailed, RaftifyError, RejectEntry
from raftify.errors.effects import timed_out
from raftify.errors.reasons import decode_reason, encode_reason
from raftify.errors.tracebacks import place_of
from raftify.node.apply.calls import Work
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.condition import (
    CallRecords,
    Phase,
    StateMachineCall,
    raise_if_cancelled,
)
from raftify.state_machine import (
    AbstractStateMachine,
    StateView,
    has_default_encode,
    query_in_bytes,
)
from raftify.state_machine.entries import details_of
from raftify.state_machine.time_source import NO_SOURCE, TimeSource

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

#: Maximum number of queries that are passed to the state machine's thread together.
_MAX_QUERIES: Final = 1024
#: Seconds for which a result can wait for a later slow query.
_DELIVERY_SECONDS: Final = 0.02
#: Seconds for which a slow coroutine can keep the responses of the other queries in memory.
_CLEANUP_SECONDS: Final = 0.1

#: The future of the response, and the data of the query or the function of a read.
Query = tuple[asyncio.Future[Any], Any]
#: Answers the first queries of the list or all of them, and removes those that are done.
#:
#: - It is called again until it has removed all queries from the list.
#: - A query that is still in the list may be moved to the next leader; see `fail_waiting`.
#: - Each future can be done at any time, because its caller has gone or its deadline has passed.
#: - An exception of the function fails all queries of the batch that have no result.
AnswerQueries = Callable[[list[Query]], Awaitable[None]]

#: A view gets at most `_MAX_QUERIES` queries, and starts none after these seconds.
_VIEW_SECONDS: Final = 0.005
#: A reader counts as slow after these seconds. It is checked again at this interval.
_SLOW_SECONDS: Final = 0.02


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
                # The applier waits for a digest, so that passes the other reads, too.
                await self._calls.lock.acquire(is_read=operation != "digest")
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


def machine_queries(reads: MachineReads, background: BackgroundTasks) -> AnswerQueries:
    """Return the function that answers queries with the state machine's `query`.

    `ReadBatcher` waits until the state is new enough for a batch. It then passes the queries, each
    with a future, to one function of the type `AnswerQueries`. This function has one of three
    forms.

    - A plain `query` runs on the state machine's thread. Up to 1,024 queries share one switch to
      that thread. If they take long, the rest follows in another call, so that entries are applied
      between.
    - A `query` that is a coroutine function runs on the event loop, in tasks that the queries
      share. It is cancelled if its caller has gone or its deadline has passed.
    - A plain `query` of a state machine with views runs beside `apply`; see `ViewQueries`.

    In the first two forms, only one query runs at a time. An exception in `query` fails only the
    future of that query, usually with QueryFailed.

    With a plain `apply`, the functions of `Raft.read` are queries of the first form
    (`thread_reads`).
    """
    if inspect.iscoroutinefunction(reads.state_machine.query):
        return _CoroutineQueries(reads, background).answer
    if reads.readers:
        return ViewQueries(reads, background).answer
    return _ThreadQueries(reads, "query").answer


def thread_reads(reads: MachineReads) -> AnswerQueries:
    """Return the function that calls functions of `Raft.read`. Each gets a `ReadOutcome`."""
    return _ThreadQueries(reads, "read").answer


class _ThreadQueries:
    """Answers queries with a plain `query`, on the thread of the state machine.

    A switch to the thread takes three iterations of the event loop, and each iteration can open
    several batches. With one switch for each batch, the batches could wait ever longer. So a batch
    that gets the state machine also takes the queries of the other waiting batches, after its own.
    Those batches keep their places in the queue, in case the time of this switch ends first.
    """

    def __init__(self, reads: MachineReads, name: Literal["query", "read"]) -> None:
        self._reads = reads
        self._name: Final = name
        #: The queries of each batch that waits for the state machine, by the id of their list.
        self._waiting: dict[int, list[Query]] = {}

    async def answer(self, queries: list[Query]) -> None:
        """See `AnswerQueries`."""
        selected: list[Query] = []
        results: list[object] = []

        def select() -> list[object]:
            del self._waiting[id(queries)]
            if all(future.done() for future, _ in queries):
                return []  # otherwise `apply` would wait for one switch of each earlier batch
            waiting = chain(queries, *self._waiting.values())
            selected.extend(islice((each for each in waiting if not each[0].done()), _MAX_QUERIES))
            return [data for _, data in selected]

        self._waiting[id(queries)] = queries
        try:
            running = await self._reads.query_some(self._name, select, results)
        finally:
            self._waiting.pop(id(queries), None)
        if len(selected) > 1:
            _deliver_while(running, selected, results)
        try:
            await asyncio.shield(running)
        finally:  # the earlier results are also delivered if a slow query exceeds the deadline
            _deliver(zip(selected, results, strict=False))
        queries[:] = _unanswered(queries)


def _deliver(answers: Iterable[tuple[Query, object]]) -> None:
    """Resolve the future of each query with its result or its error."""
    for (future, _), result in answers:
        if future.done():
            continue
        if isinstance(result, RaftifyError):
            future.set_exception(result)
        else:
            future.set_result(result)


def _deliver_while(
    running: asyncio.Future[None], queries: list[Query], results: list[object]
) -> None:
    """Deliver the results of several queries at intervals, and at the end of `running`.

    A result must not wait for a later slow query, which can have a later deadline. This function
    uses callbacks, because the task of each batch can be cancelled before the end.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def on_timer() -> None:
        nonlocal timer
        timer = loop.call_later(_DELIVERY_SECONDS, on_timer)
        _deliver(zip(queries, results, strict=False))

    def on_end(_: object) -> None:
        timer.cancel()
        _deliver(zip(queries, results, strict=False))
        # `on_timer` is in a reference cycle, which must not keep large responses in memory.
        queries.clear()
        results.clear()

    timer = loop.call_later(_DELIVERY_SECONDS, on_timer)
    running.add_done_callback(on_end)


class _CoroutineQueries:
    """Answers queries with a `query` that is a coroutine function.

    A task for each query would make a local read much more expensive. So one task runs the
    queries in sequence, and it first schedules a callback. The event loop runs the callback only
    when the task waits or has ended. The callback starts another such task if queries remain. So a
    batch needs one task if no query waits, and one task for each query if all of them wait.

    A query must not affect the later queries of its task:

    - The task ends after a query that has changed a context variable or has cancelled the task.
    - A query can also keep `asyncio.current_task()`, and cancel it while a later query waits. That
      later query then runs again in a new task. This is safe, because a query changes no state.
    """

    def __init__(self, reads: MachineReads, background: BackgroundTasks) -> None:
        self._reads = reads
        self._background = background
        #: A task serves several callers, so it must not inherit the context variables of one.
        self._variables = contextvars.copy_context()

    async def answer(self, queries: list[Query]) -> None:
        """See `AnswerQueries`. The queries stay in the list while they wait for `apply`."""
        batch_task = asyncio.current_task()
        assert batch_task is not None
        self._start_task(deque(queries), batch_task)
        await _wait_for_answers(queries)

    def _start_task(self, remaining: deque[Query], batch_task: asyncio.Task[object]) -> None:
        """Start a task for `remaining`, unless the batch ends. It then fails the futures itself."""
        if remaining and not batch_task.cancelling():
            running = self._run(remaining, batch_task)
            self._background.add(asyncio.create_task(running, context=self._variables.copy()))

    async def _run(self, remaining: deque[Query], batch_task: asyncio.Task[object]) -> None:
        """Run queries until none remains, or until this task could affect the next one."""
        task = asyncio.current_task()
        assert task is not None

        def interrupt(_future: object) -> None:
            task.cancel()

        if len(remaining) > 1:
            # A direct call would be an endless recursion with `asyncio.eager_task_factory`.
            asyncio.get_running_loop().call_soon(self._start_task, remaining, batch_task)
        is_first = True
        while remaining:
            future, data = remaining.popleft()
            if future.done():
                continue
            future.add_done_callback(interrupt)
            result: bytes | Exception
            try:
                result = await self._reads.query(data)
            except Exception as error:  # noqa: BLE001 - passed to the caller
                result = error
            except asyncio.CancelledError:
                if future.done() or batch_task.cancelling():
                    raise
                if task.cancelling() and not is_first:  # an earlier query may be the cause
                    self._start_task(deque([(future, data)]), batch_task)
                    raise
                result = QueryFailed("the query was cancelled")  # by the program's code
            if future.done():
                return  # `interrupt` may still be scheduled, and must not hit another query
            future.remove_done_callback(interrupt)
            if isinstance(result, bytes):
                future.set_result(result)
            else:
                future.set_exception(result)
            if task.cancelling() or not _has_variables(self._variables):
                return
            is_first = False


def _has_variables(expected: contextvars.Context) -> bool:
    """Return True if the context variables of the current task have the values of `expected`."""
    current = contextvars.copy_context()
    try:
        return current == expected  # no value is compared if no variable was set
    except Exception:  # noqa: BLE001 - a changed value may refuse `==`, as an array of NumPy does
        return False


class ViewQueries:
    """Answers queries beside `apply`, with a queue and a task for each reader thread in use.

    A query under the lock of the state machine delays each write. A *view* is a state that later
    entries do not change, such as a read transaction. So a query needs the lock only to open one.

    Example: a report and 50 small queries wait. A reader thread opens a view at index 7, and begins
    the report. Entry 8 is applied meanwhile. After 20 ms, the small queries return to the queue,
    and a second reader answers them in a view at index 8. At its deadline, the report is
    interrupted.

    Invariants:

    - A view is opened under the lock, so it has a state that a query under the lock could have
      seen: no part of a batch, no failed entry, and no state of an undo.
    - A view answers only queries that have waited before it was opened. So it has their read index.
    - A further reader starts only if all others are slow, because threads compete for the GIL.
    """

    def __init__(self, reads: MachineReads, background: BackgroundTasks) -> None:
        self._reads = reads
        self._background = background
        self._waiting: deque[Query] = deque()
        self._idle = list(reversed(reads.readers))
        #: The readers in use that are not slow, and so take the waiting queries soon.
        self._quick = set[SerialExecutor]()

    async def answer(self, queries: list[Query]) -> None:
        """See `AnswerQueries`."""
        self._waiting += queries
        self._start_reader()
        await _wait_for_answers(queries)

    def _start_reader(self) -> None:
        if self._waiting and self._idle and not self._quick:
            reader = self._idle.pop()
            self._quick.add(reader)
            # The task serves several callers, so it must not inherit the variables of one.
            task = asyncio.create_task(self._serve(reader), context=contextvars.Context())
            self._background.add(task, "answer queries")

    async def _serve(self, reader: SerialExecutor) -> None:
        try:
            while self._waiting and self._quick <= {reader}:
                self._quick.add(reader)
                await self._use_view(reader)
        finally:
            self._quick.discard(reader)
            self._idle.append(reader)

    async def _use_view(self, reader: SerialExecutor) -> None:
        """Answer the first waiting queries in one view."""
        work = _Work(self._reads, reader.clock)

        def select() -> Callable[[StateView], None]:
            count = min(len(self._waiting), _MAX_QUERIES)
            work.queries += _unanswered(self._waiting.popleft() for _ in range(count))
            return work.run

        try:
            starting = asyncio.ensure_future(self._reads.start_in_view(reader, select))
            while not (await asyncio.wait([starting], timeout=_CLEANUP_SECONDS))[0]:
                self._waiting = deque(_unanswered(self._waiting))
            running = starting.result()
            while not (await asyncio.wait([running], timeout=_SLOW_SECONDS))[0]:
                self._on_slow(reader, work)
            running.result()
        except RaftifyError as error:  # the node has stopped, or no view can be opened
            for future, _ in _unanswered(work.queries or _drain(self._waiting.pop)):
                future.set_exception(copy.copy(error))
        except asyncio.CancelledError:
            starting.cancel()
            work.queries.clear()
            work.interrupt()
            raise
        finally:
            work.deliver()
        self._waiting.extendleft(_drain(work.queries.pop))

    def _on_slow(self, reader: SerialExecutor, work: _Work) -> None:
        """Pass the other queries to the next reader. End the running one if its caller has gone."""
        work.deliver()
        if work.running is None:
            return  # no query is slow, so another thread would be as late
        self._waiting.extendleft(_drain(work.queries.pop))
        self._waiting = deque(_unanswered(self._waiting))
        self._quick.discard(reader)
        self._start_reader()
        # The thread can take no further query now, so an interruption hits only this one.
        if (running := work.running) is not None and running.done():
            work.interrupt()


class _Work:
    """The queries of one view. Its thread and the event loop share the two queues."""

    def __init__(self, reads: MachineReads, clock: Callable[[], float]) -> None:
        self.queries: deque[Query] = deque()
        #: The future of the query that the thread is running.
        self.running: asyncio.Future[bytes] | None = None
        self._results: deque[tuple[Query, bytes | RaftifyError]] = deque()
        self._reads = reads
        self._clock = clock
        self._view: StateView | None = None

    def run(self, view: StateView) -> None:
        """Answer queries on the thread."""
        self._view = view
        end = self._clock() + _VIEW_SECONDS
        for future, data in _drain(self.queries.popleft):
            self.running = future
            result = self._reads.answer(data, view)
            self.running = None
            self._results.append(((future, data), result))
            if self._clock() > end:
                break

    def interrupt(self) -> None:
        if self._view is not None:
            self._view.interrupt()

    def deliver(self) -> None:
        _deliver(_drain(self._results.popleft))


async def _wait_for_answers(queries: list[Query]) -> None:
    """Wait until all `queries` are done, and meanwhile remove those that are."""
    while queries:
        last, _ = queries[-1]  # it usually ends last, so the others need no callback
        await asyncio.wait([last], timeout=_CLEANUP_SECONDS)
        queries[:] = _unanswered(queries)


def _unanswered(queries: Iterable[Query]) -> list[Query]:
    return [query for query in queries if not query[0].done()]


def _drain(pop: Callable[[], T]) -> Iterator[T]:
    """Yield the items of a deque from which another thread takes items, too."""
    with suppress(IndexError):
        while True:
            yield pop()
