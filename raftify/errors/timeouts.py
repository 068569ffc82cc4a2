"""Makes the message of a timeout name the timeout that the user has set.

A call with a timeout of 5 s can spend 2 s on finding the leader. The leader then gets 3 s, and its
message "no response within 3 s" would name a number that the user has never set.

So a message contains the words `IN_TIME` in place of the number, and the error has the number in a
separate attribute. `str` joins them. Each enclosing call replaces the number with `name_timeout`,
so the outermost call decides. Code that sends an error, or quotes it in another error, uses
`without_timeout`, so that the number can still be replaced.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from raftify.errors import DeadlineExceeded, NoLeader, RaftifyError
from raftify.errors.text import IN_TIME

E = TypeVar("E", bound=Exception)

#: A node ends a call a moment before the caller's deadline, and so does a member that forwards it.
#: So a timeout within these seconds before the deadline has used all of the caller's time.
_LAST_SECONDS: Final = 0.25


def has_used_timeout(error: Exception, seconds_left: float) -> bool:
    """Return True if an attempt has ended at the caller's deadline, so it must be the last one.

    The request may have blocked the leader. Another attempt would have no time to succeed, but
    could block the next leader, too.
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
    """Apply `name_timeout` to an error of the block. This is too slow for each proposal."""
    try:
        yield
    except RaftifyError as error:
        name_timeout(error, timeout)
        raise
