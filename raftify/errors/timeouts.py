"""Relates the timeout of a step, which had only the remaining time, to that of its caller.

A message has `IN_TIME` in place of the number, and `str` inserts the timeout of the error. An
error is sent and quoted as `without_timeout(error)`, so that the outermost call decides.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from raftify.errors import DeadlineExceeded, NoLeader, RaftifyError
from raftify.errors.text import IN_TIME

E = TypeVar("E", bound=Exception)

#: A node ends a call a moment before the caller's deadline, and so does a member that forwards it.
_LAST_SECONDS: Final = 0.25


def has_used_timeout(error: Exception, seconds_left: float) -> bool:
    """Return True if an attempt has ended at the caller's deadline, so it must be the last one.

    The request may have blocked the leader. Another attempt could only block the next one.
    """
    return isinstance(error, DeadlineExceeded) and seconds_left < _LAST_SECONDS


def timed_out(problem: str, timeout: float, details: str = "") -> DeadlineExceeded:
    """Return an error with the message "`problem` within `timeout` s`details`"."""
    return name_timeout(DeadlineExceeded(f"{problem} {IN_TIME}{details}"), timeout)


def name_timeout(error: E, timeout: float) -> E:
    """Give the caller's `timeout` to the error of a step that had only the remaining time."""
    if isinstance(error, DeadlineExceeded | NoLeader):
        error._timeout = timeout
    return error


def without_timeout(error: BaseException) -> str:
    """Return the message with `IN_TIME` in place of the number."""
    has_timeout = isinstance(error, RaftifyError) and error._timeout is not None
    return str(error.args[0] if has_timeout else error)


@contextmanager
def naming_timeout(timeout: float) -> Iterator[None]:
    """Apply `name_timeout` to an error of the block. It is too slow for the path of an entry."""
    try:
        yield
    except RaftifyError as error:
        name_timeout(error, timeout)
        raise
