"""CallLock: the lock of the state machine. Many tasks can pass it in one iteration.

`asyncio.Lock` wakes one task at each release, and that task runs in the next iteration of the event
loop. New tasks queue behind it. So after one long `apply`, only one query runs in each iteration.
If the program uses 20 ms of each iteration, more than 50 queries per second wait ever longer.

This lock wakes two tasks at each release. Example: A, B, C and D wait, and a release wakes A and B.
A runs its query without waiting, and wakes C and D. B finds the lock free in the same iteration. So
the number of tasks doubles in each iteration. If A still holds the lock, B waits again.

Invariants:

- Tasks get the lock in the order of their calls, so queries cannot starve `apply`.
- While the lock is free, the first waiting task is awake.
"""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import islice
from typing import Final

#: At most this many waiting tasks are awake, so that they do not block the event loop for long.
_MAX_AWAKE: Final = 64


class CallLock:
    """A lock with the methods of `asyncio.Lock`."""

    def __init__(self) -> None:
        self._is_locked = False
        #: An event for each waiting task. It is set while the task is awake.
        self._waiting: deque[asyncio.Event] = deque()

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()

    def locked(self) -> bool:
        return self._is_locked

    def is_free(self) -> bool:
        """Return True if `acquire` would not wait."""
        return not (self._is_locked or self._waiting)

    async def acquire(self) -> None:
        """Wait for the lock, and take it. A cancelled caller does not hold it."""
        if self._is_locked or self._waiting:
            self._waiting.append(own := asyncio.Event())
            try:
                while self._is_locked or self._waiting[0] is not own:
                    own.clear()
                    await own.wait()
            except asyncio.CancelledError:
                self._waiting.remove(own)
                if not self._is_locked:
                    self._wake()
                raise
            self._waiting.popleft()
        self._is_locked = True

    def release(self) -> None:
        self._is_locked = False
        if self._waiting:
            self._wake()

    def _wake(self) -> None:
        asleep = (event for event in islice(self._waiting, _MAX_AWAKE) if not event.is_set())
        for event in islice(asleep, 2):
            event.set()
