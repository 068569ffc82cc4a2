"""The parts of `raftify.blocking`: the blocking forms, and the thread of their event loop.

A second API that is written by hand would soon differ from the first. So `blocking_form` generates
the public methods and properties of a class. Each object of that class holds the asyncio object in
`__wrapped__`.

For example, a thread calls `client.admin.make_snapshot()`. `admin` only returns an object, so it
runs in that thread. `convert` wraps the resulting `ClientAdmin` in its blocking form.
`make_snapshot` is a coroutine, so the thread waits while the event loop runs it. Plain methods and
properties normally run on the loop, too, because the asyncio objects are not thread-safe. Arguments
are passed on unchanged.

Nodes and clients need an event loop that keeps running between the calls of a program. So the first
blocking call starts one loop for the whole process in a daemon thread. A forked child starts a new
one. There are three kinds of calls between the threads:

- `run` executes a coroutine as a task on the loop, and the calling thread waits for its result. For
  example, the main thread waits in `raft.propose(...)`, and the user presses Ctrl-C. The thread
  cancels the task, waits until the task has ended, and then raises KeyboardInterrupt.
- `OpenBlock` turns a `with` block into an `async with` block. One task enters the context manager,
  waits while the thread runs the body, and then exits the context manager.
- `in_thread` is the other direction: a task calls a function of the user in a worker thread. A
  thread cannot be cancelled, so cancelling the task makes the function's current or next blocking
  call raise CancelledError.

At the exit of the interpreter, `_ExitHandler` ends the open blocks, the newest first, so that nodes
stop cleanly. The loop keeps running until the last exit handler of the program has ended.

Invariants:

- A call that could wait for itself raises ConfigError instead. This is any call in the thread of
  the loop, or in the thread of the state machine.
- Ctrl-C in a waiting thread leaves no lock acquired that the loop needs.
- A call of `run` returns or raises only after its task has ended, unless it is interrupted twice.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import inspect
import logging
import os
import re
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Sized
from contextlib import AbstractAsyncContextManager, suppress
from queue import Empty, SimpleQueue
from types import GenericAlias
from typing import Any, Final

from raftify.api.client.client import RaftServiceClient
from raftify.concurrency.forks import check_process
from raftify.concurrency.greenlets import GreenletWakeups, NativeThread, uses_gevent
from raftify.concurrency.tasks import ClosableIterator, RealTimeLoop, T, new_event_loop
from raftify.concurrency.threads import MACHINE_THREAD, ThreadWorker
from raftify.errors import ConfigError, NodeStopped, RaftifyError
from raftify.errors.arguments import check_plain_function
from raftify.state_machine import AbstractStateMachine

#: The blocking form of each asyncio class.
FORMS: Final[dict[type, type[Wrapper]]] = {}
#: Regular expressions and their replacements for return types, so that the types describe the
#: results of `convert`.
_TYPES: Final = {
    r"^AsyncGenerator\[(.*), None\]": r"Generator[\1]",
    r"^AsyncIterator": "Generator",
    r"^Watch$": "Generator[Metrics]",
    r"^AbstractAsync": "Abstract",
}
#: The same for docstrings. A space in a pattern also matches a line break. If you reword one of
#: these sentences in the asyncio API, change its pattern here.
_PHRASES: Final = {
    r"await(?= `)": "call",
    r"\b(await|async) ": "",
    r"an (?=context manager|`with`)": "a ",
    r" The object can also be awaited,.*?same client\.": "",
    r"`with`, `run` or `lifespan`": "`with` or `run`",
    r"`run` in a task": "`run`",
    r"the (`with` )?block is cancelled,? and": "calls fail. The block's end",
    r"end the error of the node is raised": "end raises the error of the node",
    r"Use (it in one|the object on the) event loop[^.]*\.": "Threads can share it.",
    r"Its connections belong to one event loop[^.]*\.": "Threads can share it.",
    r" In the next event loop,.*?connects again\.": "",
    r", or another thread uses the client": "",
    r"Pass the body as a stream.*?If you pass bytes, your": "Your",
    r"neither bytes nor a stream of bytes": "not bytes",
}

_LOOP_THREAD: Final = "raftify-event-loop"
#: Seconds after which a waiting thread wakes up without a result. It then notices that its callback
#: was cancelled, or handles a signal that did not interrupt the wait.
_POLL_INTERVAL: Final = 0.1
#: Seconds between the warnings about a cancelled callback that continues.
_WARNING_INTERVAL: Final = 10.0
#: Seconds that `suspend_loop` waits for the loop. Without a limit, a function of the user that
#: blocks the loop would prevent the exit.
_SUSPEND_TIMEOUT: Final = 1.0


# -- the blocking forms ----------------------------------------------------------------------


class Wrapper:
    """The base of all blocking forms. It holds an object of the asyncio API."""

    def __init__(self, wrapped: Any) -> None:
        self.__wrapped__ = wrapped
        #: The open `with` blocks of a `ContextWrapper`, the innermost last.
        self._blocks: list[OpenBlock] = []

    def __class_getitem__(cls, arguments: Any) -> GenericAlias:
        """Allow annotations such as `blocking.Raft[HashStore]`."""
        return GenericAlias(cls, arguments)


class ContextWrapper(Wrapper):
    """The blocking form of an asynchronous context manager. Each block is an `OpenBlock`."""

    def __enter__(self) -> Any:
        block = OpenBlock(self.__wrapped__)
        value = block.enter()
        self._blocks.append(block)
        return self if value is self.__wrapped__ else convert(value)

    def __exit__(self, *error: object) -> Any:
        return self._blocks.pop().exit(*error)


def wrap(form: type[Wrapper], value: object) -> Wrapper:
    """Return an object of the class `form` for the existing asyncio object `value`."""
    wrapper = object.__new__(form)
    Wrapper.__init__(wrapper, value)
    return wrapper


def blocking_form(kind: Any) -> Callable[[type[Wrapper]], type[Wrapper]]:
    """Return a decorator that gives a class the public methods and properties of `kind`.

    They get their blocking form. The class keeps the members that it defines itself, but gets the
    docstring of `kind`. From now on, blocking calls return it instead of an object of `kind`.
    """

    def complete(form: type[Wrapper]) -> type[Wrapper]:
        form.__doc__ = _replace(_PHRASES, kind.__doc__ or "")
        for name, member in inspect.getmembers(kind):
            if name.startswith("_") or name in vars(form):
                continue
            if isinstance(member, property):
                # `admin` only creates an object, so it need not start the thread of the event loop.
                # A program can then use it at import, and fork afterwards.
                getter = blocking_method(member.fget, needs_loop=name != "admin")
                setattr(form, name, property(getter))
            elif isinstance(inspect.getattr_static(kind, name), staticmethod | classmethod):
                setattr(form, name, staticmethod(blocking_function(member)))
            else:
                setattr(form, name, blocking_method(member))
        FORMS[kind] = form
        return form

    return complete


def blocking_method(method: Any, *, needs_loop: bool = True) -> Callable[..., Any]:
    """Return the blocking form of `method`. By default, a plain one also runs on the loop."""

    async def on_loop(*args: object, **kwargs: object) -> object:
        return method(*args, **kwargs)

    is_direct = inspect.iscoroutinefunction(method) or not needs_loop
    function = blocking_function(method if is_direct else on_loop)

    def call(self: Wrapper, /, *args: object, **kwargs: object) -> object:
        return function(self.__wrapped__, *args, **kwargs)

    return describe(call, method)


def blocking_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the blocking form of `function`. A plain function runs in the calling thread."""
    is_coroutine = inspect.iscoroutinefunction(function)

    def call(*args: object, **kwargs: object) -> object:
        work = functools.partial(function, *args, **kwargs)
        return convert(run(work) if is_coroutine else work())

    return describe(call, function)


def convert(value: object) -> Any:
    """Return the blocking form of a result.

    An object of a class in `FORMS` is wrapped. An asynchronous context manager becomes one for
    `with`, and an asynchronous iterator a generator.
    """
    # A state machine of the user is never wrapped, even if it is an asynchronous context manager or
    # iterator.
    if isinstance(value, AbstractStateMachine):
        return value
    if type(value) in FORMS or isinstance(value, AbstractAsyncContextManager):
        return wrap(FORMS.get(type(value), ContextWrapper), value)
    if isinstance(value, AsyncIterator):
        return BlockingIterator(ClosableIterator(value))
    return value


def describe(wrapper: Callable[..., Any], original: Any) -> Callable[..., Any]:
    """Give `wrapper` the name, the docstring and the signature for `help` and for the stub.

    The types and phrases of asyncio in them are replaced. `help` shows the result, and
    `scripts/generate/blocking_stub.py` writes it to `blocking.pyi`.
    """
    signature = inspect.signature(original)
    signature = signature.replace(parameters=[*map(_without_stream, signature.parameters.values())])
    result = signature.return_annotation
    if inspect.isasyncgenfunction(getattr(original, "__wrapped__", None)):  # @asynccontextmanager
        result = result.replace("AsyncIterator", "AbstractContextManager")
    functools.update_wrapper(wrapper, original, assigned=("__name__", "__qualname__"))
    wrapper.__doc__ = _replace(_PHRASES, original.__doc__ or "")
    wrapper.__annotations__ = {}  # Sphinx would prefer them to the signature
    vars(wrapper)["__signature__"] = signature.replace(return_annotation=_replace(_TYPES, result))
    return wrapper


def _without_stream(parameter: inspect.Parameter) -> inspect.Parameter:
    """Show only `bytes` for the argument of `handle`, because a blocking server has no stream."""
    takes_stream = parameter.annotation == "bytes | AsyncIterable[bytes]"
    return parameter.replace(annotation="bytes") if takes_stream else parameter


def _replace(replacements: dict[str, str], text: str) -> str:
    for pattern, replacement in replacements.items():
        text = re.sub(pattern.replace(" ", r"\s+"), replacement, text, flags=re.DOTALL)
    return text


class BlockingIterator(Generator[T, None, None]):
    """The blocking form of an asynchronous iterator. Each `next` waits for the event loop.

    Unlike a plain generator, it can be closed by one thread while another thread waits in it. If it
    is freed without `close`, the event loop closes the asynchronous generator behind it.
    """

    def __init__(self, values: ClosableIterator[T]) -> None:
        self._values = values

    def send(self, _value: None, /) -> T:
        """Wait for the next value, like `next`."""
        try:
            value: T = run(self._values.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None
        except BaseException as error:
            # After an interruption such as Ctrl-C, the event loop may have taken a value that the
            # caller never receives. End the iteration, so that it cannot continue with a gap.
            if not isinstance(error, RaftifyError):
                self.close()
            raise
        return value

    def throw(self, error: Any, /, *_details: Any) -> T:
        """End the iteration, and raise `error`."""
        self.close()
        raise error

    def close(self) -> None:
        """End the iteration, also in a thread that waits for the next value."""
        run(self._values.aclose)


# -- the event loop, and the calls between the threads ---------------------------------------


class _Process:
    """The event loop and the open blocks of this process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the loop and the blocks, for a forked child, which has no loop thread."""
        #: Held while the loop is started. It is reentrant, because a signal handler can make a
        #: blocking call in the thread that holds it.
        self._lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        #: The id of the thread that has called `suspend_loop`. Its later calls would wait forever.
        self._exiting_thread: int | None = None
        #: The blocks that were entered and have not ended, the oldest first.
        self.blocks: list[OpenBlock] = []

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the event loop, which is started at the first call.

        Raises:
            ConfigError: the calling thread must not wait for the loop, or the process cannot use
                gRPC after a fork.
            NodeStopped: the interpreter is exiting, so the loop no longer runs.
        """
        if threading.current_thread().name in (_LOOP_THREAD, MACHINE_THREAD):
            raise ConfigError(
                "a state machine, a function that reads or changes its state, or a function on "
                "raftify's event loop made a blocking call, which would wait for itself: make the "
                "call outside of it"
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
        """End all open blocks, the newest first, as if SystemExit was raised in them."""
        for block in self.blocks[::-1]:
            # A failed node raises its error here. It has logged that error already.
            with suppress(Exception):
                block.exit(SystemExit, SystemExit(), None)

    def suspend_loop(self) -> None:
        """Block the thread of the event loop forever, if it is a loop of uvloop.

        Otherwise a timer or a socket of uvloop crashes the process after the interpreter has ended.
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
    """The `atexit` handler: it ends the open blocks, and later suspends the event loop.

    The exit handlers that run after this one can still make blocking calls. So the loop is
    suspended only in `__del__`: `atexit` frees its handlers after it has called the last one.
    """

    def __call__(self) -> None:
        _PROCESS.end_blocks()

    def __del__(self) -> None:
        _PROCESS.suspend_loop()


def _start() -> asyncio.AbstractEventLoop:
    loop = new_event_loop()
    threading.Thread(target=_serve, args=[loop], name=_LOOP_THREAD, daemon=True).start()
    return loop


def _start_beside_gevent() -> asyncio.AbstractEventLoop:
    """Start the event loop in a native thread, in a process that gevent has patched.

    A `threading.Thread` would be a greenlet. asyncio would then report a running loop to all other
    greenlets, because they share its native thread.

    The loop is that of asyncio, not uvloop. Threads that the loop starts, for example to resolve a
    name, are greenlets of its native thread. They run only while the loop waits in gevent's
    selector, which uvloop does not use.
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
        # `run_forever` ends if a function of the user raises one of these exceptions on the loop.
        # Other threads still need the loop, so it is run again.
        with suppress(SystemExit, KeyboardInterrupt):
            return loop.run_forever()


class _Callback(threading.local):
    """The cancellation of the user's function that `in_thread` runs in the current thread."""

    #: The event loop sets this event to cancel the function. None in all other threads.
    cancelled: threading.Event | None = None

    def check(self) -> None:
        """Raise CancelledError if the function in this thread was cancelled."""
        if self.cancelled is not None and self.cancelled.is_set():
            # Raise only once, as in a task, so that a `finally` block can make further calls.
            self.cancelled.clear()
            raise asyncio.CancelledError


_PROCESS: Final = _Process()
_CALLBACK: Final = _Callback()
atexit.register(_ExitHandler())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_PROCESS.reset)


class _Job:
    """A task on the event loop for which another thread waits.

    It does not use `concurrent.futures.Future`: Ctrl-C can leave the lock of such a future
    acquired, and the event loop would then block when it sets the result. `SimpleQueue` has no such
    lock.

    `_start`, `_record`, `_cancel` and `_finish` run on the event loop, and the other methods in the
    waiting thread.
    """

    def __init__(self) -> None:
        _CALLBACK.check()
        self._loop = _PROCESS.loop()
        #: The event loop adds an item to wake the waiting thread.
        self._wakeups: SimpleQueue[None] | GreenletWakeups
        self._wakeups = GreenletWakeups() if uses_gevent() else SimpleQueue()
        self._task: asyncio.Task[None] | None = None
        self._is_done = False
        self._value: Any = None
        self._error: BaseException | None = None

    def run(self, work: Callable[[], Awaitable[object]], until: Sized = ()) -> Any:
        """Run `work()` as a task, wait for its end, and return its result.

        The wait also ends as soon as the list `until` has an item; the task then continues. An
        exception in the waiting thread, such as KeyboardInterrupt, cancels the task.
        """
        try:
            self._loop.call_soon_threadsafe(self._start, work)
            self._wait(until)
        except BaseException:
            self._loop.call_soon_threadsafe(self._cancel)
            # Wait for the cleanup of the task. For example, a node must release its port and its
            # directory before the program can start it again.
            self._wait()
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
        # There is no task if it has ended, or if the interruption came before its start.
        if self._task is None:
            self._finish()
        else:
            self._task.cancel()

    def _finish(self, _task: object = None) -> None:
        # Free the task here, not in the waiting thread. Freeing it runs the callback of a weak
        # reference, and Python ignores a Ctrl-C that arrives during such a callback.
        self._task, self._is_done = None, True
        self._wakeups.put(None)


def run(work: Callable[[], Awaitable[object]]) -> Any:
    """Await `work()` on the event loop, and return its result. An interruption cancels it."""
    return _Job().run(work)


def close_when_freed(client: RaftServiceClient) -> None:
    """Close the connections of `client` when the object is freed.

    A blocking client can be used without `with` and without `close`. The tasks of its connections
    would keep them open forever, because the event loop never ends.
    """
    endpoints = client._endpoints

    def close() -> None:
        # Only connections on this process's loop are closed. The client may be unused, or may have
        # been inherited through a fork.
        if (loop := _PROCESS._loop) and loop is endpoints._loop:
            asyncio.run_coroutine_threadsafe(endpoints.close(), loop)

    weakref.finalize(client, close).atexit = False


class OpenBlock(_Job):
    """An `async with` block on the event loop, whose body runs in another thread.

    One task runs both `__aenter__` and `__aexit__`, because a failed node cancels the task that
    entered its block. That task then exits the context manager at once. The thread receives the
    error of the node when it calls `exit`.
    """

    def __init__(self, manager: AbstractAsyncContextManager[object]) -> None:
        super().__init__()
        self._manager = manager
        self._pid = os.getpid()
        #: Receives the result of `__aenter__`, which ends the wait in `enter`.
        self._entered: list[object] = []
        #: Receives the arguments for `__aexit__` from `exit`.
        self._exits: asyncio.Queue[tuple[Any, ...]] = asyncio.Queue()

    def enter(self) -> object:
        """Enter the context manager, and return the value for `as`."""
        self.run(self._hold, until=self._entered)
        return self._entered[0]

    def exit(self, *error: object) -> Any:
        """Call `__aexit__` with the arguments `error`, and return its result.

        If Ctrl-C interrupts the wait, the task still completes `__aexit__`.
        """
        # No thread runs the block's loop in a forked child, or at the end of the interpreter.
        if self._pid != os.getpid() or sys.is_finalizing():
            return None
        self._loop.call_soon_threadsafe(self._exits.put_nowait, error)
        # Raises an error if this thread must not wait. The block ends in that case, too.
        _PROCESS.loop()
        self._wait()
        return self._result()

    async def _hold(self) -> bool | None:
        """Enter the context manager, wait for `exit` or a cancellation, and exit the manager."""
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
        except (StopIteration, SystemExit) as error:
            # A future refuses StopIteration, and SystemExit in a task would stop the event loop.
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
            # If the function has failed, raise its exception instead of the cancellation.
            result.result()
            raise
        return result.result()

    return wait
