"""Histograms of a node's latencies, in seconds of the event loop's clock."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from typing import Final

#: Upper bounds of the buckets. The clock of uvloop has steps of one millisecond.
BUCKETS: Final = (
    0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0,
)  # fmt: skip
#: Seconds of measuring after a DebugNode call.
_DEBUG_SECONDS: Final = 10.0
#: Further batches that wait for their commit are not measured.
_MAX_UNCOMMITTED: Final = 1024


class Histogram:
    """`counts` has the number of values in each of `BUCKETS`, and then that of larger values."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS) + 1)
        self.sum = 0.0

    def observe_since(self, start: float) -> None:
        seconds = asyncio.get_running_loop().time() - start
        self.counts[bisect_left(BUCKETS, seconds - 1e-7)] += 1  # tolerates rounding errors
        self.sum += seconds


class Latencies:
    """The parts of a node record one value for each batch, and only while `is_on` is set."""

    def __init__(self) -> None:
        self.is_on = False
        #: Any thread can change this set.
        self.exporters: set[object] = set()
        self.histograms = {
            name: Histogram() for name in ("commit", "apply", "disk_sync", "snapshot", "send")
        }
        self.commit, self.apply, self.disk_sync, self.snapshot, self.send = self.histograms.values()
        #: On the leader, the last index and the time of each appended batch.
        self.uncommitted: deque[tuple[int, float]] = deque()
        self._debug_until = float("-inf")

    def add_exporter(self, exporter: object) -> None:
        self.exporters.add(exporter)
        self.is_on = True

    def on_debug_call(self) -> None:
        self._debug_until = asyncio.get_running_loop().time() + _DEBUG_SECONDS
        self.is_on = True

    def on_tick(self) -> None:
        self.is_on = bool(self.exporters) or asyncio.get_running_loop().time() < self._debug_until

    def on_appended(self, index: int) -> None:
        if len(self.uncommitted) < _MAX_UNCOMMITTED:
            self.uncommitted.append((index, asyncio.get_running_loop().time()))

    def on_committed(self, index: int) -> None:
        while self.uncommitted and self.uncommitted[0][0] <= index:
            self.commit.observe_since(self.uncommitted.popleft()[1])
