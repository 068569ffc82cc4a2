"""Time limits that wait for a debugger. `raftify.errors.debuggers` finds the debugger.

A command that stops at `breakpoint()` looks like a command that hangs. After 5 s, the member would
interrupt its thread in the middle of the debugging session. So each time limit asks `is_debugging`.
"""

from __future__ import annotations

import asyncio
import sys
import traceback
from typing import Any, Final

from raftify.errors.debuggers import is_debugging

#: The most seconds between two checks of `wait_with_limit`, and its lowest number of checks.
_CHECK_INTERVAL: Final = 1.0
_MIN_CHECKS: Final = 4
#: The modules and functions in which a debugger evaluates the expressions of its user.
_PROMPTS: Final = frozenset(
    {("pdb", "interaction"), ("bdb", "effective"), ("pydevd", "do_wait_suspend")}
)


def is_at_prompt() -> bool:
    """Return True if a debugger has stopped this thread, and runs the caller for an expression."""
    return any(
        (frame.f_globals.get("__name__"), frame.f_code.co_name) in _PROMPTS
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


async def wait_with_limit(future: asyncio.Future[Any], seconds: float) -> None:
    """Wait for `future` for at most `seconds`, without the time in which a debugger is active.

    pdb can also stop the event loop, and no check can see the debugger then. So a long delay of a
    check does not count. A short one does, or a busy event loop would prolong the limit.
    """
    now = asyncio.get_running_loop().time
    interval = min(seconds / _MIN_CHECKS, _CHECK_INTERVAL)
    long_delay = min(seconds, _CHECK_INTERVAL)
    left = seconds
    while left > 0:
        planned = min(left, interval)
        check_at = now() + planned
        await asyncio.wait([future], timeout=planned)
        if future.done():
            return
        delay = now() - check_at
        if not is_debugging():
            left -= planned + delay if 0 < delay < long_delay else planned
    # If a debugger has used up the time before this call, the wait lasts until it has ended.
    while seconds <= 0 and not future.done() and is_debugging():
        await asyncio.wait([future], timeout=_CHECK_INTERVAL)
