"""LeaseBackend: what a lease needs from its cluster, and the rules for calls that fail.

The coordination service and a `State` class store their leases in different ways. Each has a
subclass of `LeaseBackend`, which renews leases, and a class of `LeaseRecord`, which releases and
watches one lease. The other modules of this folder use only these two interfaces.

The base class has the rules that both need when a call is cancelled or fails.

- A request for a lock or an item creates a lease, whose id is only in the response. Example: a task
  is cancelled while its request runs. Other clients would then wait for the TTL of a lease that has
  no holder. So the subclass gives each request a random name. After a cancellation or an unknown
  outcome, a background task waits for the end of the call, and withdraws the request by this name.
- If the release of a lease fails with a temporary error, `release` raises it. It also repeats the
  release in the background, until a success, a permanent error or the end of the connection.

Invariants:

- `end_leases` reports all leases as lost, and returns only after all tasks of `spawn` have ended.
  So a release that has begun can complete its first attempt.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from random import Random, SystemRandom
from typing import Any, Final, Generic, Literal, Protocol, TypeVar

from raftify.concurrency.backoff import Backoff
from raftify.errors import (
    CodeUnavailable,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    RaftifyError,
    Upgrading,
    is_retryable,
)
from raftify.errors.reasons import ErrorReason

R = TypeVar("R")

#: How the `with` block of a job has ended: "done" normally, "failed" with an exception, "stopped"
#: with a cancellation or an exit of the program. With "unused", the block has not begun.
BlockEnd = Literal["done", "failed", "stopped", "unused"]

#: Maximum seconds between two attempts of a release.
_MAX_RELEASE_DELAY: Final = 2.0
#: The name of the tasks that make the first attempt of a release; see `finish_releases`.
RELEASE_TASK: Final = "raftify-release"
LOGGER: Final = logging.getLogger("raftify")


class LeaseRecord(Protocol):
    """The data that the cluster stores for one lease."""

    @property
    def token(self) -> int:
        """See `Lease.token`."""

    async def release(self, outcome: BlockEnd) -> bool:
        """Make one attempt to delete the record. Return False if it was already deleted."""

    async def wait_for_loss(self) -> None:
        """Return when the cluster has deleted the record."""


_Record = TypeVar("_Record", bound=LeaseRecord)


class LeaseBackend(ABC, Generic[_Record]):
    """The leases of one connection to a cluster, with their background tasks."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        #: The functions to call at the end of the connection, as an ordered set. Each reports the
        #: loss of a lease, or cancels the repetitions of a release.
        self.on_close: dict[Callable[[], object], None] = {}
        #: The `Renewal` of the leases with each TTL.
        self.renewals: dict[float, Any] = {}
        #: The source of delays and request names. A `Random` would give all forked processes
        #: the same values.
        self.random: Random = SystemRandom()
        #: Returns the default name of a lock's holder. A fork changes the name.
        self.process_name: Callable[[], str] = lambda: f"{socket.gethostname()}:{os.getpid()}"

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """False after the end of the connection."""

    @abstractmethod
    def check_open(self) -> None:
        """Raise NodeStopped unless `is_open`."""

    @abstractmethod
    async def renew(self, records: list[_Record], timeout: float) -> list[_Record]:
        """Renew leases with one TTL, and return those that still exist.

        The cluster must keep each of these for a whole TTL from the start of this call.
        """

    async def end_leases(self) -> None:
        """Call `on_close`, and wait for all tasks. `is_open` must already be False."""
        for function in [*self.on_close]:
            function()
        while self._tasks:  # the releases have a timeout
            await asyncio.wait(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, R], name: str = "raftify-lease") -> asyncio.Task[R]:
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

    async def request(
        self, what: str, call: Coroutine[Any, Any, R], undo: Callable[[], Awaitable[bool]]
    ) -> R:
        """Return the result of a `call` that creates a lease.

        If this method raises or is cancelled, the call may still have created the lease. `undo`
        then withdraws it in the background. `what` names the lock or the job in the log.
        """

        async def withdraw() -> None:
            await asyncio.wait([task])
            # The lease can exist if the call has succeeded, or if its outcome is unknown.
            if task.cancelled() or isinstance(task.exception(), OutcomeUnknown | None):
                await self.release(f"a request for {what}", undo)

        # The call is a separate task, so that it continues if the caller is cancelled.
        task = self.spawn(call)
        try:
            await asyncio.wait([task])
            self.check_open()  # a closed connection cannot renew the lease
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
            repeats = self.is_open and is_temporary(error)
            then = "retrying while the connection is open" if repeats else "it ends after its TTL"
            LOGGER.warning("cannot release %s; %s: %s", what, then, error)
            if repeats:
                task = self.spawn(repeat())
                self.on_close[task.cancel] = None
                task.add_done_callback(lambda _: self.on_close.pop(task.cancel))
            raise

    async def repeat(self, attempt: Callable[[], Awaitable[R]]) -> R:
        """Return the result of `attempt`. Repeat it after each temporary error, without an end."""
        backoff = Backoff(self.random)
        while True:
            try:
                return await attempt()
            except RaftifyError as error:
                if not is_temporary(error):
                    raise
            await asyncio.sleep(backoff.next_delay())


async def finish_releases() -> None:
    """Wait for the first attempt of each release that has begun on this event loop.

    `raftify.blocking` calls this at the exit of the interpreter. The attempts have a timeout.
    """
    if tasks := [task for task in asyncio.all_tasks() if task.get_name() == RELEASE_TASK]:
        await asyncio.wait(tasks)


def is_temporary(error: RaftifyError) -> bool:
    """Return True if a call that is safe to repeat can succeed later, after this error."""
    if isinstance(error, CodeUnavailable | OutcomeUnknown | Overloaded | QuotaExceeded | Upgrading):
        return True
    return error.reason is ErrorReason.MIXED_RELEASES or is_retryable(error)
