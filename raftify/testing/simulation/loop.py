"""An event loop in virtual time, whose callbacks belong to simulated processes.

If no callback is ready, the time jumps to the next timer. A `Process` is a group of callbacks that
share a clock. It can be killed between any two of its callbacks, that is at every `await`. None of
its code runs afterwards, not even `finally` and `except` blocks, as after `kill -9`. A process can
also be frozen, as by SIGSTOP, and its clock can run fast, run slow, or jump.

The order of callbacks is deterministic: it does not depend on real time, hash values or memory
addresses.
"""

from __future__ import annotations

import asyncio
import gc
import heapq
import inspect
import itertools
import logging
import sys
import warnings
from asyncio import events
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from functools import partial
from hashlib import blake2b
from typing import Any, TypeVar, TypeVarTuple

from raftify.wire.tags import ID_BYTES

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
#: More callbacks than this without any progress of the virtual time are an endless loop.
MAX_CALLBACKS_PER_INSTANT = 500_000
#: The timer heap is rebuilt if it has more cancelled timers than this, and more than active ones.
_MANY_CANCELLED = 200
#: Garbage is collected after these numbers of callbacks: the young generations, and all.
_STEPS_PER_YOUNG_GC = 1 << 16
_STEPS_PER_FULL_GC = 1 << 20
#: The context of code that belongs to no process.
_NO_PROCESS: Context = Context()

#: The process of the running code; None for the test itself. Tasks and callbacks inherit it.
CURRENT: ContextVar[Process | None] = ContextVar("raftify_simulated_process", default=None)
#: True in code that runs in a process on behalf of a call from the test. Tasks inherit it.
IN_CALL: ContextVar[bool] = ContextVar("raftify_simulated_call", default=False)
#: How often a coroutine is closed again that awaits in a `finally` block.
_MAX_CLOSE_ATTEMPTS = 100


class Deadlock(RuntimeError):
    """The simulation cannot continue: no callback is ready and no timer is set.

    Also raised if callbacks run endlessly without any progress of the virtual time.
    """


class SimulatedLoop(asyncio.BaseEventLoop):
    """Runs callbacks in virtual time on the calling thread. Supports no sockets and no threads.

    Attributes:
        now: the virtual time in seconds. It starts at 0.
        steps: number of callbacks that have run.
        unhandled_errors: descriptions of exceptions that callbacks raised, and of exceptions of
            tasks that were never retrieved.
    """

    def __init__(self, seed: int | str = 0) -> None:
        super().__init__()
        self.now = 0.0
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, SimulatedTimer]] = []
        self._timer_number = 0
        self._cancelled = 0
        self._callbacks_at_now = 0
        self._running = False
        self._stopping = False
        self._closed = False
        self._failure: BaseException | None = None
        self._tasks_created = 0
        self._task_numbers = itertools.count()
        #: Keeps the tasks of dead processes alive until `close`.
        self._killed_tasks: list[SimulatedTask] = []
        self.unhandled_errors: list[str] = []
        self.steps = 0
        self._seed = seed
        self._caller_numbers = itertools.count(1)

    def new_caller_id(self) -> bytes:
        """Return an id for the tags of a node or client. It is unique, and equal in each run.

        Another seed has other ids. So a simulation can continue with the log of an earlier one.
        """
        name = f"{self._seed}/{next(self._caller_numbers)}"
        return blake2b(name.encode(), digest_size=ID_BYTES).digest()

    # -- processes --------------------------------------------------------------------------

    def process(self, name: str) -> Process:
        """Return a new process. Start code in it with `Process.run`."""
        return Process(name)

    def kill(self, process: Process) -> None:
        """Kill `process`: none of its callbacks runs after the current one has returned."""
        if not process.alive:
            return
        process.alive = False
        process.on_crash = None
        # If Python freed the coroutines, it would run their `finally` blocks.
        self._killed_tasks += self.tasks_of(process)
        process.held_callbacks.clear()
        process.update_needs_check()

    def tasks_of(self, process: Process) -> list[SimulatedTask]:
        """Return the unfinished tasks of `process`, in no particular order."""
        tasks = asyncio.all_tasks(self)
        return [t for t in tasks if isinstance(t, SimulatedTask) and t.process is process]

    def crash_after(self, process: Process, callbacks: int, crash: Callable[[], None]) -> None:
        """Let `process` run `callbacks` more callbacks, then call `crash`, which must kill it."""
        process.callbacks_until_crash, process.on_crash = callbacks, crash
        process.update_needs_check()

    def freeze(self, process: Process) -> None:
        """Hold back the callbacks of `process` until `resume`. Its clock continues to run."""
        process.frozen = True
        process.update_needs_check()

    def resume(self, process: Process) -> None:
        """Continue a frozen process. The callbacks that were held back run in their order."""
        process.frozen = False
        process.update_needs_check()
        self._ready.extend(process.held_callbacks)
        process.held_callbacks.clear()

    def set_clock(self, process: Process, *, rate: float = 1.0, jump: float = 0.0) -> None:
        """Move the clock of `process` by `jump` seconds, then let it run at `rate`.

        This also affects the timers that the process has already set.
        """
        process.set_clock(self.now, rate=rate, jump=jump)
        for at, (_, number, timer) in enumerate(self._timers):
            if timer.process is process and timer.is_local:
                self._timers[at] = (process.virtual_time(timer.when()), number, timer)
        heapq.heapify(self._timers)

    def fail(self, error: BaseException) -> None:
        """End the simulation: `run_until_complete` raises `error` after the current callback."""
        if self._failure is None:
            self._failure = error

    # -- time and callbacks -----------------------------------------------------------------

    def time(self) -> float:
        """Return the time in seconds on the clock of the calling process."""
        process = CURRENT.get()
        if process is None or not process.has_own_clock:
            return self.now
        return process.local_time(self.now)

    def idle_until(self) -> float:
        """Return the virtual time before which no other callback runs."""
        return self._timers[0][0] if self._timers and not self._ready else self.now

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        handle = SimulatedHandle(
            callback, args, self, copy_context() if context is None else context
        )
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        timer = SimulatedTimer(
            when, callback, args, self, copy_context() if context is None else context
        )
        process = timer.process
        if process is not None and process.has_own_clock:
            when = process.virtual_time(when)
        self._add_timer(when, timer)
        return timer

    def schedule(
        self, process: Process | None, delay: float, callback: Callable[[*Ts], object], *args: *Ts
    ) -> asyncio.TimerHandle:
        """Call `callback` in `process` after `delay` seconds of virtual time.

        For events from outside the process, such as an incoming message or a finished disk write.
        They do not depend on the clock of the process.
        """
        context = _NO_PROCESS if process is None else process.context
        timer = SimulatedTimer(self.now + delay, callback, args, self, context.copy())
        timer.is_local = False
        self._add_timer(self.now + delay, timer)
        return timer

    def _add_timer(self, when: float, timer: SimulatedTimer) -> None:
        if self._closed:
            return
        self._timer_number += 1
        timer.is_scheduled = True
        heapq.heappush(self._timers, (when, self._timer_number, timer))

    def _timer_handle_cancelled(self, timer: SimulatedTimer) -> None:
        if not timer.is_scheduled:
            return
        self._cancelled += 1
        if self._cancelled > _MANY_CANCELLED and 2 * self._cancelled > len(self._timers):
            self._timers = [item for item in self._timers if not item[2]._cancelled]
            heapq.heapify(self._timers)
            self._cancelled = 0

    # -- futures and tasks ------------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        future = SimulatedFuture(loop=self)
        future.process = CURRENT.get()
        return future

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,
    ) -> asyncio.Task[T]:
        if name is None:
            # asyncio's own numbers depend on the tasks of earlier event loops.
            self._tasks_created += 1
            name = f"task-{self._tasks_created}"
        number = next(self._task_numbers)
        if context is not None and CURRENT not in context:
            # A task with a new context, such as an effect, still belongs to its creator's process.
            context.run(CURRENT.set, CURRENT.get())
        task = SimulatedTask(coro, number, loop=self, name=str(name), context=context, **options)
        task.process = CURRENT.get() if context is None else context.get(CURRENT)
        task.is_external_call = IN_CALL.get()
        return task

    def run_in_executor(
        self, executor: Any, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Call `func` on the event loop: real threads would not be deterministic."""
        future: asyncio.Future[T] = self.create_future()

        def work() -> None:
            if future.cancelled():
                return
            try:
                result = func(*args)
            except Exception as error:  # noqa: BLE001 - passed to the caller
                finish = partial(future.set_exception, error)
            else:
                finish = partial(future.set_result, result)
            # A crash during a write to the disk closes the connections, and cancels their handlers.
            if not future.cancelled():
                finish()

        self.call_soon(work)
        return future

    # -- running ----------------------------------------------------------------------------

    def run_until_complete(self, future: Any) -> Any:
        """Run until `future` is done; return its result.

        Raises:
            Deadlock: `future` can never complete.
        """
        task = asyncio.ensure_future(future, loop=self)
        task.add_done_callback(self._on_main_task_done)
        try:
            self.run_forever()
        finally:
            task.remove_done_callback(self._on_main_task_done)
        return task.result()

    def _on_main_task_done(self, _future: Any) -> None:
        self._stopping = True

    def run_forever(self) -> None:
        if self._running or self._closed:
            raise RuntimeError("the simulated event loop is already running or closed")
        before = sys.get_asyncgen_hooks()
        self._running, self._stopping = True, False
        sys.set_asyncgen_hooks(firstiter=None, finalizer=self._finish_generator)
        outer = events._get_running_loop()
        events._set_running_loop(self)
        try:
            with deterministic_gc() as collect:
                self._run(collect)
        finally:
            self._running = False
            events._set_running_loop(outer)
            sys.set_asyncgen_hooks(*before)

    def _run(self, collect: Callable[[int], None]) -> None:
        ready = self._ready
        while not self._stopping:
            if not ready:
                self._advance()
                continue
            handle: Any = ready.popleft()
            if handle._cancelled:
                continue
            process = handle.process
            if process is not None and process.needs_check and not self._may_run(handle, process):
                continue
            self.steps += 1
            self._callbacks_at_now += 1
            try:
                handle._context.run(handle._callback, *handle._args)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:  # noqa: BLE001 - as asyncio does
                context = {"message": f"exception in {handle!r}", "exception": error}
                self.call_exception_handler(context)
            if self._failure is not None:
                raise self._failure
            if not self.steps & 0xFFFF:
                collect(self.steps)
                if self._callbacks_at_now > MAX_CALLBACKS_PER_INSTANT:
                    raise Deadlock(
                        f"endless loop: {self._callbacks_at_now} callbacks ran at {self.now} s of "
                        f"virtual time. The last one was {handle!r}"
                    )

    def _may_run(self, handle: asyncio.Handle, process: Process) -> bool:
        """Return True if `handle` may run now. Otherwise, hold it back or drop it."""
        if not process.alive:
            return False
        if process.frozen:
            process.held_callbacks.append(handle)
            return False
        if process.callbacks_until_crash is not None:
            if process.callbacks_until_crash > 0:
                process.callbacks_until_crash -= 1
                return True
            crash, process.callbacks_until_crash, process.on_crash = process.on_crash, None, None
            process.update_needs_check()
            if crash is not None:
                _NO_PROCESS.copy().run(crash)
            return process.alive
        return True

    def _advance(self) -> None:
        """Move the time to the next timer, and make all timers ready that are due then."""
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            self._cancelled -= 1
            heapq.heappop(timers)
        if not timers:
            raise Deadlock("deadlock: no callback is ready, and no timer is set")
        when = timers[0][0]
        if when > self.now:
            self.now = when
            self._callbacks_at_now = 0
        while timers and timers[0][0] <= self.now:
            _, _, timer = heapq.heappop(timers)
            timer.is_scheduled = False
            if timer._cancelled:
                self._cancelled -= 1
                continue
            if timer.process is not None and timer.is_local:
                timer.process.advance_clock_to(timer.when())
            self._ready.append(timer)

    def _finish_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        process = CURRENT.get()
        if self._running and (process is None or process.alive):
            self.call_soon(lambda: self.create_task(generator.aclose()))

    # -- the rest of an event loop ----------------------------------------------------------

    def is_running(self) -> bool:
        return self._running

    def close(self) -> None:
        """Close the loop and all unfinished coroutines. A second call has no effect."""
        if self._closed:
            return
        self._closed = True
        self._ready.clear()
        self._timers.clear()
        close_leftover_coroutines(self)
        self._killed_tasks.clear()

    async def shutdown_asyncgens(self) -> None:
        """Do nothing: `close` closes the generators."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing: there is no executor."""

    def get_debug(self) -> bool:
        return False

    def set_debug(self, enabled: bool) -> None:  # noqa: FBT001 - asyncio's signature
        """Do nothing: debug mode would measure real time."""

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        detail = f": {type(error).__name__}: {error}" if error is not None else ""
        self.unhandled_errors.append(f"at {self.now:.6f} s: {context.get('message')}{detail}")

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # After the run, the collector frees the tasks of unclosed clients at an arbitrary moment.
        if not (self._closed or self._stopping or owner_has_exited(context.get("future"))):
            super().call_exception_handler(context)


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


class SimulatedHandle(asyncio.Handle):
    """A callback that is ready to run. `process` is the process that it belongs to."""

    __slots__ = ("process",)

    def __init__(
        self,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        loop: SimulatedLoop,
        context: Context,
    ) -> None:
        # Does the same as asyncio.Handle.__init__, without its checks for debug mode.
        self._context = context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = None
        self._source_traceback = None
        self.process: Process | None = context.get(CURRENT)

    def cancel(self) -> None:
        self._cancelled = True
        self._callback, self._args = _do_nothing, ()


class SimulatedTimer(asyncio.TimerHandle):
    """A timer. `when` is a time on the clock of its process if `is_local`, else a virtual time."""

    __slots__ = ("is_local", "is_scheduled", "process")

    def __init__(
        self,
        when: float,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        loop: SimulatedLoop,
        context: Context,
    ) -> None:
        self._context = context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = None
        self._source_traceback = None
        self._when = when
        self._scheduled = False
        self.is_local = True
        self.is_scheduled = False
        self.process: Process | None = context.get(CURRENT)

    def cancel(self) -> None:
        if not self._cancelled:
            self._loop._timer_handle_cancelled(self)
            self._cancelled = True
            self._callback, self._args = _do_nothing, ()


class SimulatedTask(asyncio.Task[Any]):
    """A task of `process`. `is_external_call` is True if a call from the test created it.

    Its hash is its `number` in the loop, not its memory address. So a set of tasks has the same
    order in each run. For example, a `TaskGroup` cancels its tasks in the order of a set.
    """

    process: Process | None = None
    is_external_call: bool = False

    def __init__(self, coro: Any, number: int, **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


class SimulatedFuture(asyncio.Future[Any]):
    """A future that was created in `process`."""

    process: Process | None = None


def owner_has_exited(future: object) -> bool:
    """Return True if the process that created `future` is dead, so that nothing can await it."""
    process = getattr(future, "process", None)
    return process is not None and not process.alive


def _do_nothing() -> None:
    """Replace the callback of a cancelled handle, so that the handle keeps no object alive."""


@contextmanager
def deterministic_gc() -> Iterator[Callable[[int], None]]:
    """Turn automatic garbage collection off, and yield a function that replaces it.

    The function must be called with the number of steps so far. It collects garbage at fixed steps,
    so that finalizers run at the same point in every run of a seed.
    """
    was_enabled = gc.isenabled()
    gc.disable()

    def collect(steps: int) -> None:
        if not steps % _STEPS_PER_FULL_GC:
            gc.collect()
        elif not steps % _STEPS_PER_YOUNG_GC:
            gc.collect(1)

    try:
        yield collect
    finally:
        if was_enabled:
            gc.enable()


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
