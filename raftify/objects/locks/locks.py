"""FairLock: waits for a lock, and reports its loss at the end of the block.

A request makes the client a *contender*: it gets a lease, and a place at the end of the order of
the lock. A contender that is not yet a holder is a *waiter*. A waiter already renews its lease, so
the place of a dead waiter expires like that of a dead holder. A subclass sends the request, and
waits for the contenders before it.

A waiter that loses its lease requests the lock again, at the end of the order. After `wait`
seconds, a waiter raises WaitTimeout. If a holder loses its lease, its `with` block is not
interrupted: `Lease.lost` is set, and the end of the block raises LeaseLost, unless the block has
raised another exception.

Invariants:

- A block begins only if the cluster has confirmed the position as a holder, and the lease is still
  valid.
- A wait that fails or is cancelled releases its lease.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Generic

from raftify.concurrency.backoff import Backoff
from raftify.errors import LeaseLost
from raftify.objects.locks.backend import LOGGER
from raftify.objects.locks.blocks import L, LeaseManager
from raftify.objects.locks.waits import MIN_TTL, WaitLimit, check_seconds

#: Seconds for which a cancelled or failed wait for a lock waits for the release of its lease.
_RELEASE_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class LockRequest(Generic[L]):
    """The result of a request for a lock.

    Attributes:
        wait: returns True when the contender is a holder, or False if its record was deleted. It is
            None if the contender is already a holder.
    """

    lease: L
    wait: Callable[[], Awaitable[bool]] | None


class FairLock(LeaseManager[L]):
    """Base class of the locks. A subclass implements `_request`."""

    def __init__(self, name: str, ttl: float, wait: float | None) -> None:
        super().__init__(f"the lock {name!r}")
        self._name = name
        self._ttl = check_seconds("ttl", ttl, MIN_TTL)
        self._wait = None if wait is None else check_seconds("wait", wait)

    async def _request(self) -> LockRequest[L]:
        """Become a contender. If this raises an exception, no lease of this call may remain."""
        raise NotImplementedError

    async def _acquire(self) -> L:
        limit = WaitLimit(self._wait, f"{self._what} was not free")
        losses: Backoff | None = None
        while True:
            contender = await self._request()
            lease = contender.lease
            try:
                if contender.wait or not lease._is_valid():
                    async with limit.applied(), lease._until_lost():
                        if contender.wait and not await contender.wait():
                            lease._end()
            except BaseException:
                lease._release("unused")
                # Wait briefly, so that the record is usually gone when the caller gets the
                # exception. A slower release continues in the background.
                await lease._released(_RELEASE_SECONDS)
                raise
            if lease._is_valid():
                return lease
            lease._release("unused")
            LOGGER.warning(
                "lost its place among the waiters for %s", lease._with_failure(lease._what)
            )
            # The delay grows, because an overloaded cluster can be the reason for the loss.
            losses = losses or Backoff(lease._connection.random)
            await limit.sleep(losses.next_delay(self._ttl))

    async def _check_release(self, lease: L, *, has_failed: bool) -> None:
        if lease._spare_seconds:
            # The lease was valid until the end of the block. So the lock was lost only if the
            # release finds no record. A failed or slow release is no loss, and continues in the
            # background.
            attempt = await lease._released(lease._spare_seconds)
            if not attempt.done() or attempt.cancelled() or attempt.exception() or attempt.result():
                return
        LOGGER.warning("lost the lease of %s", lease._with_failure(lease._what))
        if not has_failed:
            message = (
                f"the lease of {lease._what} ended before the block, so another client may have "
                "held the lock at the same time: check the result of the block. If this process or "
                "the cluster was slow, use a larger `ttl`"
            )
            raise LeaseLost(lease._with_failure(message))
