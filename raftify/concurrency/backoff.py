"""Backoff: the delays between the attempts of a request."""

from __future__ import annotations

import random
from typing import Final

#: The first retry delay in seconds, about one round trip: a new leader may be ready immediately.
FIRST_DELAY: Final = 0.02
#: The longest retry delay in seconds, shorter than a usual election.
MAX_DELAY: Final = 0.5


class Backoff:
    """Exponential retry delays with jitter, so that the clients of a lost leader spread out."""

    __slots__ = ("_delay", "_random")

    def __init__(self, source: random.Random) -> None:
        self._random = source
        self._delay = FIRST_DELAY

    def next_delay(self, limit: float = MAX_DELAY) -> float:
        """Return the next delay in seconds: between half and all of the current base delay.

        The base delay doubles with each call. The result is at most `limit` seconds.
        """
        delay, self._delay = self._delay, min(2 * self._delay, max(limit, MAX_DELAY))
        return min(delay, limit) * (0.5 + 0.5 * self._random.random())
