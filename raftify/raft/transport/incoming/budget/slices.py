"""TimeSlices: limits the time for which the requests of one caller block the event loop."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Final

#: Seconds of one iteration of the event loop in which the requests of a caller can start.
_SLICE_SECONDS: Final = 0.01
#: Their number in one iteration. Each can cause work in the next ones, which no slice measures.
_SLICE_REQUESTS: Final = 32
#: Seconds of the longest pause after a slice. The program can have caused a longer iteration.
_MAX_PAUSE: Final = 0.25
#: Seconds of one step of a pause. Each step takes at least one iteration.
_PAUSE_STEP: Final = 0.001
#: Seconds between two slices of a caller while its new calls fill the queue of gRPC.
_FLOOD_PAUSE: Final = 0.05
#: The queue is empty after these iterations without a new call, or in a flood after these steps.
_QUIET_ITERATIONS: Final = 16
_QUIET_STEPS: Final = 5
#: Seconds without an empty queue after which a flood begins, and its longest duration.
_FLOOD_DELAY: Final = 0.1
_FLOOD_SECONDS: Final = 1.0


class CallQueue:
    """Finds out whether many new calls wait inside gRPC, which does not report their number.

    The calls of all callers wait in one queue, and gRPC needs several iterations of the event loop
    to take one. So only short iterations empty it.
    """

    def __init__(self) -> None:
        self._is_flooded = False
        self._taken = self._quiet = 0
        #: The new calls of each caller during an observation, which costs iterations.
        self._calls: Counter[TimeSlices] = Counter()
        self._next_flood = 0.0

    def is_flooded_by(self, caller: TimeSlices) -> bool:
        return self._is_flooded and 4 * self._calls[caller] >= self._calls.total()

    def on_call(self, caller: TimeSlices) -> None:
        self._taken, self._quiet = self._taken + 1, 0
        if self._calls:
            self._calls[caller] += 1
        elif self._taken % _QUIET_ITERATIONS == 0:
            self._calls[caller] = 1
            self._observe(max(asyncio.get_running_loop().time() + _FLOOD_DELAY, self._next_flood))

    def _observe(self, start: float) -> None:
        """Steps cannot tell a steady rate from a queue. So an equal time follows each flood."""
        loop = asyncio.get_running_loop()
        now, self._quiet = loop.time(), self._quiet + 1
        self._is_flooded = start <= now
        if not self._is_flooded and self._quiet <= _QUIET_ITERATIONS:
            loop.call_soon(self._observe, start)
        elif self._quiet <= _QUIET_STEPS and now < start + _FLOOD_SECONDS:
            loop.call_later(_PAUSE_STEP, self._observe, start)
        else:
            if self._is_flooded:
                self._next_flood = now + min(now - start, _FLOOD_SECONDS)
            self._is_flooded = False
            self._calls.clear()


class TimeSlices:
    """The time slices of one caller."""

    def __init__(self, queue: CallQueue) -> None:
        self._queue = queue
        #: The end of its current time slice, or 0.
        self._end = 0.0
        self._requests = 0
        #: The requests that wait for the next slice.
        self._delayed = 0
        self._next_slice = asyncio.Event()

    async def wait(self) -> None:
        """Wait until the caller may start a request."""
        while 0 < self._end < time.perf_counter() or self._requests == _SLICE_REQUESTS:
            self._delayed += 1
            await self._next_slice.wait()
        self._requests += 1
        if not self._end:
            self._end = time.perf_counter() + _SLICE_SECONDS
            asyncio.get_running_loop().call_soon(self._end_slice)

    def _end_slice(self) -> None:
        """If the slice was too short for the caller, pause for as long as the iteration took."""
        seconds = time.perf_counter() - self._end + _SLICE_SECONDS
        steps = int(seconds / _PAUSE_STEP) if self._delayed else 0
        self._pause(steps, asyncio.get_running_loop().time())

    def _pause(self, steps: int, start: float) -> None:
        loop = asyncio.get_running_loop()
        limit = _MAX_PAUSE if steps > 0 else _FLOOD_PAUSE if self._queue.is_flooded_by(self) else 0
        if loop.time() < start + limit:
            loop.call_later(_PAUSE_STEP, self._pause, steps - 1, start)
        else:
            self._end = self._requests = self._delayed = 0
            self._next_slice.set()
            self._next_slice.clear()
