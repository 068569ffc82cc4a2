"""The event loop thread of the blocking API, and the calls between it and other threads."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Sized
from contextlib import AbstractAsyncContextManager, suppress
from queue import Empty, SimpleQueue
from typing import Any, Final

from raftify.concurrency.event_loop import RealTimeLoop, new_event_loop
from raftify.concurrency.greenlets import GreenletWakeups, NativeThread, uses_gevent
from raftify.concurrency.threads import MACHINE_THREAD, ThreadWorker
from raftify.coordination.primitives.connection import finish_releases
from raftify.errors import ConfigError, NodeStopped
from raftify.errors.arguments import check_plain_function
from raftify.objects.state.effects import CURRENT
from raftify.raft.client import RaftServiceClient
from raftify.raft.transport.connection.channel import check_process

_LOOP_THREAD: Final = "raftify-event-loop"
#: Seconds after which a waiting thread notices a cancellation, or a signal that did not wake it.
_POLL_INTERVAL: Final = 0.1
#: Seconds between the warnings about a cancelled callback that continues.
_WARNING_INTERVAL: Final = 10.0
#: Seconds that the exit waits for the event loop. A function of the user can block the loop.
_SUSPEND_TIMEOUT: Final = 1.0


class _Process:
    """The event loop and the open blocks of this process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        # Reentrant, because a signal handler can make a call.
        self._lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._exiting_thread: int | None = None
        self.blocks: list[OpenBlock] = []

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the event loop. Raise an error if the calling thread would wait forever for it."""
        # A command can also run in a child process, or in the thread of a test.
        if CURRENT.scope or threading.current_thread().name in (_LOOP_THREAD, MACHINE_THREAD):
            raise ConfigError(
                "a command, a read, a state machine or a function on raftify's event loop made a "
                "blocking call, which would wait for itself: make the call outside of it"
            )
        if sys.is_finalizing() or self._exiting_thread == threading.get_ident():
            raise NodeStopped("the interpreter is exiting: make the call earlier")
        if self._loop is not None:
            return self._loop
        with self._lock:
            if self._loop is None:
                check_process()
                self._loop = _start_beside_gevent() if uses_gevent() else _start()
            return self._loop

    def end_blocks(self) -> None:
        for block in self.blocks[::-1]:
            with suppress(Exception):  # a node has logged its failure
                block.exit(SystemExit, SystemExit(), None)
        if self._loop is not None:
            run(finish_releases)  # of connections without a block

    def suspend_loop(self) -> None:
        """Block the thread of the event loop forever.

        Otherwise a timer or socket of uvloop crashes the process after the end of the interpreter.
        """
        if self._loop is None or isinstance(self._loop, RealTimeLoop):
            return
        self._exiting_thread, is_suspended = threading.get_ident(), threading.Event()

        def suspend() -> None:
            is_suspended.set()
            threading.Event().wait()

        self._loop.call_soon_threadsafe(suspend)
        is_suspended.wait(_SUSPEND_TIMEOUT)


class _ExitHandler:
    """Ends the open blocks. Later handlers can make calls, so the event loop runs after that."""

    def __call__(self) -> None:
        _PROCESS.end_blocks()

    def __del__(self) -> None:
        _PROCESS.suspend_loop()  # `atexit` frees its handlers after it has called the last one


def _start() -> asyncio.AbstractEventLoop:
    loop = new_event_loop()
    threading.Thread(target=_serve, args=[loop], name=_LOOP_THREAD, daemon=True).start()
    return loop


def _start_beside_gevent() -> asyncio.AbstractEventLoop:
    """Start the event loop in a native thread. In a greenlet, all others would see it as running.

    Threads that the loop starts, for example to resolve a name, are greenlets of its thread. They
    run while the loop waits in gevent's selector, which uvloop does not use.
    """
    created: Any = sys.modules["gevent.monkey"].get_original("queue", "SimpleQueue")()

    def serve() -> None:
        threading.current_thread().name = _LOOP_THREAD
        try:
            loop = RealTimeLoop()  # the selector belongs to the thread that creates it
        except Exception as error:  # noqa: BLE001 - raised in the waiting thread
            created.put(error)
        else:
            created.put(loop)
            _serve(loop)

    NativeThread(serve).start()
    result: asyncio.AbstractEventLoop | Exception = created.get()
    if isinstance(result, Exception):
        raise result
    return result


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        # asyncio lets these two end the loop if a function of the user raises them.
        with suppress(SystemExit, KeyboardInterrupt):
            return loop.run_forever()


class _Callback(threading.local):
    #: Set on the event loop to cancel the callback that runs in this thread.
    cancelled: threading.Event | None = None

    def check(self) -> None:
        if self.cancelled is not None and self.cancelled.is_set():
            self.cancelled.clear()  # as in a task, `finally` can make further calls
            raise asyncio.CancelledError


_PROCESS: Final = _Process()
_CALLBACK: Final = _Callback()
atexit.register(_ExitHandler())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_PROCESS.reset)


class _Job:
    """A task on the event loop for which another thread waits.

    Ctrl-C can leave the lock of a `concurrent.futures.Future` acquired, which would block the event
    loop. `SimpleQueue` has no such lock.
    """

    def __init__(self) -> None:
        _CALLBACK.check()
        self._loop = _PROCESS.loop()
        self._wakeups: SimpleQueue[None] | GreenletWakeups
        self._wakeups = GreenletWakeups() if uses_gevent() else SimpleQueue()
        self._task: asyncio.Task[None] | None = None
        self._is_done = False
        self._value: Any = None
        self._error: BaseException | None = None

    def run(self, work: Callable[[], Awaitable[object]], until: Sized = ()) -> Any:
        """Start `work`; wait for its end, or for an item in `until`. An interruption cancels it."""
        try:
            self._loop.call_soon_threadsafe(self._start, work)
            self._wait(until)
        except BaseException:
            self._loop.call_soon_threadsafe(self._cancel)
            self._wait()  # a node releases its port and its directory first
            raise
        return self._result()

    def _wait(self, until: Sized = ()) -> None:
        while not self._is_done and not until:
            _CALLBACK.check()
            with suppress(Empty):
                self._wakeups.get(timeout=_POLL_INTERVAL)

    def _result(self) -> Any:
        if self._error is not None:
            raise self._error
        return self._value

    def _start(self, work: Callable[[], Awaitable[object]]) -> None:
        self._task = self._loop.create_task(self._record(work))
        self._task.add_done_callback(self._finish)

    async def _record(self, work: Callable[[], Awaitable[object]]) -> None:
        try:
            self._value = await work()
        except BaseException as error:  # noqa: BLE001 - raised in the waiting thread
            self._error = error

    def _cancel(self) -> None:
        if self._task is None:
            self._finish()
        else:
            self._task.cancel()

    def _finish(self, _task: object = None) -> None:
        # Free the task in this thread: Python ignores Ctrl-C in the callback of a weak reference.
        self._task, self._is_done = None, True
        self._wakeups.put(None)


def run(work: Callable[[], Awaitable[object]]) -> Any:
    """Await `work()` on the event loop, and return its result. An interruption cancels it."""
    return _Job().run(work)


def close_when_freed(client: RaftServiceClient) -> None:
    """Close the connections when `client` is freed. Tasks on the event loop would keep them."""
    endpoints = client._endpoints

    def close() -> None:
        if (loop := _PROCESS._loop) and loop is endpoints._loop:  # it was used in this process
            asyncio.run_coroutine_threadsafe(endpoints.close(), loop)

    weakref.finalize(client, close).atexit = False


class OpenBlock(_Job):
    """An `async with` block in one task, because a failed node cancels the task that entered it."""

    def __init__(self, manager: AbstractAsyncContextManager[object]) -> None:
        super().__init__()
        self._manager = manager
        self._pid = os.getpid()
        self._entered: list[object] = []
        self._exits: asyncio.Queue[tuple[Any, ...]] = asyncio.Queue()

    def enter(self) -> object:
        """Return the value for `as`."""
        self.run(self._hold, until=self._entered)
        return self._entered[0]

    def exit(self, *error: object) -> Any:
        """End the block. After an interruption, the task continues to end it."""
        if self._pid != os.getpid() or sys.is_finalizing():
            return None
        self._loop.call_soon_threadsafe(self._exits.put_nowait, error)
        _PROCESS.loop()  # checks that this thread may wait
        self._wait()
        return self._result()

    async def _hold(self) -> bool | None:
        self._entered.append(await self._manager.__aenter__())
        blocks = _PROCESS.blocks
        blocks.append(self)
        self._wakeups.put(None)
        try:
            error = await self._exits.get()
        except asyncio.CancelledError:
            error = sys.exc_info()
        try:
            return await self._manager.__aexit__(*error)
        finally:
            blocks.remove(self)


def in_thread(function: Any, worker: ThreadWorker) -> Callable[..., Awaitable[object]]:
    """Return a coroutine function that calls the user's `function` in the thread of `worker`.

    Cancelling it raises CancelledError in the function's current or next blocking call, and waits
    for the end of the function.
    """
    check_plain_function(function)

    def call(cancelled: threading.Event, *args: object) -> object:
        _CALLBACK.cancelled = cancelled
        try:
            return function(*args)
        except (StopIteration, SystemExit) as error:  # a task cannot receive them
            raise RuntimeError(f"the callback raised {error!r}") from error

    async def wait(*args: object) -> object:
        cancelled = threading.Event()
        result = worker.run(call, cancelled, *args)
        try:
            await asyncio.wait([result])
        except asyncio.CancelledError:
            cancelled.set()
            while not (await asyncio.wait([result], timeout=_WARNING_INTERVAL))[0]:
                logging.getLogger("raftify").warning(
                    "cancelled callback %r still runs: it must return or call raftify", function
                )
            result.result()
            raise
        return result.result()

    return wait
