"""Backoff: the delays between the attempts of a request.

The base delay starts at 20 ms and doubles with each call, up to 0.5 s or another limit of the
caller. Each result is a random time between half and all of it. The class only computes delays: the
caller sleeps, decides when to give up, and creates a new `Backoff` to start again.
"""

from __future__ import annotations

import random
from typing import Final

#: The first retry delay in seconds, about one round trip: a new leader may be ready immediately.
FIRST_DELAY: Final = 0.02
#: The default for the longest retry delay in seconds, shorter than a usual election.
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
