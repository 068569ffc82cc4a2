"""Finds an active debugger, so that the time limits of the user's code can wait for it.

Code that stops at `breakpoint()` looks like code that hangs. A time limit would end its call in the
middle of the debugging session. So such a limit asks `is_debugging` first.

`sys.gettrace` cannot answer that. It shows only the calling thread, coverage.py sets it, too, and
debuggers that use `sys.monitoring` do not. So this module knows two families of debuggers:

- pdb, and those based on `bdb`, such as ipdb. They are active while any thread has one of their
  frames: at their prompt, and during the whole program of `python -m pdb` or `pytest --trace`.
- debugpy (VS Code) and PyCharm, which are based on pydevd. They are active while an editor is
  connected.

For example, a query stops at `breakpoint()` for a minute. Its time limit is checked many times in a
second, and begins again at each check. The caller's timeout of 5 s ends twelve times, and also
begins again, because a check has seen the debugger within those 5 s.

Invariants:

- Importing a debugger, or listening for an editor, changes no limit. Nor does a profiler.
- This module imports no debugger, and installs no hook. A fast call causes no check.
"""

from __future__ import annotations

import asyncio
import math
import sys
import time
from types import FrameType, TracebackType
from typing import Final

_PDB_MODULES: Final = ("bdb", "pdb")


class _Sighting:
    #: The time of the monotonic clock at which `is_debugging` has last returned True.
    at = -math.inf


def is_debugging() -> bool:
    """Return True if a debugger controls this process now."""
    if _has_editor() or _has_pdb():
        _Sighting.at = time.monotonic()
        return True
    return False


def has_debugged_within(seconds: float) -> bool:
    """Return True if a debugger is active, or a check has seen one in the last `seconds`."""
    return is_debugging() or time.monotonic() < _Sighting.at + seconds


def _has_editor() -> bool:
    # An attribute is missing while another thread imports the module.
    find_debugger = getattr(sys.modules.get("pydevd"), "get_global_debugger", None)
    if find_debugger is None or find_debugger() is None:
        return False
    is_connected = getattr(sys.modules.get("debugpy"), "is_client_connected", None)
    return is_connected is None or bool(is_connected())


def _has_pdb() -> bool:
    if "bdb" not in sys.modules:
        return False
    # With a breakpoint ahead, pdb traces the calling thread, and has no frame meanwhile.
    if getattr(sys.gettrace(), "__module__", None) in _PDB_MODULES:
        return True
    frame: FrameType | None
    for frame in sys._current_frames().values():
        while frame is not None:
            if frame.f_globals.get("__name__") in _PDB_MODULES:
                return True
            frame = frame.f_back  # noqa: PLW2901 - it walks up the stack
    return False


class DebuggableTimeout:
    """Like `asyncio.timeout_at(deadline)`, but a debugger prolongs it by `seconds` at a time."""

    def __init__(self, deadline: float, seconds: float) -> None:
        self._deadline = deadline
        self._seconds = seconds
        self._timeout = asyncio.timeout(None)

    def expired(self) -> bool:
        return self._timeout.expired()

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._timer = asyncio.get_running_loop().call_at(self._deadline, self._check)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(kind, error, traceback)

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        if has_debugged_within(self._seconds):
            self._timer = loop.call_later(self._seconds, self._check)
        else:
            self._timeout.reschedule(loop.time())
