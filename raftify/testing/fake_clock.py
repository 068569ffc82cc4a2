"""FakeClock: the time and the random values for a state machine that runs without a node."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from raftify.errors import ConfigError
from raftify.state_machine.time_source import EPOCH, TimeSource

_MICROSECOND = timedelta(microseconds=1)


class FakeClock(TimeSource):
    """Gives `now`, `random` and `uuid4` to all state machines in its block, also in their SQL.

        with FakeClock() as clock:
            locks.apply(Acquire("printer", "alice", seconds=30))
            clock.advance(31)
            assert locks.apply(Acquire("printer", "bob", seconds=30))

    Args:
        start: an aware time. The clock stands still between the calls of `advance`.
        seed: equal seeds give equal random values.
    """

    def __init__(self, start: datetime = datetime(2030, 1, 1, tzinfo=UTC), seed: int = 0) -> None:
        if not isinstance(start, datetime):
            raise TypeError(f"start must be a datetime, not {start!r:.60}")
        if start.utcoffset() is None:
            raise ConfigError("start needs a time zone, such as `tzinfo=UTC`")
        self._time = (start - EPOCH) // _MICROSECOND
        self._seed = str(seed).encode()

    def advance(self, seconds: float | timedelta) -> None:
        """Move the time forward."""
        step = seconds if isinstance(seconds, timedelta) else timedelta(seconds=seconds)
        if step < timedelta():
            raise ConfigError("the time of a cluster does not go back: advance by at least 0")
        self._time += step // _MICROSECOND

    def has_entry(self) -> bool:
        return True

    def entry(self) -> tuple[int, bytes, int]:
        return self._time, self._seed, 1
