"""Logs the failures of the user's code: one error with its stack for each distinct failure.

A bug can fail thousands of calls in a second. A record for each would fill the log and the quota of
an error tracker. But a second bug must not stay hidden behind the first one. So two failures count
as equal only if they have the same function, exception class and line of the user's code. An equal
failure is logged once a minute, and that record has the number of the omitted ones.

For example, `Shop.buy` raises KeyError at line 12 for 500 calls, and once at line 20. The log gets
two records. If line 12 fails again after a minute, its record says that 499 were not logged.

`log_failure` is for an exception, and `log_stack` for code that hangs or has crashed. Each
process counts for itself. A child process logs its own exceptions, and its parent logs its crash.

Invariants:

- The frames of a record have no variables. They would show the stored data and the arguments of
  callers to an error tracker.
- A caller learns only the name of the file and the line. The directories and the stack of the
  member stay in its log.
- The counts need a limited amount of memory. The least recent failure is forgotten first.
- All threads can call these functions.
"""

from __future__ import annotations

import logging
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftify.errors import RaftifyError
from raftify.errors.text import short_line
from raftify.errors.tracebacks import (
    Frame,
    definition_frame,
    format_place,
    safe_text,
    stack_of,
    user_frame,
    with_place,
)
from raftify_objects.tracebacks import build_traceback, from_user_code, linked_errors

#: Seconds between two records of an equal failure.
_INTERVAL: Final = 60.0
#: The number of distinct failures that are counted.
_MAX_FAILURES: Final = 1024
#: The number of frames that tell apart the checks of raftify.
_CHECK_FRAMES: Final = 3
_LOGGER: Final = logging.getLogger("raftify")


class Failure(NamedTuple):
    """Identifies a failure.

    Attributes:
        label: names the function, such as "Shop.buy".
        kind: the name of the exception's class.
        place: the innermost frame of the user's code. If a check of raftify has failed after the
            function has returned, the innermost frames of that check, and then the `def`.
    """

    label: str
    kind: str
    place: tuple[Frame, ...]


@dataclass(slots=True)
class _Count:
    """The occurrences of a failure since its last record, and the earliest time of the next one."""

    next_time: float
    count: int = 0


class Repetitions:
    """Counts equal failures, and decides when the next record is due."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._counts: dict[Failure, _Count] = {}
        self._lock = threading.Lock()

    def add(self, failure: Failure) -> int:
        """Count an occurrence. If a record is due, return all since the last one, else 0."""
        now = self._clock()
        with self._lock:
            entry = self._counts.pop(failure, None) or _Count(now)
            self._counts[failure] = entry
            if len(self._counts) > _MAX_FAILURES:
                del self._counts[next(iter(self._counts))]
            entry.count += 1
            if now < entry.next_time:
                return 0
            self._counts[failure] = _Count(now + _INTERVAL)
        return entry.count


#: The failures of this process.
_repetitions = Repetitions()


def describe_omitted(count: int) -> str:
    """Return the end of the message of a record that stands for `count` occurrences."""
    return f" ({count - 1} repetitions were not logged)" if count > 1 else ""


def _write_record(failure: Failure, message: str, error: BaseException, count: int) -> None:
    """Log one error. Its file, line and function are those of the user's code."""
    if not _LOGGER.isEnabledFor(logging.ERROR):
        return
    message = short_line(message) + describe_omitted(count)
    file, line, function, _ = failure.place[-1] if failure.place else Frame("", 0, "")
    # The exception is lent to the handlers with frames that have no variables. It then gets its own
    # frames back, because the test tools show them.
    originals = [(each, each.__traceback__) for each in linked_errors(error)]
    try:
        for each, _ in originals:
            each.with_traceback(build_traceback(from_user_code(stack_of(each))))
        exc_info = (type(error), error, error.__traceback__)
        name = _LOGGER.name
        record = _LOGGER.makeRecord(
            name, logging.ERROR, file, line, message, (), exc_info, function
        )
        _LOGGER.handle(record)
    except Exception:  # noqa: BLE001 - a filter can raise, and must not fail other calls
        if logging.raiseExceptions:
            traceback.print_exc()
    finally:
        for each, original in originals:
            each.with_traceback(original)


def log_failure(
    label: str,
    error: BaseException,
    message: str = "",
    function: Callable[..., object] | None = None,
) -> str:
    """Log an exception of the user's code, unless an equal one was logged recently.

    Args:
        label: names the function, such as "Shop.buy" or "the effect charge".
        message: replaces the default, which has the label and the exception.
        function: its definition is the place if the stack has no frame of the user's code. For
            example, the type of a result is checked after the function has returned.

    Returns:
        The place in the user's code, such as "shop.py:12", or "" if the stack has none.
    """
    kind = type(error).__qualname__
    stack = stack_of(error)
    frame = user_frame(stack)
    place = (frame,) if frame else tuple(stack[-_CHECK_FRAMES:])
    message = message or f"{label} raised {kind}: {safe_text(error)}".removesuffix(": ")
    original = error.__traceback__
    if frame is None and (frame := definition_frame(function)):
        place = (*place, frame)
        error.with_traceback(build_traceback([frame, *stack]))
    failure = Failure(label, kind, place)
    try:
        if count := _repetitions.add(failure):
            _write_record(failure, message, error, count)
    finally:
        error.with_traceback(original)
    return format_place(frame)


def log_stack(label: str, error: BaseException, stack: list[Frame]) -> str:
    """Like `log_failure`, for code that hangs or has crashed at `stack`.

    Args:
        error: a new exception that describes the problem. Its text is the message of the record.
    """
    return log_failure(label, error.with_traceback(build_traceback(stack)), str(error))


def add_place(error: RaftifyError, place: str) -> RaftifyError:
    """Add `place` to the message of `error`, and return `error`."""
    error.args = (with_place(str(error), place),)
    return error
