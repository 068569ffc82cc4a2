"""Lets the message of a timeout name the caller's timeout, not the time that a step had left."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from raftify.errors import DeadlineExceeded, NoLeader, RaftifyError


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
