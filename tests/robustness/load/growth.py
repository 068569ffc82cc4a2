"""Detects resource leaks in the samples of a load test.

The samples of the steady phase are divided into quarters. The first quarter is the warm-up, in
which caches fill and the log reaches its normal size. The check compares the last quarter with the
second one: the medians of memory and disk usage, and the minimum of descriptors, threads and tasks,
because current operations add to these temporarily. Each metric may increase by a tolerance for
noise. In 40 minutes at 40 writes/s, 40,000 writes lie between the two quarters. So a leak of about
60 bytes for each write is detected, or of one container object for 20 writes.

A count must also have increased without its largest single step. When another node becomes leader,
the number of tasks and connections changes once and then stays constant, but a leak continues.

The report also shows the slope of a regression line through the second half, with its standard
error. It does not affect the result, because successive samples are not independent.

After the restarts, all nodes except the last restarted one must have released the connections to
processes that ended.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from tests.robustness.process_metrics import Sample

#: Allowed increase of each metric: the larger one of an absolute value and a fraction.
TOLERANCE: dict[str, tuple[float, float]] = {
    "memory_kib": (2048, 0.02),
    "disk_kib": (1024, 0.05),
    "log_kib": (512, 0.05),
    "objects": (2000, 0.02),
    "descriptors": (1, 0.0),
    "threads": (1, 0.0),
    "tasks": (3, 0.0),
}
#: Resources of one proposal stream. A client keeps a stream to each node that has been leader: to
#: at least one node in the steady phase, and possibly to all nodes after the restarts.
_PER_STREAM = {"tasks": 3, "descriptors": 1}
#: A client that has searched a leader can keep a second connection to each node, to use the node
#: as a relay (`EndpointTracker.node`).
_PER_RELAY = {"descriptors": 1}
#: Two members that have both been leader keep a stream in each direction, for the requests that
#: they forward. Each end of such a stream has four tasks.
_PER_MEMBER = {"tasks": 8, "descriptors": 2}
#: Pools start threads on demand and keep them. Catching up after a restart needs more of them.
_POOL_THREADS = 2
_COUNTS = ("descriptors", "threads", "tasks")
#: Variation of the minimum between time windows in a process without a leak.
_NOISE = {"tasks": 3}
#: Number of time windows after the warm-up that are compared to find the largest step.
_WINDOWS = 9
#: Minimum number of samples of one process.
MIN_SAMPLES = 8


@dataclass(frozen=True, slots=True)
class Finding:
    """The comparison of one metric of one process.

    Args:
        who: the process.
        what: the metric.
        before: typical value before.
        after: typical value after.
        allowed: maximum allowed value for `after`.
        step: the largest single step of a count.
        slope: increase per hour in the second half.
        error: standard error of the slope.
    """

    who: str
    what: str
    before: float
    after: float
    allowed: float
    step: float
    slope: float
    error: float

    @property
    def grown(self) -> bool:
        noise = _NOISE.get(self.what, 0)
        return self.after > self.allowed and self.after - self.step > self.before + noise

    def __str__(self) -> str:
        result = "GROWN" if self.grown else "flat"
        return (
            f"{self.who:8} {self.what:12} {result:6} {self.before:>10,.0f} -> {self.after:>10,.0f} "
            f"(limit {self.allowed:,.0f}; second half {self.slope:+,.0f} "
            f"± {self.error:,.0f} per hour)"
        )


def judge(samples: Sequence[Sample]) -> list[Finding]:
    """Compare the metrics of all processes in the steady phase.

    Raises:
        ValueError: there are too few samples.
    """
    steady = [s for s in samples if s.phase == "steady"]
    if not steady:
        raise ValueError("there are no samples of the steady phase; increase the duration")
    return [
        _compare(who, what, [s for s in steady if s.who == who])
        for who in sorted({s.who for s in steady})
        for what in TOLERANCE
    ]


def _compare(who: str, what: str, samples: Sequence[Sample]) -> Finding:
    if len(samples) < MIN_SAMPLES:
        raise ValueError(f"only {len(samples)} samples of {who}; increase the duration")
    quarter = len(samples) // 4
    values = [float(getattr(s, what)) for s in samples]
    before = _typical(what, values[quarter : 2 * quarter])
    after = _typical(what, values[-quarter:])
    half = samples[2 * quarter :]
    slope, error = regression([s.seconds / 3600 for s in half], values[2 * quarter :])
    step = _largest_step(what, values[quarter:]) if what in _COUNTS else 0
    return Finding(who, what, before, after, _allowed(what, before), step, slope, error)


def _largest_step(what: str, values: Sequence[float]) -> float:
    """Return the largest increase between consecutive time windows of equal length."""
    length = max(1, len(values) // _WINDOWS)
    levels = [
        _typical(what, values[start : start + length]) for start in range(0, len(values), length)
    ]
    return max(0, *(later - earlier for earlier, later in itertools.pairwise(levels)))


def judge_restarts(samples: Sequence[Sample], restarted: str) -> list[Finding]:
    """Compare the counts at the end with those at the end of the steady phase.

    `restarted` is the node that was restarted last; it is not compared. Another node may be leader
    now, and a leader has more tasks and connections. Each node is therefore compared with the node
    that had the highest count.
    """
    steady = [s for s in samples if s.phase == "steady"]
    names = {s.who for s in steady}
    nodes = len(names) - 1
    findings = []
    for who in sorted(names - {restarted}):
        compared = {who} if who == "client" else names - {"client"}
        per_node = _PER_STREAM if who == "client" else _PER_MEMBER
        for what in _COUNTS:
            extra = _POOL_THREADS if what == "threads" else per_node[what] * (nodes - 1)
            if who == "client":
                extra += _PER_RELAY.get(what, 0) * nodes
            last_quarters = [
                _values(steady, name, what)[-len(steady) // len(names) // 4 :] for name in compared
            ]
            before = max(_typical(what, values) for values in last_quarters)
            calm = [s for s in samples if s.phase == "calm"]
            after = _typical(what, _values(calm, who, what))
            allowed = _allowed(what, before) + extra
            findings.append(Finding(who, what, before, after, allowed, 0, 0, 0))
    return findings


def _values(samples: Sequence[Sample], who: str, what: str) -> list[float]:
    return [float(getattr(s, what)) for s in samples if s.who == who]


def _typical(what: str, values: Sequence[float]) -> float:
    return min(values) if what in _COUNTS else statistics.median(values)


def _allowed(what: str, before: float) -> float:
    absolute, share = TOLERANCE[what]
    return before + max(absolute, share * before)


def regression(times: Sequence[float], values: Sequence[float]) -> tuple[float, float]:
    """Return the slope of the regression line through the values, and its standard error."""
    mean_time, mean_value = statistics.fmean(times), statistics.fmean(values)
    spread = sum((t - mean_time) ** 2 for t in times)
    slope = (
        sum((t - mean_time) * (v - mean_value) for t, v in zip(times, values, strict=True)) / spread
    )
    residual = sum(
        (v - mean_value - slope * (t - mean_time)) ** 2 for t, v in zip(times, values, strict=True)
    )
    return slope, math.sqrt(residual / max(len(times) - 2, 1) / spread)
