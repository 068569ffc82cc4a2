"""The rules for the time `now` that a leader writes into the log, if wall clocks can be wrong.

Wall clocks differ a little, so a new leader can be behind the last one. `now` should not go back
then. But if it never went back, one entry from a clock that is ten years ahead would stop it for
ten years. So each entry stores its `now`, and the rule depends on the size of the step back.

For example, the stored time is 12:00:00. A leader whose clock shows 11:59:30 gives its entries
12:00:00, until its clock has reached that time. A leader whose clock shows 11:00:00 gives them
11:00:00, because one of the two clocks is wrong, and a correction is the usual cause.

A machine without a battery for its clock starts in 1970. If `now` followed it, all expired logins
would be valid again. So such a clock counts as *unset*: the stored time stays, and code that needs
`now` fails.

A machine that knows the clocks of a majority of the others does not need these rules for its own
errors: if it differs by more than `MAX_SKEW`, it uses the nearest clock of that majority.

Invariants:

- From one entry to the next, `now` goes back by more than `MAX_SKEW`, or not at all.
- An unset clock never changes the stored time, and overrules no clock that is set.
"""

from __future__ import annotations

from typing import Final

from raftify.concurrency.event_loop import is_wall_clock_replaced

#: Seconds by which two wall clocks can differ, before one of them counts as wrong.
MAX_SKEW: Final = 60.0
#: A time in September 2001, in seconds since the Unix epoch. An earlier one is the default of a
#: machine, unless the cluster has never had a later one.
FIRST_SET_TIME: Final = 1e9


def is_unset(stored: float, wall_clock: float) -> bool:
    """Return True if `wall_clock` is the default of a machine, and the `stored` time is not."""
    return wall_clock < FIRST_SET_TIME <= stored


def time_after(stored: float, wall_clock: float) -> float:
    """Return the `now` of the entry that follows the `stored` time."""
    if stored - MAX_SKEW <= wall_clock < stored or is_unset(stored, wall_clock):
        return stored
    return wall_clock


def checked_time(wall_clock: float, bounds: tuple[float, float] | None) -> float:
    """Return `wall_clock`, or the nearest clock of a majority that overrules it.

    Args:
        bounds: the result of `NodeContext.majority_clock`.
    """
    if bounds is None:
        return wall_clock
    earliest, latest = bounds
    # A test that freezes the date expects it at once, and not after the next measurement.
    if earliest - MAX_SKEW <= wall_clock <= latest + MAX_SKEW or is_wall_clock_replaced():
        return wall_clock
    # After a power failure, all machines without a battery agree on the same wrong time.
    if is_unset(wall_clock, latest):
        return wall_clock
    return earliest if wall_clock < earliest else latest
