"""Queue: delivers an item until a worker acknowledges it, or until its last attempt has failed.

`put` adds an item, optionally with a delay, or with a key that prevents duplicates. A *job* is one
delivery of an item to a worker. A worker can die at any time, so taking an item does not remove it.
`take` gives the item a lease, which is renewed like that of a lock. The normal end of the `with`
block acknowledges the item, which deletes it. If the block raises or the lease expires, the attempt
has failed, and the item returns to the queue. After `max_attempts`, it becomes a *dead letter*
instead: it moves to the map `dead_letters`, and is not delivered again. A cancellation also returns
the item, and the first ten cancellations of an item use no attempt. `store/state.py` has these
commands and their keys. This module is the client's side.

Each command `take` is a log entry, even if it finds no item. So a worker that has found no item
does not repeat the command. It watches the keys of the items that can be taken, and also reads
their number every 5 s.

Example: 100 workers wait, and one item arrives. All send `take`, and 99 find nothing. At the next
item, each of these 99 first sleeps for a random time, and then reads whether an item is still
ready. Most see none, and write nothing. The range of the random time grows with each failed `take`,
up to 0.5 s. A worker that gets an item begins again without a delay.

Invariants:

- A block begins only with a valid lease and a decoded item. An item that cannot be decoded counts
  as a failed attempt, and `take` raises the error.
- A block that ends normally raises an error unless the cluster has confirmed the acknowledgement.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final, Generic

from raftify.concurrency.backoff import Backoff
from raftify.concurrency.leases.backend import is_temporary
from raftify.concurrency.leases.blocks import LeaseManager
from raftify.concurrency.leases.lease import Lease, LeaseValidity
from raftify.concurrency.leases.waits import MIN_TTL, WaitLimit, check_seconds
from raftify.coordination.primitives.connection import Connection, OwnKey, call
from raftify.coordination.primitives.maps import JsonCodec, Map, V
from raftify.coordination.store.operations import Range, prefix_end
from raftify.coordination.store.state import Coordination, prefix_of
from raftify.errors import ConfigError, LeaseLost, OutcomeUnknown, Rejected
from raftify.errors.arguments import check_int, text

#: Seconds between the reads of a waiting worker. Its watch would wait forever without a cluster,
#: but a read fails, so `take` reports the loss of the cluster.
_READ_PERIOD: Final = 5.0


class Job(Lease, Generic[V]):
    """A delivery of an item of a queue. A later delivery of this item has a higher `token`."""

    _item: V
    _attempt: int

    @property
    def item(self) -> V:
        """The value that `Queue.put` has added."""
        return self._item

    @property
    def attempt(self) -> int:
        """One more than the number of failed attempts."""
        return self._attempt

    async def _abandon_after(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        self._abandon(f"the job has reached its time_limit of {seconds} s")


class _Taking(LeaseManager[Job[V]]):
    """The result of `Queue.take`."""

    def __init__(self, what: str, take: Callable[[], Awaitable[Job[V]]]) -> None:
        super().__init__(what)
        self._take = take

    async def _acquire(self) -> Job[V]:
        return await self._take()

    async def _check_release(self, lease: Job[V], *, has_failed: bool) -> None:
        attempt = await lease._released()
        try:
            if has_failed or attempt.result():
                return
        except Rejected as error:
            if not is_temporary(error):
                raise
            raise OutcomeUnknown(
                f"the acknowledgement of {lease._what} has failed, and is repeated while the "
                f"connection is open. The item returns if its lease ends first: {error}"
            ) from error
        message = (
            f"the lease of {lease._what} ended before the acknowledgement, so this attempt "
            "counts as failed: check `time_limit`, or use a larger `ttl`"
        )
        raise LeaseLost(lease._with_failure(message))


class Queue(Generic[V]):
    """A queue that delivers each item at least once, the oldest first; see `Cluster.queue`."""

    def __init__(self, connection: Connection, name: str, codec: JsonCodec[V]) -> None:
        self._connection = connection
        self._name = name
        self._codec = codec
        self._prefix = prefix_of("queues", name)
        self._what = f"a job of the queue {name!r}"
        #: The request that counts the ready items.
        self._ready = self._range_of(b"ready/")
        #: The backoff and the longest random delay in seconds, if the last `take` command found no
        #: item. With it, a worker that calls `take(wait=...)` in a loop does not write for each
        #: call.
        self._idle: tuple[Backoff, float] | None = None

    def _range_of(self, part: bytes) -> Range:
        """Return the request that counts the keys in a part of this queue, such as `ready/`."""
        return Range(self._prefix + part, prefix_end(self._prefix + part), count_only=True)

    @property
    def dead_letters(self) -> Map[V]:
        """The items whose last attempt has failed. They stay until you delete them."""
        return Map(self._connection, self._prefix + b"dead/", self._codec)

    async def put(self, item: V, /, *, key: str | None = None, delay: float = 0.0) -> bool:
        """Add an item of at most 1.5 MB. Return False if it has replaced the value of another one.

        Each member keeps all items in memory, so store large data elsewhere and pass its id.

        Args:
            key: merges items. If an item with this key waits for its first delivery, it gets the
                new value, and keeps its place and its delay. If it was taken, the new item follows
                when that one is acknowledged or is a dead letter. So the last value is delivered.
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

    def take(
        self,
        *,
        ttl: float = 30.0,
        wait: float | None = None,
        time_limit: float | None = None,
        max_attempts: int = 5,
        retry_delay: float = 0.0,
    ) -> AbstractAsyncContextManager[Job[V]]:
        """Wait for an item, and provide it to a `with` block, whose end acknowledges it.

        The lease of the job is renewed, so the block can take any time. An exception in the block
        returns the item, and counts as an attempt. A cancellation, KeyboardInterrupt or SystemExit
        returns the item at once. For each item, the first ten such stops use no attempt.

        Args:
            ttl: seconds until the item returns after the last renewal, if its worker has died.
            wait: maximum seconds to wait for an item; 0 for one try, None for no limit.
            time_limit: seconds after which the renewals end and `job.lost` is set, so that a
                hanging worker loses its item at most `ttl` later. The block is not interrupted.
            max_attempts: the number of failed attempts after which the item is a dead letter.
            retry_delay: seconds until the item returns after an exception in the block.

        Raises:
            WaitTimeout: there was no item within `wait`.
            LeaseLost: the acknowledgement was refused, because the lease had ended.
            OutcomeUnknown: also at the end of the block, if the cluster is unavailable. The
                acknowledgement is then repeated in the background, and the item may return.
            RaftifyError: see `Cluster`.
        """
        ttl = check_seconds("ttl", ttl, MIN_TTL)
        wait = None if wait is None else check_seconds("wait", wait)
        if time_limit is not None:
            check_seconds("time_limit", time_limit, MIN_TTL)
        check_int("max_attempts", max_attempts, 1)
        check_seconds("retry_delay", retry_delay)
        take = partial(self._take, ttl, wait, time_limit, max_attempts, retry_delay)
        return _Taking(self._what, take)

    async def _take(
        self,
        ttl: float,
        wait: float | None,
        time_limit: float | None,
        max_attempts: int,
        retry_delay: float,
    ) -> Job[V]:
        """Wait for an item, and return its job with a valid lease."""
        connection = self._connection
        arguments = (self._name, ttl, max_attempts)
        limit = WaitLimit(wait, f"the queue {self._name!r} had no item")
        backoff, max_delay = self._idle or (Backoff(connection.random), 0.0)
        # The queue was empty, so read before writing. With `wait=0`, always send the command: it
        # also finds a delayed item that has just become due, which a read would miss.
        if self._idle and wait != 0:
            found = await connection.caller.read(Coordination.range, self._ready)
            if not found.total:
                await self._wait_for_item(found.revision, limit, max_delay)
                max_delay = backoff.next_delay()
        while True:
            validity = LeaseValidity(ttl)
            taken = await connection.acquire(self._what, Coordination.take, *arguments)
            self._idle = None if taken.own else (backoff, max_delay)
            if taken.own:
                own = OwnKey(connection, taken.own)
                job = Job[V](connection, self._what, own, validity)
                if job._is_valid():
                    break
                job._release("unused")  # the response has taken longer than `ttl`
            await self._wait_for_item(taken.revision, limit, max_delay)
            max_delay = backoff.next_delay()
        job._attempt = taken.attempt
        own.retry_delay = retry_delay
        try:
            job._item = self._codec.decode(taken.value, own.key)
        except Exception:
            job._release("failed")
            await job._released()
            raise
        if time_limit is not None:
            job._tasks.append(connection.spawn(job._abandon_after(time_limit)))
        return job

    async def _wait_for_item(self, revision: int, limit: WaitLimit, max_delay: float) -> None:
        """Wait without a write until an item may be ready. The queue was empty at `revision`.

        After an event, sleep for a random time of up to `max_delay` seconds, and read the queue.
        Most waiting workers then see that another worker has taken the item, and continue to wait.
        """
        connection = self._connection
        ready = self._ready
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
