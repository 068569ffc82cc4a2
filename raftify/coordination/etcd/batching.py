"""WriteBatcher: lets concurrent writes of etcd clients share a round of replication."""

from __future__ import annotations

import asyncio
from typing import Final

#: Seconds between two checks whether a batch is complete, and the maximum number of checks.
_INTERVAL: Final = 0.002
_MAX_CHECKS: Final = 20
#: Seconds for which `throttle` holds writes.
_THROTTLE_TIME: Final = 1.0


class WriteBatcher:
    """A context around a write. It normally delays the write only if another one is in progress.

    `grpc.aio` accepts one call in several iterations of the event loop, and Raft starts a round
    in the same time. Without a delay, each write would have its own messages and its own sync.
    A batch starts when the earlier writes have ended and no more arrive.
    """

    def __init__(self) -> None:
        self._running = 0
        self._arrivals = 0
        self._batch: asyncio.Event | None = None
        self._throttled: asyncio.Event | None = None

    def throttle(self) -> None:
        """Hold new writes for a moment, in favor of late renewals. A write is held only once."""
        if self._throttled is None or self._throttled.is_set():
            self._throttled = asyncio.Event()
            asyncio.get_running_loop().call_later(_THROTTLE_TIME, self._throttled.set)

    async def __aenter__(self) -> None:
        if self._throttled is not None:
            await self._throttled.wait()
        self._arrivals += 1
        if self._running and self._batch is None:
            self._batch = asyncio.Event()
            self._check(self._batch, 0, _MAX_CHECKS)
        if self._batch is not None:
            await self._batch.wait()
        self._running += 1

    async def __aexit__(self, *_: object) -> None:
        self._running -= 1

    def _check(self, batch: asyncio.Event, arrivals: int, checks: int) -> None:
        if checks and (self._running or self._arrivals > arrivals):
            loop = asyncio.get_running_loop()
            loop.call_later(_INTERVAL, self._check, batch, self._arrivals, checks - 1)
        else:
            self._batch = None
            batch.set()
