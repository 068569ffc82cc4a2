"""The futures that wait for an entry of the leader's log, or for a read index.

Invariants:

- A future is matched to its entry by term and index, never by data in the entry. Only term and
  index distinguish the entry from another one that replaced it.
- Deadlines are checked at each tick, without a timer for each request. An entry whose deadline has
  passed can still take effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Final, Generic, TypeVar

from raftify.concurrency.results import set_results
from raftify.errors import DeadlineExceeded, ProposalDropped, RaftifyError

T = TypeVar("T")

NO_MAJORITY: Final = (
    "the leader has no answer from a majority of the members. `raftify-cli status` shows which "
    "ones are down or slow"
)


class EntryWaiters(Generic[T]):
    """Futures that wait until the entry at their index is applied.

    Args:
        kind: names the entries in error messages.
        explain_delay: returns the cause of a timeout for the entry at an index.
    """

    def __init__(
        self, kind: str, explain_delay: Callable[[int], str] = lambda _: NO_MAJORITY
    ) -> None:
        self._kind = kind
        self._explain_delay = explain_delay
        #: By index: the term of the entry, the future, and its deadline.
        self._waiters: dict[int, tuple[int, asyncio.Future[T], float]] = {}
        #: No deadline is earlier than this, so `expire` need not search before.
        self._next_deadline = float("inf")

    def __len__(self) -> int:
        return len(self._waiters)

    def add(self, *, term: int, index: int, future: asyncio.Future[T], deadline: float) -> None:
        self.add_all(term, index, [future], [deadline])

    def add_all(
        self,
        term: int,
        index: int,
        futures: Sequence[asyncio.Future[T]],
        deadlines: Sequence[float],
    ) -> None:
        """Add the futures of the consecutive entries from `index` on."""
        self._waiters.update(enumerate(zip(repeat(term), futures, deadlines), index))
        self._next_deadline = min(self._next_deadline, *deadlines)

    def deadline_of(self, index: int) -> float:
        """Return the deadline of the future that waits for the entry at `index`, or 0."""
        return self._waiters[index][2] if index in self._waiters else 0.0

    def pop(self, term: int, index: int) -> asyncio.Future[T] | None:
        """Remove and return the future that waits for this entry, or None.

        A future that waits for another entry at the same index fails: that entry was replaced and
        will never be applied.
        """
        waiter = self._waiters.pop(index, None)
        if waiter is None:
            return None
        wanted_term, future, _ = waiter
        if future.done():
            return None
        if wanted_term == term:
            return future
        future.set_exception(self._replaced(index, wanted_term, term))
        return None

    def resolve_all(self, term: int, index: int, results: Sequence[T]) -> None:
        """Pass the results of the consecutive entries from `index` on. A quicker `pop` for each."""
        pop = self._waiters.pop
        futures: list[asyncio.Future[T]] = []
        values: list[T] = []
        for position, result in enumerate(results, index):
            if (waiter := pop(position, None)) is None:
                continue
            wanted_term, future, _ = waiter
            if future.done():
                continue
            if wanted_term == term:
                futures.append(future)
                values.append(result)
            else:
                future.set_exception(self._replaced(position, wanted_term, term))
        set_results(futures, values)

    def _replaced(self, index: int, wanted_term: int, term: int) -> ProposalDropped:
        return ProposalDropped(
            f"the {self._kind} at index {index} of term {wanted_term} was replaced by an entry of "
            f"term {term}; it will never take effect"
        )

    def fail_all(self, make_error: Callable[[], RaftifyError]) -> None:
        self._fail([*self._waiters], make_error)

    def fail_after(self, index: int, make_error: Callable[[], RaftifyError]) -> None:
        """Fail the futures of the entries after `index`."""
        self._fail([each for each in self._waiters if each > index], make_error)

    def fail_up_to(self, index: int, make_error: Callable[[], RaftifyError]) -> None:
        self._fail([each for each in self._waiters if each <= index], make_error)

    def fail_if(
        self,
        condition: Callable[[int, asyncio.Future[T]], bool],
        make_error: Callable[[], RaftifyError],
    ) -> None:
        """Fail the futures for which `condition(index, future)` is true."""
        waiters = self._waiters.items()
        self._fail([index for index, each in waiters if condition(index, each[1])], make_error)

    def _fail(self, indexes: list[int], make_error: Callable[[], RaftifyError]) -> None:
        for index in indexes:
            _, future, _ = self._waiters.pop(index)
            if not future.done():
                future.set_exception(make_error())

    def expire(self, now: float) -> None:
        """Fail the futures whose deadline has passed."""
        if now < self._next_deadline:
            return
        self._next_deadline = float("inf")
        for index, (_, future, deadline) in list(self._waiters.items()):
            if deadline > now and not future.done():
                self._next_deadline = min(self._next_deadline, deadline)
                continue
            del self._waiters[index]
            if not future.done():
                future.set_exception(
                    DeadlineExceeded(
                        f"the {self._kind} was not complete before its deadline, and may still "
                        f"take effect: {self._explain_delay(index)}"
                    )
                )


class ReadWaiters:
    """Futures that wait for a read index. The reads of one round share a token."""

    def __init__(self) -> None:
        self._last_token = 0
        self._count = 0
        self._rounds: dict[bytes, list[tuple[asyncio.Future[int], float]]] = {}

    def __len__(self) -> int:
        return self._count

    def start_round(self, reads: list[tuple[asyncio.Future[int], float]]) -> bytes:
        """Add pairs of future and deadline; return the token of their round."""
        self._last_token += 1
        token = self._last_token.to_bytes(8, "big")
        self._rounds[token] = reads
        self._count += len(reads)
        return token

    def _pop(self, token: bytes) -> list[tuple[asyncio.Future[int], float]]:
        reads = self._rounds.pop(token, [])
        self._count -= len(reads)
        return reads

    def resolve(self, token: bytes, index: int) -> None:
        for future, _ in self._pop(token):
            if not future.done():
                future.set_result(index)

    def drop(self, token: bytes, make_error: Callable[[], RaftifyError]) -> None:
        """Fail the reads of a round that the core dropped."""
        for future, _ in self._pop(token):
            if not future.done():
                future.set_exception(make_error())

    def fail_all(self, make_error: Callable[[], RaftifyError]) -> None:
        for token in list(self._rounds):
            self.drop(token, make_error)

    def expire(self, now: float) -> None:
        """Fail the reads whose deadline has passed."""
        for token, reads in list(self._rounds.items()):
            pending = []
            for future, deadline in reads:
                if future.done():
                    continue
                if deadline > now:
                    pending.append((future, deadline))
                else:
                    future.set_exception(
                        DeadlineExceeded(f"the read was not confirmed in time: {NO_MAJORITY}")
                    )
            self._count -= len(reads) - len(pending)
            if pending:
                self._rounds[token] = pending
            else:
                del self._rounds[token]


def fail(future: asyncio.Future[bytes] | asyncio.Future[int], error: RaftifyError) -> None:
    """Set `error`, unless the caller has cancelled the future."""
    with suppress(asyncio.InvalidStateError):
        future.set_exception(error)
