"""ViewQueries: answers queries beside `apply`, for a state machine with `has_views`.

A query under the lock of the state machine delays each write. A *view* is a state that later
entries do not change, such as a read transaction. So a query needs the lock only to open one.

Example: a report and 50 small queries wait. A reader thread opens a view at index 7, and begins the
report. Entry 8 is applied meanwhile. After 20 ms, the small queries return to the queue, and a
second reader answers them in a view at index 8. At its deadline, the report is interrupted.

Invariants:

- A view is opened under the lock, so it has a state that a query under the lock could have seen:
  no part of a batch, no failed entry, and no state of an undo.
- A view answers only queries that have waited before it was opened. So it has their read index.
- A further reader starts only if all others are slow, because threads compete for the GIL.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, TypeVar

from raftify.concurrency.tasks import BackgroundTasks
from raftify.concurrency.threads import SerialExecutor
from raftify.errors import RaftifyError
from raftify.node.apply.machine_reads import MachineReads
from raftify.state_machine import StateView

T = TypeVar("T")
_Query = tuple[asyncio.Future[bytes], bytes]

#: A view gets at most this many queries, and starts none after these seconds.
_MAX_QUERIES: Final = 1024
_VIEW_SECONDS: Final = 0.005
#: A reader counts as slow after these seconds. It is checked again at this interval.
_SLOW_SECONDS: Final = 0.02
#: Seconds for which a slow query can keep the responses of its batch in memory.
_CLEANUP_SECONDS: Final = 0.1


class ViewQueries:
    """The queue of the queries, and a task for each reader thread that is in use."""

    def __init__(self, reads: MachineReads, background: BackgroundTasks) -> None:
        self._reads = reads
        self._background = background
        self._waiting: deque[_Query] = deque()
        self._idle = list(reversed(reads.readers))
        #: The readers in use that are not slow, and so take the waiting queries soon.
        self._quick = set[SerialExecutor]()

    async def answer(self, queries: list[_Query]) -> None:
        """See `AnswerQueries`."""
        self._waiting += queries
        self._start_reader()
        while queries:
            last, _ = queries[-1]  # it usually ends last, so the others need no callback
            await asyncio.wait([last], timeout=_CLEANUP_SECONDS)
            queries[:] = _unanswered(queries)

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
        self.queries: deque[_Query] = deque()
        #: The future of the query that the thread is running.
        self.running: asyncio.Future[bytes] | None = None
        self._results: deque[tuple[asyncio.Future[bytes], bytes | RaftifyError]] = deque()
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
            self._results.append((future, result))
            if self._clock() > end:
                break

    def interrupt(self) -> None:
        if self._view is not None:
            self._view.interrupt()

    def deliver(self) -> None:
        for future, result in _drain(self._results.popleft):
            if future.done():
                continue
            if isinstance(result, bytes):
                future.set_result(result)
            else:
                future.set_exception(result)


def _unanswered(queries: Iterable[_Query]) -> list[_Query]:
    return [query for query in queries if not query[0].done()]


def _drain(pop: Callable[[], T]) -> Iterator[T]:
    """Yield the items of a deque from which another thread takes items, too."""
    with suppress(IndexError):
        while True:
            yield pop()
