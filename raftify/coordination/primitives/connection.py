"""Connection: the calls, watches and background tasks that the primitives of a `Cluster` share."""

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

Backend = Callable[[], AbstractAsyncContextManager[tuple[StoreCaller, EventSource]]]

RETRY_INTERVAL: Final = 0.1
MIN_TTL: Final = 0.1
#: Mean seconds between the reads that replace a refused watch.
_POLL_INTERVAL: Final = 0.5
#: Maximum seconds between two attempts of a release.
_MAX_RELEASE_DELAY: Final = 2.0
#: The name of the tasks that make the first attempt of a release.
RELEASE_TASK: Final = "raftify-release"
LOGGER: Final = logging.getLogger("raftify")


class Connection:
    """Each function in `on_close` reports the loss of a lease, or ends attempts to release it."""

    def __init__(self) -> None:
        self._backend: tuple[StoreCaller, EventSource] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self.on_close: dict[Callable[[], object], None] = {}
        #: The `Renewal` of the leases with each TTL.
        self.renewals: dict[float, Any] = {}
        self._contact = Contact()
        #: The source of delays and request names. A `Random` would give all forked processes
        #: the same values.
        self.random: Random = SystemRandom()
        #: Returns the default name of a lock's holder. A fork changes the name.
        self.process_name: Callable[[], str] = lambda: f"{socket.gethostname()}:{os.getpid()}"

    @asynccontextmanager
    async def open(self, backend: Backend) -> AsyncIterator[None]:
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
        """Allow calls before `open`, whose backend must provide the same `parts`."""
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
        """Start a task for which the end of the connection waits. Its error can be ignored."""
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        with suppress(RaftifyError, asyncio.CancelledError):
            task.result()

    async def acquire(self, what: str, command: Callable[..., R], *args: object) -> R:
        """Run `request_lock` or `take`. Withdraw the request if its result reaches no caller."""
        caller = self.caller
        request = self.random.randbytes(REQUEST_BYTES)

        async def withdraw() -> None:
            await asyncio.wait([task])
            if task.cancelled() or isinstance(task.exception(), OutcomeUnknown | None):
                attempt = partial(call, caller, Coordination.withdraw, request)
                await self.release(f"a request for {what}", attempt)

        task = self.spawn(call(caller, command, *args, request))
        try:
            await asyncio.wait([task])
            self._opened()  # a closed connection cannot renew the lease
            return task.result()
        except BaseException:
            self.spawn(withdraw(), RELEASE_TASK)
            raise

    async def release(self, what: str, attempt: Callable[[], Awaitable[bool]]) -> bool:
        """Return the result of the first attempt. After a temporary error, more attempts follow.

        They have no time limit, because a lease does not expire while the cluster has no leader.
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
        revision = await self.caller.read(Coordination.current_revision)
        await self.events.reach(revision)

    @asynccontextmanager
    async def try_watch(self, key: bytes, end: bytes, after: int) -> AsyncIterator[EventStream]:
        """Watch after a revision. If the watch fails, end the block: the caller has to read again.

        A refused watch says nothing about its keys. The read reports a permanent error.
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
        """Wait up to `seconds` for events after a revision. Without any, the caller reads again."""
        events: list[KeyEvent] = []
        async with self.try_watch(key, end, after) as stream:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    events += await stream.next()
        return events

    async def read_with_retries(
        self, query: Callable[Concatenate[Coordination, P], R], *args: P.args, **kwargs: P.kwargs
    ) -> R:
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
    """Run a command. The primitives do not need its effect on the local member."""
    try:
        return await caller.call(command, *args, **kwargs)
    except LocalApplyPending as error:
        result: R = error.result
        return result


async def finish_releases() -> None:
    """Wait for the releases that have begun on this event loop. Their calls have a timeout."""
    if tasks := [task for task in asyncio.all_tasks() if task.get_name() == RELEASE_TASK]:
        await asyncio.wait(tasks)


def is_temporary(error: RaftifyError) -> bool:
    return is_retryable(error) or isinstance(error, OutcomeUnknown | Overloaded | QuotaExceeded)


def check_seconds(name: str, value: object, minimum: float = 0) -> float:
    is_bool = isinstance(value, bool)
    if is_bool or not isinstance(value, int | float) or not minimum <= value <= MAX_SECONDS:
        raise ConfigError(
            f"{name} must be {minimum} to {MAX_SECONDS:.0f} seconds, not {short_repr(value)}"
        )
    return value


class WaitLimit:
    """The deadline of an argument `wait`. `problem` begins the message of WaitTimeout."""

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
        if self._deadline is not None and self._deadline <= asyncio.get_running_loop().time():
            raise WaitTimeout(self._message)
        try:
            async with asyncio.timeout_at(self._deadline):
                yield
        except TimeoutError:
            raise WaitTimeout(self._message) from None
