"""Relates the timeout of a step, which had only the remaining time, to that of its caller."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from raftify.errors import DeadlineExceeded, NoLeader, RaftifyError

#: A node ends a call a moment before the caller's deadline, and so does a member that forwards it.
_LAST_SECONDS: Final = 0.25


def has_used_timeout(error: Exception, seconds_left: float) -> bool:
    """Return True if an attempt has ended at the caller's deadline, so it must be the last one.

    The request may have blocked the leader. Another attempt could only block the next one.
    """
    return isinstance(error, DeadlineExceeded) and seconds_left < _LAST_SECONDS


def name_timeout(error: Exception, timeout: float) -> None:
    """Put the caller's `timeout` into the message of a step that had only the remaining time."""
    if not isinstance(error, DeadlineExceeded | NoLeader):
        return
    # The first limit is that of the step. Other ones can be fixed limits in quoted errors.
    if found := re.search(r"within [\d.e+-]+ s\b", text := str(error)):
        error.args = (text.replace(found[0], f"within {timeout:g} s"), *error.args[1:])


@contextmanager
def naming_timeout(timeout: float) -> Iterator[None]:
    """Apply `name_timeout` to an error of the block. It is too slow for the path of an entry."""
    try:
        yield
    except RaftifyError as error:
        name_timeout(error, timeout)
        raise
