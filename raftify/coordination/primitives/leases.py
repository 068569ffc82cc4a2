"""Lease: renews the lease of a lock, an election or a job, and reports its loss."""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, TypeVar

from raftify.concurrency.event_loop import monotonic
from raftify.coordination.primitives.connection import LOGGER, RELEASE_TASK, Connection, call
from raftify.coordination.store.operations import Range, StoredKey
from raftify.coordination.store.protocol import MAX_VALUES
from raftify.coordination.store.state import BlockEnd, Coordination
from raftify.errors import NodeStopped, RaftifyError

E = TypeVar("E", asyncio.Event, threading.Event)

#: The part of the TTL on which a client relies. The leader's clock can be faster than its own.
_DRIFT_FACTOR: Final = 0.99
#: Seconds between the checks for a system suspend, during which the loop's timers stand still.
_CHECK_INTERVAL: Final = 0.25
#: A smaller difference between the two clocks comes from reading them one after the other.
_MIN_SUSPEND: Final = 0.1
#: A lock that is released within these seconds needs no watch.
_WATCH_DELAY: Final = 0.05
#: The leases of one write.
_BATCH: Final = MAX_VALUES // 2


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
    """The time for which a request that is sent now keeps a lease of `ttl` seconds."""

    def __init__(self, ttl: float) -> None:
        self.ttl = ttl
        self._end = asyncio.get_running_loop().time() + ttl * _DRIFT_FACTOR
        self._suspended = _suspended_seconds()

    def remaining(self) -> float:
        suspended = _suspended_seconds() - self._suspended
        seconds = self._end - asyncio.get_running_loop().time()
        return seconds - suspended if suspended > _MIN_SUSPEND else seconds


class Renewal:
    """Renews all leases of a connection that have one TTL, in batches. It ends with them."""

    def __init__(self, connection: Connection, ttl: float) -> None:
        self._connection = connection
        self._ttl = ttl
        self._caller = connection.caller.with_timeout(ttl / 3)
        #: The leases with their ids.
        self.leases: dict[Lease, int] = {}
        self._task = connection.spawn(self._run())
        connection.renewals[ttl] = self

    def discard(self, lease: Lease) -> None:
        if self.leases.pop(lease, 0) and not self.leases:
            del self._connection.renewals[self._ttl]
            self._task.cancel()

    async def _run(self) -> None:
        while self.leases:
            if min(lease._validity.remaining() for lease in self.leases) < self._ttl * 0.7:
                for lease in [each for each in self.leases if not each._has_owner()]:
                    lease._abandon("its `with` block was interrupted or freed before its end")
                items = [*self.leases.items()]
                batches = (items[i : i + _BATCH] for i in range(0, len(items), _BATCH))
                await asyncio.gather(*(self._renew(dict(batch)) for batch in batches))
            await asyncio.sleep(self._ttl / 20)  # a new lease can be due before the others

    async def _renew(self, leases: dict[Lease, int]) -> None:
        validity = LeaseValidity(self._ttl)
        try:
            renewed = {*await call(self._caller, Coordination.renew_leases, [*leases.values()])}
        except NodeStopped:
            renewed = set()
        except RaftifyError:
            return
        for lease, lease_id in leases.items():
            if lease_id in renewed:
                lease._validity = validity
            else:
                lease._end()


class Lease:
    """The ownership of a lock, or the leadership in an election. It is renewed automatically."""

    #: Seconds until a failed job is repeated.
    _retry_delay = 0.0

    def __init__(
        self, connection: Connection, what: str, own: StoredKey, validity: LeaseValidity
    ) -> None:
        self._connection = connection
        self._own = own
        self._validity = validity
        self._what = f"{what} with token {self.token}"
        self._caller = connection.caller
        self._pid = os.getpid()
        self._loop = asyncio.get_running_loop()
        self._has_owner: Callable[[], bool] = lambda: True
        self._releasing: asyncio.Task[bool] | None = None
        #: For how many more seconds the lease was valid at its release.
        self._spare_seconds = 0.0
        self._lost = asyncio.Event()
        self._lost_for_threads = threading.Event()
        self._scope: asyncio.Timeout | None = None
        self._renewal = connection.renewals.get(validity.ttl) or Renewal(connection, validity.ttl)
        self._renewal.leases[self] = own.lease
        #: Optimized: a short block needs only timers, which cost far less than tasks.
        self._tasks: list[asyncio.Task[None] | asyncio.TimerHandle] = [
            self._loop.call_later(_WATCH_DELAY, self._start_watch)
        ]
        self._expiry = self._loop.call_later(validity.remaining(), self._expire)
        connection.on_close[self._end] = None

    @property
    def token(self) -> int:
        """The fencing token. A later request has a higher one.

        With `count=1`, so does each later holder. The holders of a semaphore can enter in another
        order, and a lower token can stay valid. Do not use their tokens for fencing.
        """
        return self._own.create_revision

    @property
    def lost(self) -> asyncio.Event:
        """Is set before the lease expires, soon after its key is deleted, and at the block's end.

        A frozen process sees it too late. Only `token` protects other systems in that case. In a
        forked process it is set, because only the parent holds the lease.
        """
        return self._in_process(self._lost)

    def _in_process(self, lost: E) -> E:
        if self._pid != os.getpid():
            (lost := type(lost)()).set()
        return lost

    def _is_valid(self) -> bool:
        return not self._lost.is_set() and self._validity.remaining() > 0

    def _end(self) -> None:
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
            arguments = self._own.lease, outcome, self._retry_delay
            attempt = partial(call, self._caller, Coordination.release, *arguments)
            release = self._connection.release(self._what, attempt)
            self._releasing = self._connection.spawn(release, RELEASE_TASK)

    async def _released(self, timeout: float | None = None) -> asyncio.Task[bool]:
        """Wait for the first attempt of the release. Its result is False if the key was gone."""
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
        self._has_owner = has_owner
        # With many waiters, the checks for a suspend would cost too much before their turn.
        self._expire(_CHECK_INTERVAL)

    def _expire(self, interval: float = math.inf) -> None:
        self._expiry.cancel()
        if self._lost.is_set() or (seconds := self._validity.remaining()) <= 0:
            self._end()
        else:
            self._expiry = self._loop.call_later(min(seconds, interval), self._expire, interval)

    def _start_watch(self) -> None:
        self._tasks.append(self._connection.spawn(self._watch()))

    async def _watch(self) -> None:
        connection = self._connection
        key = self._own.key
        revision = self.token
        kvs: tuple[StoredKey, ...] = (self._own,)
        with suppress(RaftifyError):  # without reads, a deletion would remain unnoticed
            while kvs and (kvs[0].create_revision, kvs[0].lease) == (self.token, self._own.lease):
                if events := await connection.next_events(key, b"", revision):
                    revision = events[-1].current.mod_revision
                    kvs = (events[-1].current,)
                else:
                    found = await connection.read_with_retries(Coordination.range, Range(key))
                    revision = found.revision
                    kvs = found.kvs
        self._end()
