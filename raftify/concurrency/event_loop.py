"""The event loop and the interpreter settings for a program that runs a node."""

from __future__ import annotations

import asyncio
import gc
import sys
from typing import Final

from raftify.concurrency.clocks import RealTimeLoop

#: New objects after which the garbage collector runs. Python's default is 700 or 2,000.
_GC_THRESHOLD: Final = 50_000
#: Seconds after which a computing thread must release the GIL. Python's default is 0.005.
_SWITCH_INTERVAL: Final = 0.001


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, for `asyncio.Runner(loop_factory=raftify.new_event_loop)`.

    With uvloop (`pip install 'raftify-py[fast]'`), a node handles more writes per second; `make
    bench` measures it.
    """
    try:
        import uvloop  # noqa: PLC0415 - optional dependency
    except ImportError:
        return RealTimeLoop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


def tune_interpreter() -> None:
    """Change two settings of the whole process in favour of a node. Call it once at the start.

    The garbage collector runs less often (`gc.set_threshold`), so objects in reference cycles are
    freed later. A computing thread releases the GIL sooner (`sys.setswitchinterval`), so it delays
    writes less. Importing raftify changes neither. docs/operations/performance.md has measurements.
    """
    if threshold := gc.get_threshold()[0]:  # 0 turns the collector off
        gc.set_threshold(max(threshold, _GC_THRESHOLD))
    sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL))
