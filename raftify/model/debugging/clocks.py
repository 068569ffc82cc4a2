"""Finds code that reads a clock. Only the second process of the debug mode uses this module."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType
from typing import Any, Final

#: Seconds by which `time.time` is ahead, so that rounded times of an import differ, too.
_OFFSET: Final = 40_000_000
#: `perf_counter` is allowed, so that a command can log its duration.
_CLOCKS: Final = {
    *(name + unit for name in ("time", "monotonic", "clock_gettime") for unit in ("", "_ns")),
    *("datetime.now", "datetime.utcnow", "datetime.today", "date.today"),
}
#: These modules may read a clock. `pickling` creates defaults that those of the leader replace.
_ALLOWED: Final = re.compile(
    r"(logging|loguru|structlog|prometheus_client|opentelemetry|importlib|raftify.model.schema.pickling)\b"
)


def replace_clocks() -> None:
    """Advance `time.time`. Let the functions whose default is the current time call it."""

    def shift(clock: Callable[[], float], unit: int) -> Callable[[], Any]:
        return lambda: clock() + _OFFSET * unit

    def set_default(name: str, position: int, now: Callable[[], object]) -> None:
        function = getattr(time, name)
        # Like the original, it must not become a method as the attribute of a class.
        wrapper = staticmethod(lambda *a: function(*a) if a[position:] else function(*a, now()))
        setattr(time, name, wrapper)

    time.time, time.time_ns = shift(time.time, 1), shift(time.time_ns, 10**9)
    for name in ("gmtime", "localtime", "ctime"):
        set_default(name, 0, time.time)
    set_default("asctime", 0, time.localtime)
    set_default("strftime", 1, time.localtime)


@contextmanager
def clock_calls() -> Iterator[list[str]]:
    """Collect the names of the clocks that the block reads. `datetime.now` cannot be replaced."""
    found: list[str] = []

    def profile(frame: FrameType, event: str, function: Any) -> None:
        if event == "c_call" and (name := function.__qualname__) in _CLOCKS:
            modules = (caller.f_globals.get("__name__", "") for caller, _ in walk_stack(frame))
            if not any(map(_ALLOWED.match, modules)):
                found.append(name if "." in name else f"time.{name}")

    sys.setprofile(profile)
    try:
        yield found
    finally:
        sys.setprofile(None)
