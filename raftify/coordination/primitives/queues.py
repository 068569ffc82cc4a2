"""Queue: delivers each item until a worker acknowledges it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final, Generic, Literal

from raftify.concurrency.backoff import Backoff
from raftify.coordination.primitives.connection import (
    MIN_TTL,
    Connection,
    WaitLimit,
    call,
    check_seconds,
)
from raftify.coordination.primitives.maps import JsonCodec, Map, V
from raftify.coordination.store.operations import Range, prefix_end
from raftify.coordination.store.state import Coordination, Delivery, prefix_of
from raftify.errors import ConfigError, LeaseLost
from raftify.errors.arguments import check_int, text

#: Seconds between the reads of a waiting worker. Unlike its watch, they fail without a cluster.
_READ_PERIOD: Final = 5.0


@dataclass(frozen=True)
class Job(Generic[V]):
    """A delivery of `item`. `attempt` counts from 1. A later delivery has a higher `token`."""

    item: V
    attempt: int
    token: int


class Queue(Generic[V]):
    """A queue that delivers each item at least once, the oldest first; see `Cluster.queue`."""

    def __init__(
        self,
        connection: Connection,
        name: str,
        codec: JsonCodec[V],
        max_attempts: int,
        retry_delay: float,
    ) -> None:
        self._connection, self._name, self._codec = connection, name, codec
        self._prefix = prefix_of("queues", name)
        self._max_attempts = check_int("max_attempts", max_attempts, 1)
        self._retry_delay = check_seconds("retry_delay", retry_delay)
        self._ready = self._range_of(b"ready/")
        #: The backoff and the delay of the last `take`, if it found no item.
        self._idle: tuple[Backoff, float] | None = None

    def _range_of(self, part: bytes) -> Range:
        return Range(self._prefix + part, prefix_end(self._prefix + part), count_only=True)

    @property
    def dead_letters(self) -> Map[V]:
        """The items whose last attempt has failed. They stay until you delete them."""
        return Map(self._connection, self._prefix + b"dead/", self._codec)

    async def put(self, item: V, /, *, key: str | None = None, delay: float = 0.0) -> bool:
        """Add an item of at most 1.5 MB. Return False if the call had no effect because of `key`.

        Each member keeps all items in memory, so store large data elsewhere and pass its id.

        Args:
            key: the call has no effect while an item with this key is waiting or taken.
            delay: seconds until the item can be taken.

        Raises:
            RaftifyError: see `Cluster`.
        """
        if key is not None and not text("key", key):
            raise ConfigError("key must not be empty: use None for an item without a key")
        arguments = self._name, self._codec.encode(item), key or "", check_seconds("delay", delay)
        return await call(self._connection.caller, Coordination.enqueue, *arguments)

    async def size(self) -> int:
        """Return the number of items that are ready, delayed or taken, without dead letters.

        Raises:
            RaftifyError: see `Cluster`.
        """
        items = self._range_of(b"items/")
        return (await self._connection.caller.read(Coordination.range, items)).total

    @asynccontextmanager
    async def take(self, *, ttl: float = 30.0, wait: float | None = None) -> AsyncIterator[Job[V]]:
        """Wait for an item, and provide it to a `with` block, whose end acknowledges it.

        An exception or a cancellation in the block returns the item, and counts as an attempt.

        Args:
            ttl: seconds until the item returns without an acknowledgement. It is not renewed, so
                that a hanging worker does not keep its item.
            wait: maximum seconds to wait for an item; 0 for one try, None for no limit.

        Raises:
            WaitTimeout: there was no item within `wait`.
            LeaseLost: the acknowledgement was refused, because `ttl` had passed.
            RaftifyError: see `Cluster`. Also at the end of the block; the item may then return.
        """
        connection, caller = self._connection, self._connection.caller
        arguments = self._name, check_seconds("ttl", ttl, MIN_TTL), self._max_attempts
        wait = None if wait is None else check_seconds("wait", wait)
        limit = WaitLimit(wait, f"the queue {self._name!r} had no item")

        async def finish(
            job: Delivery, how: Literal["done", "failed", "unused"] = "unused"
        ) -> bool:
            delay = self._retry_delay if how == "failed" else 0
            return not job.timer or await call(
                caller, Coordination.finish, job.timer, job.revision, how, delay
            )

        backoff, max_delay = self._idle or (Backoff(connection.random), 0.0)
        # A single try always writes, because a read misses an item that has just become due.
        reads_first = self._idle and wait != 0
        if reads_first and not (found := await caller.read(Coordination.range, self._ready)).total:
            await self._wait_for_item(found.revision, limit, max_delay)
            max_delay = backoff.next_delay()
        while True:
            request = call(connection.caller, Coordination.take, *arguments)
            job = await connection.acquire(request, finish)
            self._idle = None if job.timer else (backoff, max_delay)
            if job.timer:
                break
            await self._wait_for_item(job.revision, limit, max_delay)
            max_delay = backoff.next_delay()
        outcome: Literal["done", "failed"] = "failed"
        try:
            yield Job(self._codec.decode(job.value, self._prefix), job.attempt, job.revision)
            outcome = "done"
        finally:
            await asyncio.wait([finishing := connection.spawn(finish(job, outcome))])
        if not finishing.result():
            raise LeaseLost(
                f"the job of the queue {self._name!r} was not acknowledged within {ttl} s, so its "
                "attempt counts as failed: use a larger `ttl`"
            )

    async def _wait_for_item(self, revision: int, limit: WaitLimit, max_delay: float) -> None:
        """Wait without a write. After a random delay, most workers see that the item is taken."""
        connection, ready = self._connection, self._ready
        while True:
            async with limit.applied():
                events = await connection.next_events(ready.key, ready.end, revision, _READ_PERIOD)
            if events and not max_delay:
                return
            await limit.sleep(connection.random.uniform(0, max_delay))
            found = await connection.caller.read(Coordination.range, ready)
            if found.total:
                return
            revision = found.revision
