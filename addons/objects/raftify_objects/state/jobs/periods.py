"""The times of a periodic command: an interval, or `Cron`.

A period has a start and an end, and the command runs at its end. `jobs/claims.py` stores the
current period, uses these functions to compute the next one, and creates the job of the command.

After an outage, the command runs once for all missed periods. An interval keeps its rhythm, so a
late run does not delay the later ones. A `Cron` has five fields and a time zone, and follows
daylight saving time.

This module also checks the argument `every`. An interval below 0.1 s, an invalid expression and an
unknown zone raise ConfigError.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo

from raftify.errors import ConfigError
from raftify.errors.arguments import text

#: The shortest interval. Each run needs two log entries: the start of its attempt, and the command.
_MIN_INTERVAL: Final = timedelta(milliseconds=100)


@dataclass(frozen=True, slots=True)
class Cron:
    """The times for `@command(every=Cron("30 2 * * *", "Europe/Berlin"))`.

    When daylight saving time changes, it works like Debian's cron. A fixed time in the skipped hour
    runs at the end of that hour, and one in the repeated hour runs once. An expression whose minute
    or hour begins with `*` continues in real time. The library cronsim computes the times.

    Args:
        expression: the minute, hour, day of the month, month and day of the week.
        zone: a name of the IANA database, or "UTC". The members can have different local zones.

    Raises:
        ConfigError: an argument is invalid.
    """

    expression: str
    zone: str

    def __post_init__(self) -> None:
        from cronsim import CronSim, CronSimError  # noqa: PLC0415 - few programs need it

        example = 'such as Cron("30 2 * * *", "Europe/Berlin")'
        if len(text("expression", self.expression).split()) != 5:
            raise ConfigError(f"{self.expression!r:.60} does not have five fields, {example}")
        zone = text("zone", self.zone)
        try:
            next(CronSim(self.expression, datetime.now(ZoneInfo(zone))))
        except (CronSimError, StopIteration) as error:
            problem = str(error) or "it matches no day"
            raise ConfigError(
                f"invalid cron expression {self.expression!r:.60}: {problem}"
            ) from None
        except (LookupError, ValueError, OSError):
            raise ConfigError(
                f"unknown time zone {self.zone!r:.60}: use a name {example}, or install the "
                "package tzdata if this machine has no time zones"
            ) from None


def check_period(every: object) -> None:
    """Raise ConfigError unless `every` is a valid argument for `@command(every=...)`."""
    if not isinstance(every, Cron) and not (
        isinstance(every, timedelta) and every >= _MIN_INTERVAL
    ):
        raise ConfigError(
            f"every must be a timedelta of at least {_MIN_INTERVAL.total_seconds()} s, or a "
            f'Cron such as Cron("30 2 * * *", "UTC"), not {every!r:.60}'
        )


@lru_cache(maxsize=256)
def next_time(every: timedelta | Cron, after: float) -> float:
    """Return the end of the period that begins at `after`, in seconds since the Unix epoch."""
    if isinstance(every, timedelta):
        return round(after + every.total_seconds(), 6)
    from cronsim import CronSim  # noqa: PLC0415 - few programs need it

    times = CronSim(every.expression, datetime.fromtimestamp(after, ZoneInfo(every.zone)))
    # When daylight saving time ends, an hour is repeated. The first time that cronsim returns can
    # then be before `after`.
    return next(time for time in map(datetime.timestamp, times) if time > after)


def period_start(every: timedelta | Cron, due: float, now: float) -> float:
    """Return the start of the next period. The command was due at `due`, and runs `now`.

    Missed periods are skipped. An interval keeps its rhythm, so that late runs cause no drift: with
    60 s, `due` 100 and `now` 250, the next period starts at 220 and ends at 280.
    """
    if isinstance(every, Cron):
        return now
    interval = every.total_seconds()
    return round(due + (now - due + 1e-6) // interval * interval, 6)
