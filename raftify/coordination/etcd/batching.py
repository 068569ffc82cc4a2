"""WriteBatcher: lets concurrent writes of etcd clients share a round of replication."""

from __future__ import annotations

import asyncio
from typing import Final

#: Seconds between two checks whether a batch is complete, and the maximum number of checks.
_INTERVAL: Final = 0.002
_MAX_CHECKS: Final = 20


class WriteBatcher:
    """A context around a write. It delays the write only if another one is in progress.

    `grpc.aio` accepts one call in several iterations of the event loop, and Raft starts a round
    in the same time. Without a delay, each write would have its own messages and its own sync.
    A batch starts when the earlier writes have ended and no more arrive.
    """

    def __init__(self) -> None:
        self._running = 0
        self._arrivals = 0
        self._batch: asyncio.Event | None = None

    async def __aenter__(self) -> None:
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
