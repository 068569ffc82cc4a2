"""Lease: renews the lease of a lock, an election or a job, and reports its loss.

A `Lease` is the client's object for one lease in the cluster. It provides the fencing `token` and
the event `lost`. A job is an item that a worker has taken from a queue of the coordination service.

The cluster ends a lease at the earliest one TTL after its last renewal, and gives the lock to the
next client. The holder must notice the loss before that, even if it cannot reach the cluster. So
the client has a local deadline, `LeaseValidity`: 99 % of the TTL, counted from the *sending* of the
last request that succeeded. The cluster counts from a later moment, when the leader appends this
request.

Example: the TTL is 10 s, and the lock was requested at second 0. It is valid until second 9.9. A
renewal is sent at second 3, and its response arrives at second 4. The lease is then valid until
second 12.9. If no further renewal succeeds, `Lease.lost` is set at that time.

One `Renewal` task renews all leases of a connection that have the same TTL, in batches, as soon as
one of them has less than 70 % of the TTL left. A lease ends in this process at the first of these
events:

- Its local deadline passes. Time in which the machine was suspended counts, too.
- A renewal or `LeaseRecord.wait_for_loss` shows that the cluster has deleted its record.
- Its `with` block ends, or the wait for its lock is given up. The lease is then also released in
  the cluster.
- Its `with` block can no longer end, because `__exit__` was interrupted or freed (see `blocks.py`).
  Or a job reaches its `time_limit`, or the connection ends. The holder may still run, so the lease
  is not released. It expires.

Invariants:

- Only a successful renewal extends the local deadline. An unknown outcome does not.
- An ended lease is never renewed again, and `lost` stays set.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, TypeVar

from raftify.concurrency.event_loop import monotonic
from raftify.errors import NodeStopped, RaftifyError
from raftify.objects.locks.backend import (
    LOGGER,
    RELEASE_TASK,
    BlockEnd,
    LeaseBackend,
    LeaseRecord,
)

E = TypeVar("E", asyncio.Event, threading.Event)

#: The part of the TTL on which a client relies. The leader's clock can be faster than the client's.
_DRIFT_FACTOR: Final = 0.99
#: Seconds between the checks for a system suspend. The timers of the event loop stand still during
#: a suspend, so a single timer for the deadline would be late.
_CHECK_INTERVAL: Final = 0.25
#: The shortest suspend that counts, in seconds. A smaller difference between the two clocks comes
#: from reading them one after the other.
_MIN_SUSPEND: Final = 0.1
#: Seconds until a lease begins to watch its record. A shorter block needs no watch.
_WATCH_DELAY: Final = 0.05
#: The maximum number of leases in one renewal. An id of the coordination service has up to 9
#: bytes, and only an entry of up to 4,000 bytes is urgent; see `Raft.session`.
RENEWAL_BATCH: Final = 400


def _suspended_seconds() -> float:
    """Return for how long the machine has been suspended since its start.

    This is the difference between a clock that includes a suspend and one that does not.
    """
    if sys.platform == "win32":
        return 0.0  # the clock of the event loop includes a suspend
    # On macOS, CLOCK_MONOTONIC includes a suspend, and `time.monotonic` does not.
    clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    while True:
        before = monotonic()
        with_suspend = time.clock_gettime(clock)
        after = monotonic()
        # A busy machine can pause this thread between the clocks. That pause is not a suspend.
        if after - before < _MIN_SUSPEND / 2:
            return with_suspend - after


class LeaseValidity:
    """The local deadline of a lease of `ttl` seconds.

    Create it before sending the request that grants or renews the lease.
    """

    def __init__(self, ttl: float) -> None:
        self.ttl = ttl
        #: The error of the last attempt to extend this deadline, or "".
        self.failure = ""
        self._end = asyncio.get_running_loop().time() + ttl * _DRIFT_FACTOR
        self._suspended = _suspended_seconds()

    def remaining(self) -> float:
        """Return the seconds until the deadline. The result is negative after the deadline."""
        suspended = _suspended_seconds() - self._suspended
        seconds = self._end - asyncio.get_running_loop().time()
        return seconds - suspended if suspended > _MIN_SUSPEND else seconds

    def ends_after(self, other: LeaseValidity) -> bool:
        return self._end > other._end


class Renewal:
    """A task that renews all leases of a connection that have one TTL. It ends with the last one.

    When any lease has less than 70 % of its TTL left, all are renewed. So thousands of leases need
    only a few log entries.

    An attempt without a response can be lost, or only slow. So the next one begins after about a
    third of the TTL, and a late response to the earlier one still counts.
    """

    def __init__(self, connection: LeaseBackend[Any], ttl: float) -> None:
        self._connection = connection
        self._ttl = ttl
        #: The leases, each with its record in the cluster.
        self.leases: dict[Lease, LeaseRecord] = {}
        #: The calls of `_attempt` that may still run.
        self._attempts: list[asyncio.Task[None]] = []
        self._task = connection.spawn(self._run())
        connection.renewals[ttl] = self

    def discard(self, lease: Lease) -> None:
        if self.leases.pop(lease, None) and not self.leases:
            del self._connection.renewals[self._ttl]
            for task in (self._task, *self._attempts):
                task.cancel()

    async def _run(self) -> None:
        # Check often: a failed renewal must be repeated, and a new lease can be due earlier.
        interval = self._ttl / 20
        while self.leases:
            if min(lease._validity.remaining() for lease in self.leases) >= self._ttl * 0.7:
                await asyncio.sleep(interval)
                continue
            for lease in [each for each in self.leases if not each._has_owner()]:
                lease._abandon("its `with` block was interrupted or freed before its end")
            self._attempts = [task for task in self._attempts if not task.done()]
            self._attempts.append(self._connection.spawn(self._attempt()))
            # The pause between two attempts comes first, because little time is left after a
            # timeout.
            await asyncio.sleep(interval)
            # The end of an earlier attempt also ends this wait. After its timeout, the client
            # stops using a silent leader, so the next attempt can reach another one.
            await asyncio.wait(
                self._attempts, timeout=self._ttl / 3, return_when=asyncio.FIRST_COMPLETED
            )

    async def _attempt(self) -> None:
        items = [*self.leases.items()]
        batches = (items[i : i + RENEWAL_BATCH] for i in range(0, len(items), RENEWAL_BATCH))
        await asyncio.gather(*(self._renew(dict(batch)) for batch in batches))

    async def _renew(self, leases: dict[Lease, LeaseRecord]) -> None:
        """Renew one batch. Extend the renewed leases, and end those that no longer exist.

        After an error, the leases keep their deadlines, and `_run` tries again. NodeStopped ends
        them at once, because no later renewal can succeed.
        """
        validity = LeaseValidity(self._ttl)
        try:
            # The first attempt can use almost all the time until the deadline.
            renewed = {*await self._connection.renew([*leases.values()], self._ttl * 0.6)}
        except NodeStopped:
            renewed = set()
        except RaftifyError as error:
            for lease in leases:
                if validity.ends_after(lease._validity):
                    lease._validity.failure = str(error)
            return
        for lease, record in leases.items():
            if record not in renewed:
                lease._end()
            elif validity.ends_after(lease._validity):  # a later attempt can end first
                lease._validity = validity


class Lease:
    """The ownership of a lock, or the leadership in an election. It is renewed automatically."""

    def __init__(
        self, connection: LeaseBackend[Any], what: str, own: LeaseRecord, validity: LeaseValidity
    ) -> None:
        self._connection = connection
        self._own = own
        self._validity = validity
        self._what = f"{what} with token {self.token}"
        self._pid = os.getpid()
        self._loop = asyncio.get_running_loop()
        #: Tells whether the block can still end. It is always True before the block begins.
        self._has_owner: Callable[[], bool] = lambda: True
        #: The first attempt of the release, after it has begun.
        self._releasing: asyncio.Task[bool] | None = None
        #: For how many more seconds the lease was valid at its release. 0 if it was already lost.
        self._spare_seconds = 0.0
        self._lost = asyncio.Event()
        #: The `lost` of the blocking form.
        self._lost_for_threads = threading.Event()
        #: The timeout by which `_end` cancels the block of `_until_lost`.
        self._scope: asyncio.Timeout | None = None
        self._renewal = connection.renewals.get(validity.ttl) or Renewal(connection, validity.ttl)
        self._renewal.leases[self] = own
        #: The tasks and timers that `_end` cancels. Optimized: the watch begins as a timer, which
        #: costs far less than a task, so a short block starts no watch.
        self._tasks: list[asyncio.Task[None] | asyncio.TimerHandle] = [
            self._loop.call_later(_WATCH_DELAY, self._start_watch)
        ]
        #: The timer of the next check of the local deadline.
        self._expiry = self._loop.call_later(validity.remaining(), self._expire)
        connection.on_close[self._end] = None

    @property
    def token(self) -> int:
        """The fencing token: a number that is higher for each later request.

        With `count=1`, each later holder also has a higher token. The holders of a semaphore can
        enter in another order, and a lower token can stay valid. Do not use their tokens for
        fencing.
        """
        return self._own.token

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the lease can no longer be relied on.

        It is set before the lease expires, soon after its record is deleted, and at the end of the
        block. A frozen process sees it too late. Only `token` protects other systems in that case.
        In a forked process it is set, because only the parent holds the lease.
        """
        return self._in_process(self._lost)

    def _in_process(self, lost: E) -> E:
        """Return `lost`. In a forked process, return a new event of its type that is set."""
        if self._pid != os.getpid():
            (lost := type(lost)()).set()
        return lost

    def _is_valid(self) -> bool:
        return not self._lost.is_set() and self._validity.remaining() > 0

    def _with_failure(self, message: str) -> str:
        """Return a message about the loss, with the error that has prevented the renewal."""
        failure = self._validity.failure
        return f"{message}. A renewal has failed: {failure}" if failure else message

    def _end(self) -> None:
        """Report the lease as lost, and stop its renewal and its tasks. This sends no request."""
        self._lost.set()
        self._lost_for_threads.set()
        self._connection.on_close.pop(self._end, None)
        self._renewal.discard(self)
        self._expiry.cancel()
        while self._tasks:
            self._tasks.pop().cancel()
        if self._scope and not self._scope.expired():
            self._scope.reschedule(asyncio.get_running_loop().time())

    def _abandon(self, reason: str) -> None:
        """End the renewal without a release, because the holder may still run."""
        LOGGER.warning("the lease of %s is no longer renewed, and expires: %s", self._what, reason)
        self._end()

    def _release(self, outcome: BlockEnd) -> None:
        """Begin to remove the lease from the cluster, unless that has begun."""
        if self._releasing is None:
            self._spare_seconds = self._validity.remaining() if self._is_valid() else 0
            self._end()
            attempt = partial(self._own.release, outcome)
            release = self._connection.release(self._what, attempt)
            self._releasing = self._connection.spawn(release, RELEASE_TASK)

    async def _released(self, timeout: float | None = None) -> asyncio.Task[bool]:
        """Wait up to `timeout` seconds for the first attempt of the release, and return its task.

        The result of the task is False if the cluster had already deleted the record.
        """
        assert self._releasing is not None
        await asyncio.wait([self._releasing], timeout=timeout)
        return self._releasing

    @asynccontextmanager
    async def _until_lost(self) -> AsyncIterator[None]:
        """Cancel the block when the lease is lost, and continue after it."""
        scope = asyncio.timeout(None if self._is_valid() else 0)
        try:
            async with scope as self._scope:
                yield
        except TimeoutError:
            if not scope.expired():
                raise
        finally:
            self._scope = None

    def _begin_block(self, has_owner: Callable[[], bool]) -> None:
        """Renew the lease only while `has_owner` returns True, and begin to check for a suspend."""
        self._has_owner = has_owner
        # A waiter makes no such checks. It relies on nothing yet, and there can be thousands.
        self._expire(_CHECK_INTERVAL)

    def _expire(self, interval: float = math.inf) -> None:
        """End the lease if its deadline has passed.

        Otherwise check again at the deadline, or after `interval` seconds if that is earlier. A
        renewal does not change the timer, so the check can find a later deadline.
        """
        self._expiry.cancel()
        if self._lost.is_set() or (seconds := self._validity.remaining()) <= 0:
            self._end()
        else:
            self._expiry = self._loop.call_later(min(seconds, interval), self._expire, interval)

    def _start_watch(self) -> None:
        self._tasks.append(self._connection.spawn(self._watch()))

    async def _watch(self) -> None:
        await self._own.wait_for_loss()
        self._end()
