"""ClusterWatch: an iterator over changes that notices when it has lost its cluster.

A quiet cluster and a lost cluster both send no changes, so a watch alone cannot distinguish them.
Therefore each *connection* (the client or node that creates watches) has a `Contact`, which runs a
*check* every 5 s. A check calls the connection's `confirm` function, which makes a linearizable
read, and so needs a leader with a quorum. It also waits until the members that send the changes
have caught up with the leader. All watches of the connection share these checks.

Example: a watch has a `timeout` of 30 s, and the network fails. The next check begins at second
100, and tries again 0.5 s after each error. At second 105, `is_connected` becomes False and one
warning is logged. At second 130, the task that waits in the watch gets NoLeader. If the leader
answers before that, the watch continues. A watch without a `timeout`, or without a waiting task,
gets no such error.

This module does not fetch changes and does not reconnect. The iterator that a watch wraps does
that. The base class `ClosableIterator` lets another task end a wait in this iterator.

Invariants:

- At most one task waits in a watch. A second task gets ConfigError.
- An error or a cancellation during a wait closes the watch.
- A connection has at most one check at a time, and no checks without a started, open watch.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, TypeVar
from weakref import WeakSet

from raftify.concurrency.iterators import ClosableIterator
from raftify.errors import (
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    RaftifyError,
    is_retryable,
)
from raftify.errors.arguments import seconds

T = TypeVar("T")
#: Returns when the leader has answered a read of the connection. Raises RaftifyError otherwise.
Confirm = Callable[[], Awaitable[object]]

#: Seconds between two checks. Each costs the cluster a read.
_CHECK_INTERVAL: Final = 5.0
#: Seconds that a check can take before the watches count as disconnected. An election is shorter.
_PATIENCE: Final = 5.0
#: Seconds between the attempts of a check, and the precision of a watch's timeout.
_STEP: Final = 0.5
_LOGGER: Final = logging.getLogger("raftify")


class ClusterWatch(ClosableIterator[T]):
    """An asynchronous iterator over the changes in a cluster; see `Node.watch`.

    A quiet cluster and a lost one both send no changes. So the watches of a connection ask the
    leader every 5 s. If that takes more than 5 s, they are disconnected, and one warning is logged.
    They continue without a gap when the cluster is back, or raise an error if the missed changes
    are no longer stored. An error or a cancellation ends a watch.

    Raises:
        NoLeader: during the iteration, if the leader has not answered for the watch's `timeout`.
        ConfigError: another task waits in this watch.
    """

    def __init__(
        self, values: AsyncIterator[T], contact: Contact, confirm: Confirm, timeout: float | None
    ) -> None:
        super().__init__(values)
        self._contact = contact
        self._confirm = confirm
        self._timeout = seconds(timeout, math.inf)
        #: The time of the event loop at the first iteration.
        self._started_at: float | None = None

    @property
    def is_connected(self) -> bool:
        """True if the connection of this watch has reached the leader within the last 10 s.

        The member that sends the changes had also caught up with the leader at that time.

        It is False before the first iteration and after the end. Any thread can read it.
        """
        return self._started_at is not None and not self._is_closed and self._contact.is_recent()

    async def _next(self) -> T:
        is_first = self._started_at is None
        if is_first:
            self._started_at = asyncio.get_running_loop().time()
        self._contact.add(self)
        value = await anext(self._values)
        if is_first:
            await self._contact.wait_briefly()
        return value

    async def aclose(self) -> None:
        """End the iteration, also in a task that waits for the next value."""
        self._contact.remove(self)
        await super().aclose()

    def _check_timeout(self, asked_at: float, now: float, problem: str) -> None:
        """Raise NoLeader in the waiting task if the check from `asked_at` exceeds the timeout.

        The time before the first iteration of this watch does not count.
        """
        if self._started_at is not None and now - max(asked_at, self._started_at) >= self._timeout:
            self._interrupt(
                NoLeader(
                    f"the watch has had no contact with the cluster for {self._timeout:g} s "
                    f"({problem}): watch again after its last change, or use a larger `timeout`"
                )
            )


class Contact:
    """Checks the cluster while a connection has watches. Between two checks, it has no task."""

    def __init__(self) -> None:
        self._watches: WeakSet[ClusterWatch[Any]] = WeakSet()
        self._loop: asyncio.AbstractEventLoop | None = None
        #: The running check, or the timer of the next one.
        self._check: asyncio.Task[None] | asyncio.TimerHandle | None = None
        #: The time of the event loop at which the last check succeeded.
        self._confirmed_at = -math.inf
        #: Why the running check has not succeeded yet, for the warning and for NoLeader.
        self._problem = ""
        self._has_warned = False

    def is_recent(self) -> bool:
        """Return True if a check has succeeded within the last 10 s."""
        limit = self._confirmed_at + _CHECK_INTERVAL + _PATIENCE
        return self._loop is not None and self._loop.time() < limit

    def add(self, watch: ClusterWatch[Any]) -> None:
        """Include `watch` in the checks. Start a check unless one is running or scheduled."""
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._watches.clear()  # a client can move to another event loop or process
            self._loop, self._check, self._confirmed_at = loop, None, -math.inf
        self._watches.add(watch)
        if self._check is None:
            self._start()

    def remove(self, watch: ClusterWatch[Any]) -> None:
        """Exclude `watch` from the checks. The checks end with the last watch."""
        if watch in self._watches:
            self._watches.remove(watch)
            if not self._watches and self._check is not None:
                self._check.cancel()
                self._check, self._confirmed_at = None, -math.inf

    async def wait_briefly(self) -> None:
        """Wait for the first check, so that a watch with its first value is usually connected."""
        if isinstance(self._check, asyncio.Task) and not self.is_recent():
            await asyncio.wait([self._check], timeout=_STEP)

    def _start(self) -> None:
        self._check = None
        if watch := next(iter(self._watches), None):
            self._check = asyncio.create_task(self._run(watch._confirm), name="raftify-contact")

    async def _run(self, confirm: Confirm) -> None:
        """Run one check. If it succeeds, schedule the next one."""
        loop = asyncio.get_running_loop()
        self._problem = "no response"
        loop.call_later(_STEP, self._report, loop.time(), asyncio.current_task())
        try:
            if await self._ask(confirm):
                if self._has_warned:
                    _LOGGER.info("the watches are connected again")
                self._confirmed_at = loop.time()
                self._has_warned = False
                self._check = loop.call_later(_CHECK_INTERVAL, self._start)
        finally:
            if self._check is asyncio.current_task():
                self._check = None

    async def _ask(self, confirm: Confirm) -> bool:
        """Repeat `confirm` until it succeeds. Return False if no watch needs the answer anymore."""
        while self._watches:
            try:
                await confirm()
            except RaftifyError as error:
                self._problem = str(error)
                is_temporary = is_retryable(error) or isinstance(error, OutcomeUnknown | Overloaded)
                # A permanent error means, for example, that the connection is closed. A watch that
                # no task reads must not keep this task alive then. Its next iteration starts a new
                # check.
                if not is_temporary and not any(watch._wait for watch in self._watches):
                    break
                await asyncio.sleep(_STEP)
            else:
                return True
        return False

    def _report(self, asked_at: float, check: object) -> None:
        """Log the warning and end the watches whose timeout has passed.

        This runs every `_STEP` seconds while the task `check`, which began at `asked_at`, has no
        answer.
        """
        if check is not self._check:
            return
        loop = asyncio.get_running_loop()
        if loop.time() - asked_at >= _PATIENCE and not self._has_warned:
            self._has_warned = True
            _LOGGER.warning("the watches are disconnected from the cluster: %s", self._problem)
        for watch in self._watches:
            watch._check_timeout(asked_at, loop.time(), self._problem)
        loop.call_later(_STEP, self._report, asked_at, check)
