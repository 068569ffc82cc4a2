"""Repeats a call or a read that has got `Upgrading`, until its timeout.

The leader refuses the calls at once while it converts the data, so each refusal proves that the
call has had no effect. The repetitions must keep that knowledge. For example, a call has a timeout
of 10 s, and the upgrade takes a minute. An attempt after 9.99 s would time out, and its outcome
would be unknown. So the last attempt begins earlier, and the call raises `Upgrading` after 10 s.

Invariants:

- After one `Upgrading`, a missing leader does not change the class of the error.
- The delay grows with the wait, so thousands of callers do not slow a long upgrade down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftify.errors import NoLeader, RaftifyError, Upgrading
from raftify.errors.timeouts import name_timeout

T = TypeVar("T")

#: The delay before a repetition is this share of the wait so far, within these seconds.
_DELAY_SHARE: Final = 0.1
_MIN_DELAY: Final = 0.02
_MAX_DELAY: Final = 0.25
#: An attempt needs these seconds, or half of the timeout if that is less.
_ATTEMPT_SECONDS: Final = 1.0


async def repeat_while_upgrading(
    attempt: Callable[[float], Awaitable[T]], error: Upgrading, start: float, timeout: float
) -> T:
    """Return the result of the first further `attempt` that does not raise Upgrading.

    Args:
        attempt: gets the remaining seconds.
        error: of the first attempt.
        start: of the first attempt, on the clock of the event loop.
    """
    now = asyncio.get_running_loop().time
    deadline = start + timeout
    last_start = deadline - min(_ATTEMPT_SECONDS, timeout / 2)
    while (left := last_start - now()) > 0:
        delay = min(max((now() - start) * _DELAY_SHARE, _MIN_DELAY), _MAX_DELAY)
        await asyncio.sleep(min(delay, left))
        if (remaining := deadline - now()) < (deadline - last_start) / 2:
            break  # the event loop was blocked
        try:
            return await attempt(remaining)
        except Upgrading as again:
            error = again
        except NoLeader as cause:
            error.__cause__ = cause
        except RaftifyError as other:
            name_timeout(other, timeout)
            raise
        if delay >= left:
            break
    await asyncio.sleep(deadline - now())
    raise error


async def run_through_upgrade(attempt: Callable[[float], Awaitable[T]], timeout: float) -> T:
    """Like `repeat_while_upgrading`, with the first attempt. The hot paths avoid this call."""
    start = asyncio.get_running_loop().time()
    try:
        return await attempt(timeout)
    except Upgrading as error:
        first = error
    return await repeat_while_upgrading(attempt, first, start, timeout)
