"""IndexWaiters: the calls that wait until the state machine has applied an entry.

Each read and each forwarded proposal is such a call. So they are kept in a heap by index, and one
timer serves all deadlines. A timer for each call would cost more than the rest of the call.
"""

from __future__ import annotations

import asyncio
import math
from heapq import heappop, heappush
from typing import Final

#: The least seconds between two searches for late calls, because each search reads all calls.
_SEARCH_INTERVAL: Final = 0.02


class IndexWaiters:
    """Futures that get True at their index, or False at their deadline."""

    def __init__(self) -> None:
        #: The futures with their deadlines, by index, and a heap of these indexes.
        self._waiters: dict[int, dict[asyncio.Future[bool], float]] = {}
        self.indexes: list[int] = []
        self._timer: asyncio.TimerHandle | None = None
        self._timer_time = math.inf

    def add(self, index: int, timeout: float) -> asyncio.Future[bool]:
        """Return a future. The caller must pass it to `remove` when it stops waiting."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[bool] = loop.create_future()
        if (waiters := self._waiters.get(index)) is None:
            waiters = self._waiters[index] = {}
            heappush(self.indexes, index)
        waiters[future] = deadline = loop.time() + timeout
        if deadline < self._timer_time:
            self._set_timer(deadline)
        return future

    def remove(self, index: int, future: asyncio.Future[bool]) -> None:
        if (waiters := self._waiters.get(index)) is None:
            return
        waiters.pop(future, None)
        if not waiters:
            del self._waiters[index]
        if len(self.indexes) > 2 * len(self._waiters):
            # While the state machine is blocked, the indexes of late calls would remain.
            self.indexes = sorted(self._waiters)

    def wake_up_to(self, index: float) -> None:
        while self.indexes and self.indexes[0] <= index:
            for future in self._waiters.pop(heappop(self.indexes), ()):
                if not future.done():
                    future.set_result(True)

    def close(self) -> None:
        """Wake all calls, and cancel the timer, because the node has ended."""
        self.wake_up_to(math.inf)
        self._set_timer(math.inf)

    def _set_timer(self, time: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_time = time
        if time < math.inf:
            self._timer = asyncio.get_running_loop().call_at(time, self._wake_late_calls)

    def _wake_late_calls(self) -> None:
        now = max(asyncio.get_running_loop().time(), self._timer_time)  # a timer can be early
        next_deadline = math.inf
        for waiters in self._waiters.values():
            for future, deadline in waiters.items():
                if deadline > now:
                    next_deadline = min(next_deadline, deadline)
                elif not future.done():
                    future.set_result(False)
        self._set_timer(max(next_deadline, now + _SEARCH_INTERVAL))
