"""Budget: limits the share of the time that a repeated action takes."""

from __future__ import annotations

import math


class Budget:
    """Each action *spends* seconds, and the next one waits until they have passed.

    Seconds without an action are saved, up to `savings`. So rare actions never wait.
    """

    def __init__(self, savings: float) -> None:
        self._savings = savings
        self._paid_until = -math.inf

    def spend(self, seconds: float, now: float) -> None:
        self._paid_until = max(self._paid_until, now - self._savings) + seconds

    def delay(self, now: float) -> float:
        """Return the seconds until the next action may begin, or 0."""
        return max(self._paid_until - now, 0.0)
