"""TimeSlices: limits the time for which the requests of one caller block the event loop.

asyncio runs all ready tasks in one iteration. If a caller has requests ready on 100 streams, that
iteration can take seconds, and the node sends no heartbeats meanwhile. So `ClientCall`
(`accounts.py`) lets the requests of a client start only within a time slice. The calls of members
are exempt. A slice begins with the caller's first request, and admits at most 32 requests within
10 ms. On a stream, a request is a batch or a part of a large batch. If no request had to wait, the
next slice can begin in the next iteration. Otherwise the caller first pauses for as long as the
iteration took.

For example, a caller has 100 requests ready, and each takes 4 ms. Three of them start, and 97 wait.
The iteration has taken 12 ms, so the caller pauses for at least 12 ms. Raft and the other callers
use that time. Then the next three requests start.

`CallQueue` solves a second problem. The new calls of all callers wait in one queue inside gRPC,
which needs several iterations to take one call from it. If one caller fills that queue and also
makes the iterations long, the calls of other callers wait there for more than 30 s. gRPC does not
report the length of the queue. So `CallQueue` assumes a long queue, a "flood", if new calls have
arrived for 0.1 s without a gap of 16 iterations. During a flood, a caller with at least a quarter
of the new calls gets only one slice in 50 ms. The iterations become short, and the queue empties.

Invariants:

- A slice only delays the start of requests. It refuses no request, and interrupts none.
- A pause ends after about 0.25 s at the latest.
- A flood ends after about one second at the latest. An equally long time without a flood follows.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Final

#: Seconds from the beginning of a slice in which further requests of the caller can start.
_SLICE_SECONDS: Final = 0.01
#: The number of requests that can start in one slice. Time alone is not a sufficient limit: a
#: request can start quickly and cause work in later iterations, which no slice measures.
_SLICE_REQUESTS: Final = 32
#: Seconds of the longest pause after a slice. A longer iteration may be the fault of the embedding
#: program, not of the caller.
_MAX_PAUSE: Final = 0.25
#: Seconds of one step of a pause. A pause consists of many timers, and each takes at least one
#: iteration. So other callers get many iterations, also if the iterations are slow.
_PAUSE_STEP: Final = 0.001
#: Seconds between two slices of a caller that causes a flood.
_FLOOD_PAUSE: Final = 0.05
#: Before a flood, the queue counts as empty after this many iterations without a new call.
_QUIET_ITERATIONS: Final = 16
#: During a flood, the queue counts as empty after this many `_PAUSE_STEP`s without a new call.
_QUIET_STEPS: Final = 5
#: Seconds for which the queue must not be empty before a flood begins.
_FLOOD_DELAY: Final = 0.1
#: Seconds of the longest flood.
_FLOOD_SECONDS: Final = 1.0


class CallQueue:
    """Detects that many new calls wait inside gRPC, and which callers have sent them.

    An observation runs a callback in each iteration, which keeps the event loop busy. So only every
    16th call starts an observation, and the observation ends when the queue is empty.
    """

    def __init__(self) -> None:
        self._is_flooded = False
        #: The number of calls that gRPC has taken from its queue.
        self._taken = 0
        #: The runs of `_observe` since the latest new call.
        self._quiet = 0
        #: The new calls of each caller in the current observation; empty between observations.
        self._calls: Counter[TimeSlices] = Counter()
        #: The time of the event loop before which no flood begins.
        self._next_flood = 0.0

    def is_flooded_by(self, caller: TimeSlices) -> bool:
        """Return True during a flood if `caller` has made at least a quarter of the new calls."""
        return self._is_flooded and 4 * self._calls[caller] >= self._calls.total()

    def on_call(self, caller: TimeSlices) -> None:
        """Record that gRPC has taken a call of `caller` from its queue."""
        self._taken += 1
        self._quiet = 0
        if self._calls:
            self._calls[caller] += 1
        elif self._taken % _QUIET_ITERATIONS == 0:
            self._calls[caller] = 1
            self._observe(max(asyncio.get_running_loop().time() + _FLOOD_DELAY, self._next_flood))

    def _observe(self, start: float) -> None:
        """Run one step of an observation, and schedule the next step or end the observation.

        Args:
            start: the time of the event loop at which a flood begins, unless the queue is empty
                before.
        """
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._quiet += 1
        self._is_flooded = start <= now
        if not self._is_flooded and self._quiet <= _QUIET_ITERATIONS:
            loop.call_soon(self._observe, start)
        elif self._quiet <= _QUIET_STEPS and now < start + _FLOOD_SECONDS:
            loop.call_later(_PAUSE_STEP, self._observe, start)
        else:
            # During a flood, the steps are a millisecond apart. A steady rate of calls with an
            # empty queue then looks like a long queue, and its caller would be slowed down forever.
            # So the next flood can begin only after as much time as this one took.
            if self._is_flooded:
                self._next_flood = now + min(now - start, _FLOOD_SECONDS)
            self._is_flooded = False
            self._calls.clear()


class TimeSlices:
    """The time slices of one caller."""

    def __init__(self, queue: CallQueue) -> None:
        self._queue = queue
        #: The `time.perf_counter()` until which the current slice admits requests. It is 0 if the
        #: next request begins a new slice.
        self._end = 0.0
        #: The number of requests that have started in the current slice.
        self._requests = 0
        #: The number of requests that wait for the next slice.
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
        """Begin the pause after a slice. This runs in the iteration after the slice began.

        If requests had to wait, the pause takes as long as the time since the slice began.
        """
        seconds = time.perf_counter() - self._end + _SLICE_SECONDS
        steps = int(seconds / _PAUSE_STEP) if self._delayed else 0
        self._pause(steps, asyncio.get_running_loop().time())

    def _pause(self, steps: int, start: float) -> None:
        """Continue the pause that began at `start`, or end it and wake the waiting requests.

        The pause continues while `steps` remain, up to `_MAX_PAUSE`. It also continues while the
        caller causes a flood, up to `_FLOOD_PAUSE`.
        """
        loop = asyncio.get_running_loop()
        limit = _MAX_PAUSE if steps > 0 else _FLOOD_PAUSE if self._queue.is_flooded_by(self) else 0
        if loop.time() < start + limit:
            loop.call_later(_PAUSE_STEP, self._pause, steps - 1, start)
        else:
            self._end = self._requests = self._delayed = 0
            self._next_slice.set()
            self._next_slice.clear()
