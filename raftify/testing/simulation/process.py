"""A simulated operating-system process: a group of event-loop callbacks that share a clock."""

from __future__ import annotations

import asyncio
import inspect
import logging
import warnings
from asyncio import events
from collections import deque
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeVar

T = TypeVar("T")

#: The process of the running code; None for the test itself. Tasks and callbacks inherit it.
CURRENT: ContextVar[Process | None] = ContextVar("raftify_simulated_process", default=None)

#: True in code that runs in a process on behalf of a call from the test. Tasks inherit it.
IN_CALL: ContextVar[bool] = ContextVar("raftify_simulated_call", default=False)

#: How often a coroutine is closed again that awaits in a `finally` block.
_MAX_CLOSE_ATTEMPTS = 100


class Process:
    """A group of callbacks that are frozen and killed together.

    Only `SimulatedLoop` creates processes and changes their state.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.frozen = False
        #: Number of callbacks that still run before `on_crash` is called; None for no crash.
        self.callbacks_until_crash: int | None = None
        self.on_crash: Callable[[], None] | None = None
        #: Callbacks that became ready while the process was frozen.
        self.held_callbacks: deque[asyncio.Handle] = deque()
        #: True if the loop must check the state of the process before each of its callbacks: it is
        #: dead or frozen, or a crash is scheduled. Keeps the common case fast.
        self.needs_check = False
        self.rate = 1.0
        self._offset = 0.0
        self._min_local_time = float("-inf")
        self.has_own_clock = False
        self.context: Context = copy_context()
        self.context.run(CURRENT.set, self)

    def __repr__(self) -> str:
        state = "dead" if not self.alive else "frozen" if self.frozen else "running"
        return f"<process {self.name}, {state}>"

    def run(self, function: Callable[..., T], *args: Any) -> T:
        """Call `function` immediately. Tasks and timers that it creates belong to this process."""
        return self.context.copy().run(function, *args)

    def cancel_crash(self) -> None:
        """Cancel a crash that `SimulatedLoop.crash_after` has scheduled."""
        self.callbacks_until_crash = self.on_crash = None
        self.update_needs_check()

    def update_needs_check(self) -> None:
        """Update `needs_check` after a change of the state."""
        self.needs_check = not self.alive or self.frozen or self.callbacks_until_crash is not None

    # -- clock ------------------------------------------------------------------------------

    def local_time(self, now: float) -> float:
        """Return the time on the clock of this process at the virtual time `now`."""
        if not self.has_own_clock:
            return now
        return max(self._offset + self.rate * now, self._min_local_time)

    def virtual_time(self, local: float) -> float:
        """Return the virtual time at which the clock of this process shows `local`."""
        if not self.has_own_clock:
            return local
        return (local - self._offset) / self.rate

    def advance_clock_to(self, local: float) -> None:
        """Make the clock show at least `local`.

        Called when a timer for `local` fires: because of rounding, the clock could otherwise show
        an earlier time than the timer's deadline.
        """
        if self.has_own_clock and local > self._min_local_time:
            self._min_local_time = local

    def set_clock(self, now: float, *, rate: float, jump: float) -> None:
        """Move the clock by `jump` seconds. From now on, it advances `rate` seconds per second."""
        local = self.local_time(now) + jump
        self.rate = rate
        self._offset = local - rate * now
        self._min_local_time = float("-inf")
        self.has_own_clock = True


def close_leftover_coroutines(loop: asyncio.AbstractEventLoop) -> None:
    """Close the coroutines of all unfinished tasks of `loop`, which must not accept callbacks.

    Python cannot free a coroutine without running its `finally` blocks. After the end of the
    simulation they have no effect on it: their log records, warnings and errors are discarded.
    """
    logging_was_disabled = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    outer = events._get_running_loop()
    # A `finally` block may create tasks, which requires a running loop. They are closed as well.
    events._set_running_loop(loop)
    closed: set[asyncio.Task[Any]] = set()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            while unfinished := asyncio.all_tasks(loop) - closed:
                closed |= unfinished
                for task in unfinished:
                    task._log_destroy_pending = False  # type: ignore[attr-defined]  # asyncio's own
                    _close(task.get_coro())
    finally:
        events._set_running_loop(outer)
        logging.disable(logging_was_disabled)


def _close(coroutine: Any) -> None:
    for _ in range(_MAX_CLOSE_ATTEMPTS):
        # `close` would make only one attempt for the awaited coroutine. If that one is still open
        # when Python frees it, Python prints its error.
        if inspect.iscoroutine(awaited := getattr(coroutine, "cr_await", None)):
            _close(awaited)
        try:
            coroutine.close()
        except RuntimeError:
            continue  # the coroutine awaited in a `finally` block
        except BaseException:  # noqa: BLE001 - errors after the end of the simulation are ignored
            return
        return
