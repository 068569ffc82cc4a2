"""Capacity: how many entries the state machine can take, by its recent speed.

An entry in the log cannot be refused anymore, and each later call waits for it. So the leader keeps
only the work of a fraction of a second in its log. The rest waits where it can still be refused.

Example: `apply` needs 0.1 s for an entry, so the capacity is five entries. One entry then stalls
for 3 s. That changes nothing, because only the median of the last batches counts.
"""

from __future__ import annotations

from collections import deque
from math import ceil
from typing import Final

from raftify.transport.run import FIRST_WINDOW

#: The log should have the work of these seconds.
_BACKLOG_SECONDS: Final = 0.5
#: The number of batches whose median counts.
_SAMPLES: Final = 5
#: The capacity is at least this many batches. If a batch has a high fixed cost, such as a slow
#: commit, further entries must be able to gather meanwhile. Otherwise the batches could never grow.
_MIN_BATCHES: Final = 3
#: No entry counts with fewer seconds.
_MIN_SECONDS: Final = 1e-6


class Capacity:
    """Measures the work for an entry. Each member does that, because each can become the leader."""

    def __init__(self) -> None:
        #: The number of unapplied entries that the log should have at most.
        self.entries = FIRST_WINDOW
        #: The usual seconds for one entry.
        self.seconds = _MIN_SECONDS
        self._samples: deque[float] = deque(maxlen=_SAMPLES)
        self._check_seconds = 0.0

    def on_checked(self, seconds: float) -> None:
        """Count the leader's check of proposals as a part of the next batch."""
        self._check_seconds += seconds

    def on_applied(self, count: int, seconds: float) -> None:
        """Record a batch of `count` entries."""
        samples = self._samples
        samples.append(max((seconds + self._check_seconds) / count, _MIN_SECONDS))
        self._check_seconds = 0.0
        self.seconds = sorted(samples)[(len(samples) - 1) // 2]
        wanted = max(ceil(_BACKLOG_SECONDS / self.seconds), _MIN_BATCHES * count)
        # A few quick entries say little about the next thousand. So it grows like TCP's slow start.
        self.entries = min(wanted, self.entries + count)
