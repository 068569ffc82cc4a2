"""Clock: the time of `context` in a test."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from random import Random

from raftify.errors import ConfigError
from raftify.errors.arguments import MAX_SECONDS
from raftify.objects.state.context import Context
from raftify.objects.state.memory import DirectAccess
from raftify.objects.state.state import State


class Clock:
    """The clocks of `context()` in a test. They move only when the test moves them.

        bank = Bank()
        clock = Clock(bank)
        clock.advance(60)

    As in a cluster, a query sees the time of the last command.

    Args:
        states: instances such as `Bank()`, whose commands use this clock from now on.
        seed: for their `context().random`.

    Attributes:
        elapsed: the seconds of all calls of `advance`.

    Raises:
        ConfigError: an argument is invalid.
    """

    def __init__(self, *states: State, seed: int = 0) -> None:
        self._now = datetime(2030, 1, 1, tzinfo=UTC)
        self.elapsed = 0.0
        for state in states:
            access = getattr(state, "_raftify_transaction", None)
            if not isinstance(access, DirectAccess):
                raise ConfigError(f"Clock needs an instance such as `Bank()`, not {state!r:.60}")
            access.clocks, access.random = self._read, Random(seed)
            access.context = Context(access.context.revision, *self._read())

    @property
    def now(self) -> datetime:
        """The wall clock. It begins on 1 January 2030 in UTC. Setting it keeps `elapsed`."""
        return self._now

    @now.setter
    def now(self, value: datetime) -> None:
        given: object = value
        if not isinstance(given, datetime) or given.utcoffset() is None:
            raise ConfigError(f"now must be a datetime with a time zone, not {value!r:.60}")
        self._now = value.astimezone(UTC)

    def advance(self, seconds: float | timedelta) -> None:
        """Move `now` and `elapsed` forward."""
        step: object = seconds.total_seconds() if isinstance(seconds, timedelta) else seconds
        if not isinstance(step, int | float) or not 0 <= step <= MAX_SECONDS:
            raise ConfigError(f"advance needs 0 to {MAX_SECONDS:.0f} seconds, not {seconds!r:.60}")
        self._now += timedelta(seconds=step)
        self.elapsed += step

    def _read(self) -> tuple[float, float]:
        return self._now.timestamp(), self.elapsed
