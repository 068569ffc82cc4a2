"""Connection: the calls, watches and background tasks that the primitives of a `Cluster` share.

A primitive does not know whether its process is a client or a member. While the connection is open,
its `Backend` provides a caller for commands and queries, and a source of watches. The connection
adds the rules that all primitives need when a call is cancelled or fails.

- A request for a lock or an item creates a lease, whose id is only in the response. Example: a task
  is cancelled while `request_lock` runs. Other clients would then wait for the TTL of a lease that
  has no holder. So `acquire` gives each request a random name. After a cancellation or an unknown
  outcome, a background task waits for the end of the call, and withdraws the request by this name.
- If the release of a lease fails with a temporary error, `release` raises it. It also repeats the
  release in the background, until a success, a permanent error or the end of the connection.
- A waiter for a lock or an item reads the state, watches for a change after that revision, and
  reads again. If its watch fails or is refused, `try_watch` lets the waiter continue with the read.
  So a failed watch only makes the waiter poll, unless the node has stopped.

The module also has `read_with_retries`, which repeats a query after temporary errors without a time
limit, and `WaitLimit`, the deadline for an argument `wait`. `watch` wraps a program's watch so that
it notices the loss of the cluster. The renewal of leases is in `leases.py`.

Invariants:

- After the end of the connection, `caller` and `events` raise NodeStopped, and all leases are
  reported as lost.
- The backend closes only after all tasks of `spawn` have ended. So a release that has begun can
  complete its first attempt.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from random import Random, SystemRandom
from typing import Any, Concatenate, Final

from raftify.concurrency.backoff import Backoff
from raftify.concurrency.watch import ClusterWatch, Contact
from raftify.coordination.store.callers import P, R, StoreCaller
from raftify.coordination.store.operations import KeyEvent, RevisionCompacted
from raftify.coordination.store.state import REQUEST_BYTES, Coordination
from raftify.coordination.store.watches import EventSource, EventStream
from raftify.errors import (
    ConfigError,
    LocalApplyPending,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    RaftifyError,
    WaitTimeout,
    is_retryable,
)
from raftify.errors.arguments import MAX_SECONDS, short_repr

#: Opens the caller and the watches of a connection; see `start.py`.
Backend = Callable[[], AbstractAsyncContextManager[tuple[StoreCaller, EventSource]]]

#: Seconds for which a cancelled or failed wait for a lock waits for the removal of its key.
RETRY_INTERVAL: Final = 0.1
#: The shortest TTL in seconds.
MIN_TTL: Final = 0.1
#: Mean seconds between the reads that replace a refused watch.
_POLL_INTERVAL: Final = 0.5
#: Maximum seconds between two attempts of a release.
_MAX_RELEASE_DELAY: Final = 2.0
#: The name of the tasks that make the first attempt of a release; see `finish_releases`.
RELEASE_TASK: Final = "raftify-release"
LOGGER: Final = logging.getLogger("raftify")


class Connection:
    """The link between the primitives of one `Cluster` and its backend."""

    def __init__(self) -> None:
        #: The parts of the open backend, or None while the connection is closed.
        self._backend: tuple[StoreCaller, EventSource] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        #: The functions to call at the end of the connection, as an ordered set. Each reports the
        #: loss of a lease, or cancels the repetitions of a release.
        self.on_close: dict[Callable[[], object], None] = {}
        #: The `Renewal` of the leases with each TTL.
        self.renewals: dict[float, Any] = {}
        #: The prefix of the map and the version of the latest `Map.snapshot`. Its reader has seen
        #: all changes with that version, which a number alone does not show.
        self.last_snapshot = b"", 0
        #: Checks for all `ClusterWatch` objects that the cluster can still be reached.
        self._contact = Contact()
        #: The source of delays and request names. A `Random` would give all forked processes
        #: the same values.
        self.random: Random = SystemRandom()
        #: Returns the default name of a lock's holder. A fork changes the name.
        self.process_name: Callable[[], str] = lambda: f"{socket.gethostname()}:{os.getpid()}"

    @asynccontextmanager
    async def open(self, backend: Backend) -> AsyncIterator[None]:
        """Open the backend for the block. At its end, call `on_close`, and wait for all tasks."""
        async with backend() as opened:
            self._backend = opened
            try:
                yield
            finally:
                self._backend = None
                for function in [*self.on_close]:
                    function()
                while self._tasks:  # the releases have a timeout
                    await asyncio.wait(self._tasks)

    def open_without_block(self, parts: tuple[StoreCaller, EventSource]) -> None:
        """Allow calls before `open`, for `blocking.connect`.

        The backend of a later `open` must provide the same `parts`.
        """
        self._backend = parts

    def _opened(self) -> tuple[StoreCaller, EventSource]:
        if self._backend is None:
            raise NodeStopped("the cluster is not connected: use it inside its `with` block")
        return self._backend

    @property
    def caller(self) -> StoreCaller:
        return self._opened()[0]

    @property
    def events(self) -> EventSource:
        return self._opened()[1]

    def spawn(
        self, work: Coroutine[Any, Any, R], name: str = "raftify-coordination"
    ) -> asyncio.Task[R]:
        """Start a task for which the end of the connection waits.

        The task need not be awaited: a RaftifyError in it is not logged as an unhandled exception.
        """
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        with suppress(RaftifyError, asyncio.CancelledError):
            task.result()

    async def acquire(self, what: str, command: Callable[..., R], *args: object) -> R:
        """Run `request_lock` or `take` with a random name as the last argument.

        If this method raises or is cancelled, the request may still have created a lease. It is
        then withdrawn in the background. `what` names the lock or the job in the log.
        """
        caller = self.caller
        request = self.random.randbytes(REQUEST_BYTES)

        async def withdraw() -> None:
            await asyncio.wait([task])
            # The lease can exist if the call has succeeded, or if its outcome is unknown.
            if task.cancelled() or isinstance(task.exception(), OutcomeUnknown | None):
                attempt = partial(call, caller, Coordination.withdraw, request)
                await self.release(f"a request for {what}", attempt)

        # The call is a separate task, so that it continues if the caller is cancelled.
        task = self.spawn(call(caller, command, *args, request))
        try:
            await asyncio.wait([task])
            self._opened()  # a closed connection cannot renew the lease
            return task.result()
        except BaseException:
            self.spawn(withdraw(), RELEASE_TASK)
            raise

    async def release(self, what: str, attempt: Callable[[], Awaitable[bool]]) -> bool:
        """Call `attempt`, and return its result or raise its error.

        After a temporary error, a background task also repeats `attempt` until it succeeds or the
        connection ends. The repetitions have no time limit, because a lease does not expire while
        the cluster has no leader.
        """

        async def repeat() -> None:
            backoff = Backoff(self.random)
            while True:
                await asyncio.sleep(backoff.next_delay(_MAX_RELEASE_DELAY))
                try:
                    await attempt()
                except RaftifyError as error:
                    if not is_temporary(error):
                        raise
                else:
                    return LOGGER.info("released %s", what)

        try:
            return await attempt()
        except RaftifyError as error:
            repeats = self._backend is not None and is_temporary(error)
            then = "retrying while the connection is open" if repeats else "it ends after its TTL"
            LOGGER.warning("cannot release %s; %s: %s", what, then, error)
            if repeats:
                task = self.spawn(repeat())
                self.on_close[task.cancel] = None
                task.add_done_callback(lambda _: self.on_close.pop(task.cancel))
            raise

    def watch(self, values: AsyncIterator[R], timeout: float | None) -> ClusterWatch[R]:
        """Return `values` as a watch that notices the loss of the cluster."""
        return ClusterWatch(values, self._contact, self._confirm_watches, timeout)

    async def _confirm_watches(self) -> None:
        """Return when the leader has answered, and the member of the watches has its revision."""
        revision = await self.caller.read(Coordination.current_revision)
        await self.events.reach(revision)

    @asynccontextmanager
    async def try_watch(self, key: bytes, end: bytes, after: int) -> AsyncIterator[EventStream]:
        """Watch a range after the revision `after`. If the watch fails, end the block silently.

        The caller must then read the state again, because it may have missed events. After a
        compaction, it can do so at once. After another error, such as too many watches, this method
        first sleeps, so that the caller polls slowly. If the error is permanent, the read raises
        it. NodeStopped is raised here.
        """
        try:
            with suppress(RevisionCompacted), self.events.watch(key, end, after + 1) as stream:
                yield stream
        except NodeStopped:
            raise
        except RaftifyError:
            await asyncio.sleep(_POLL_INTERVAL * self.random.uniform(0.5, 1.5))

    async def next_events(
        self, key: bytes, end: bytes, after: int, seconds: float | None = None
    ) -> list[KeyEvent]:
        """Wait up to `seconds` for events in a range after the revision `after`.

        The result is empty after a timeout or a failed watch. The caller must then read the state.
        """
        events: list[KeyEvent] = []
        async with self.try_watch(key, end, after) as stream:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    events += await stream.next()
        return events

    async def read_with_retries(
        self, query: Callable[Concatenate[Coordination, P], R], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a query, and repeat it after each temporary error, without a time limit."""
        backoff = Backoff(self.random)
        while True:
            try:
                return await self.caller.read(query, *args, **kwargs)
            except RaftifyError as error:
                if not is_temporary(error):
                    raise
            await asyncio.sleep(backoff.next_delay())


async def call(
    caller: StoreCaller,
    command: Callable[Concatenate[Coordination, P], R],
    *args: P.args,
    **kwargs: P.kwargs,
) -> R:
    """Run a command, and return its result.

    LocalApplyPending counts as success: the leader has applied the command, and the primitives do
    not need its effect on the local member.
    """
    try:
        return await caller.call(command, *args, **kwargs)
    except LocalApplyPending as error:
        result: R = error.result
        return result


async def finish_releases() -> None:
    """Wait for the first attempt of each release that has begun on this event loop.

    `raftify.blocking` calls this at the exit of the interpreter. The attempts have a timeout.
    """
    if tasks := [task for task in asyncio.all_tasks() if task.get_name() == RELEASE_TASK]:
        await asyncio.wait(tasks)


def is_temporary(error: RaftifyError) -> bool:
    """Return True if a call that is safe to repeat can succeed later, after this error."""
    return is_retryable(error) or isinstance(error, OutcomeUnknown | Overloaded | QuotaExceeded)


def check_seconds(name: str, value: object, minimum: float = 0) -> float:
    """Return the argument `name`, or raise ConfigError if it is not a valid number of seconds."""
    is_bool = isinstance(value, bool)
    if is_bool or not isinstance(value, int | float) or not minimum <= value <= MAX_SECONDS:
        raise ConfigError(
            f"{name} must be {minimum} to {MAX_SECONDS:.0f} seconds, not {short_repr(value)}"
        )
    return value


class WaitLimit:
    """The deadline of an argument `wait`, which starts now. None means no deadline.

    It limits only the waits for other clients, not the requests between them. So `wait=0` allows
    one attempt. `problem` begins the message of WaitTimeout.
    """

    def __init__(self, wait: float | None, problem: str) -> None:
        self._deadline = None if wait is None else asyncio.get_running_loop().time() + wait
        self._message = f"{problem} within {wait} s"

    async def sleep(self, seconds: float) -> None:
        """Sleep at most until the deadline, so that a last attempt can follow."""
        with suppress(WaitTimeout):
            async with self.applied():
                await asyncio.sleep(seconds)

    @asynccontextmanager
    async def applied(self) -> AsyncIterator[None]:
        """Raise WaitTimeout if the deadline has passed, or when it passes during the block."""
        if self._deadline is not None and self._deadline <= asyncio.get_running_loop().time():
            raise WaitTimeout(self._message)
        try:
            async with asyncio.timeout_at(self._deadline):
                yield
        except TimeoutError:
            raise WaitTimeout(self._message) from None
