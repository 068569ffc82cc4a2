"""Clocks for deadlines, which keep running if a test uses freezegun or time-machine.

freezegun replaces `time.monotonic`, also in the modules that have imported it, and so it stops the
timers of asyncio's own event loop. It does not affect uvloop. time-machine replaces the wall clock.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType
from typing import Final

#: The clock of the real `time.monotonic`, in seconds. macOS uses CLOCK_UPTIME_RAW for it.
monotonic: Final[Callable[[], float]] = (
    partial(time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))
    if hasattr(time, "clock_gettime")
    else partial(time.monotonic)
)


class RealTimeLoop(asyncio.SelectorEventLoop):
    """An event loop of asyncio whose clock is `monotonic`."""

    def time(self) -> float:
        return monotonic()


def keep_timers_running(loop: asyncio.AbstractEventLoop) -> None:
    """Make an event loop of the program independent of freezegun, if that is imported.

    The clock continues from its current value, so existing timers remain valid. A loop with
    another clock than `time.monotonic` does not change.
    """
    clock = getattr(loop.time, "__func__", None)
    if "freezegun" in sys.modules and clock is asyncio.BaseEventLoop.time:
        offset = loop.time() - monotonic()
        vars(loop)["time"] = lambda: monotonic() + offset


def is_wall_clock_replaced() -> bool:
    """Return True if `time.time` may differ from the wall clock that C libraries read."""
    # time-machine changes the built-in function itself.
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    return not isinstance(time.time, BuiltinFunctionType) or bool(hatch and hatch.is_travelling())
