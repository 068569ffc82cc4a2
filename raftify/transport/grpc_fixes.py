"""Workarounds for faults of grpcio. Apart from `forks.py`, only they use its private names.

    receive, UnaryCalls, end_stream   a cancelled read leaks its message
    with_workarounds                  a server leaks aborted calls, and logs needless tracebacks
    leak_server                       the stop of a server with cancelled tasks crashes
    untraced                          the interceptors of tracing libraries break the streams
    native_poller                     under gevent, the thread that waits for events blocks
    reading_all_wakeups               a slow event loop stops all streams for seconds
    direct_write_of                   a write loses the status of an ended stream

Any release of grpcio can remove a private name, but a limit for its version would block its
security fixes. So each workaround takes its name from a `PrivateName`, and does nothing if the name
is missing. A node then starts with one warning, and a test fails.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import socket
import sys
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final, TypeVar, cast

import grpc

from raftify.concurrency.forks import POLLER_FUNCTION
from raftify.concurrency.greenlets import NativeThread, uses_gevent
from raftify.concurrency.tasks import PromptFuture, settle

T = TypeVar("T")

#: The compiled module of grpcio. Its logger has the same name.
CORE_MODULE: Final = "grpc._cython.cygrpc"
_CALL_MODULE: Final = "grpc.aio._call"

#: Maximum seconds to wait for the last read of a cancelled stream. gRPC needs less than 1 ms.
_LAST_READ_SECONDS: Final = 1.0

#: True in the task of a call that a node serves.
_IS_OWN_CALL: Final = ContextVar("is_own_call", default=False)

#: The largest number of wakeups, one byte each, that one iteration reads. This is enough to empty
#: the socket: Linux charges its buffer about 750 bytes for each write, so a buffer of the default
#: size is full after about 280 wakeups.
_MAX_WAKEUPS: Final = 1024


@dataclass(slots=True)
class PrivateName:
    """An attribute of a module of grpcio, or of a class in that module."""

    module: str
    #: Empty for an attribute of the module.
    class_name: str
    name: str
    #: What happens without the workaround.
    risk: str

    def owner(self) -> Any:
        """Return the module or the class, or None if it is missing."""
        module = sys.modules.get(self.module)
        return getattr(module, self.class_name, None) if self.class_name else module

    def exists(self) -> bool:
        owner = self.owner()
        # A class has only an annotation for an attribute of its instances.
        return hasattr(owner, self.name) or self.name in getattr(owner, "__annotations__", ())


CANCEL: Final = PrivateName(_CALL_MODULE, "Call", "_cancel", "a cancelled call can leak memory")
CORE_CALL: Final = PrivateName(
    _CALL_MODULE, "Call", "_cython_call", "a refused stream can lose its reason"
)
SEND: Final = PrivateName(CORE_MODULE, "_AioCall", "send_serialized_message", CORE_CALL.risk)
BATCH_ERROR: Final = PrivateName(
    CORE_MODULE, "", "ExecuteBatchError", "gRPC can log a traceback when a caller leaves"
)
SERVER_LOOP: Final = PrivateName(
    CORE_MODULE, "AioServer", "_server_main_loop", "the program can crash at its end"
)
POLL: Final = PrivateName(
    CORE_MODULE, "PollerCompletionQueue", POLLER_FUNCTION, "calls can hang after a fork"
)
THREADING: Final = PrivateName(CORE_MODULE, "", "threading", "calls can hang under gevent")
#: The originals of the functions of `grpc.aio` that create channels and servers.
FACTORIES: Final = {
    name: PrivateName(module, "", name, "a tracing library can break the streams")
    for module, name in (
        ("grpc.aio._channel", "insecure_channel"),
        ("grpc.aio._channel", "secure_channel"),
        ("grpc.aio._server", "server"),
    )
}

_ATTRIBUTES: Final = (CANCEL, CORE_CALL, SEND, BATCH_ERROR, SERVER_LOOP, POLL, THREADING)
PRIVATE_NAMES: Final = (*_ATTRIBUTES, *FACTORIES.values())


def warn_of_missing_names(logger: logging.Logger) -> None:
    """Log one warning if the installed grpcio lacks any of the names."""
    missing = [f"{each.name} ({each.risk})" for each in PRIVATE_NAMES if not each.exists()]
    if missing:
        logger.warning(
            "grpcio %s lacks private names that raftify uses: %s. Upgrade raftify, or install an "
            "older grpcio",
            grpc.__version__,
            ", ".join(missing),
        )


# -- cancelled reads -------------------------------------------------------------------------


async def receive(operation: Awaitable[T], waits: list[asyncio.Future[None]] | None = None) -> T:
    """Return the result of a read or a call of gRPC.

    A cancelled caller continues at once. `operation` then ends later, and its result is dropped.
    `waits` collects the futures for which the caller waits. Their cancellation has the same effect.

    This function runs the steps of `operation` itself, and needs no more iterations of the event
    loop than `await operation`. `asyncio.shield` needs two more for each message. A leader whose
    iterations are long would then read responses more slowly than it sends requests, and the
    responses would wait ever longer.

    gRPC's C core allocates each received message. gRPC's coroutine frees it after its `await`, and
    a cancellation skips that code (https://github.com/grpc/grpc/issues/43360). So if the coroutine
    is cancelled while a message arrives, that message stays in memory forever. It may have
    `Config.max_message_bytes`.

    Cancellations are frequent. A node cancels a read when a peer replaces its stream. A program
    cancels a call when it ends a watch or closes a client. So raftify ends the call, but lets
    gRPC's coroutine run to its end:

    - This function is for the reads of a server.
    - `UnaryCalls` is for the unary calls on a channel.
    - `end_stream` is for a stream whose responses a separate task reads.
    """
    steps = operation.__await__()
    while True:
        try:
            awaited = next(steps)
        except StopIteration as end:
            return cast("T", end.value)
        wait: PromptFuture[Any] = PromptFuture()
        awaited.add_done_callback(wait.finish)
        if waits is not None:
            waits.append(wait)
        try:
            await wait
        except asyncio.CancelledError:
            _finish_after(awaited, steps)
            raise


def _finish_after(awaited: asyncio.Future[object], steps: Generator[Any, None, object]) -> None:
    """Run the remaining `steps` when `awaited` is done, and drop their result or error."""

    def resume(_: object) -> None:
        with suppress(Exception, asyncio.CancelledError):  # StopIteration is the normal end
            _finish_after(next(steps), steps)

    awaited.add_done_callback(resume)


class UnaryCalls:
    """The unfinished unary calls of one channel."""

    def __init__(self) -> None:
        #: Each call with the futures for which its caller waits.
        self._calls: dict[grpc.aio.Call, list[asyncio.Future[None]]] = {}

    async def response_of(self, call: grpc.aio.UnaryUnaryCall[Any, T]) -> T:
        """Return the response of `call`. A cancellation also ends the call on the server."""
        self._calls[call] = []
        try:
            return await receive(call, self._calls[call])
        except asyncio.CancelledError:
            _cancel_in_core(call)
            raise
        finally:
            del self._calls[call]

    def cancel(self) -> None:
        """End all calls. Do this before closing the channel, which would cancel their tasks."""
        for call, waits in self._calls.items():
            _cancel_in_core(call)
            # On a dead link with a full send buffer, gRPC needs seconds to end the call.
            for wait in waits:
                wait.cancel()


def _cancel_in_core(call: grpc.aio.Call) -> None:
    """End `call` without cancelling the task in which gRPC waits for its response."""
    # Only a private method does this. If a later gRPC lacks it, the call ends, but can leak.
    if cancel := getattr(call, CANCEL.name, None):
        cancel("cancelled by the caller")
    else:
        call.cancel()


async def end_stream(call: grpc.aio.Call, reading: asyncio.Task[None]) -> None:
    """Cancel `call`, and wait until `reading` has seen its end. Ignore the error of `reading`.

    The task `reading` can still get one response.
    """
    call.cancel()
    try:
        if not reading.done():
            await asyncio.wait((reading,), timeout=_LAST_READ_SECONDS)
    finally:
        await settle(reading)


# -- servers ---------------------------------------------------------------------------------


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return False for gRPC's traceback about a response whose caller has ended the call.

    gRPC sends the response after the handler has returned, so the handler cannot catch this error.
    The log records of other gRPC servers in the program remain.
    """
    error = record.exc_info[1] if record.exc_info else None
    return not (_IS_OWN_CALL.get() and type(error).__name__ == BATCH_ERROR.name)


logging.getLogger(CORE_MODULE).addFilter(_is_worth_logging)


def with_workarounds(serve: Any) -> Callable[[Any, Any], Awaitable[Any]]:
    """Wrap the handler `serve`. Register it for a stream of requests, also if its RPC is unary.

    The handler must read with `context.read`. gRPC's iterator of requests has no workaround, so the
    handler gets None in its place.

    It applies the workarounds for these faults of the server:

    - gRPC keeps the exception of an aborted call in a reference cycle. The exception keeps its
      frames, and they keep the request until the garbage collector runs, which ignores its size. So
      the wrapper removes the frames from the exception.
    - gRPC leaks the message of a cancelled read; see `receive`. So a handler gets a context that
      replaces gRPC's `read`.
    - gRPC logs a traceback if a caller has left before its response. The import of this module adds
      a filter for that traceback to gRPC's logger.

    A leaked message may have `Config.max_message_bytes`. Without the workarounds, a caller could
    repeat a leak until the node has no memory left.

    Upstream: https://github.com/grpc/grpc/issues/31570 has the traceback. No report is known about
    the leak of an aborted call.
    """

    async def call(_requests: object, context: object) -> object:
        _IS_OWN_CALL.set(True)  # for `_is_worth_logging`
        try:
            return await serve(None, _Context(context))
        except grpc.aio.AbortError as aborted:
            del _requests, context
            aborted.__context__ = None
            raise aborted.with_traceback(None) from None

    return call


class _Context:
    """Replaces the method `read` of gRPC's context of a call, and passes on all other methods."""

    __slots__ = ("_context",)

    def __init__(self, context: Any) -> None:
        self._context = context

    def __getattr__(self, name: str) -> object:
        return getattr(self._context, name)

    async def read(self) -> object:
        """Return the next request, or `grpc.aio.EOF`. A cancelled read drops the next request."""
        return await receive(self._context.read())


def leak_server(*objects: object) -> None:
    """Leak a server whose internal tasks were cancelled, until the process ends.

    `asyncio.run` cancels all tasks when the program returns or fails. Stopping such a server
    crashes CPython 3.11: grpc.aio's tasks are Cython coroutines, and throwing an exception into a
    finished one reads freed memory. Freeing the server makes gRPC log errors about the closed event
    loop.

    Upstream: no report is known.
    """
    for item in objects:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(item))


def is_server_task(task: asyncio.Task[object]) -> bool:
    """Return True if `task` belongs to a `grpc.aio` server."""
    name: str = getattr(task.get_coro(), "__qualname__", "")
    return name == f"{SERVER_LOOP.class_name}.{SERVER_LOOP.name}"


# -- the creation of channels and servers, and writes ----------------------------------------


def untraced(name: str) -> Callable[..., Any]:
    """Return the original of the function `name` of `grpc.aio`; see `FACTORIES`.

    OpenTelemetry and Sentry replace the functions of `grpc.aio` that create channels and servers,
    so that each one gets their interceptors. These interceptors break the streams of a node. For
    example, they expect that a handler yields its responses, but a node writes them to the context
    of the call.

    The private modules that define the functions keep the originals. So it does not matter whether
    the program installs such a library before or after it imports raftify. Nothing in `grpc.aio` is
    changed, and the program's channels and servers stay traced.

    Upstream: https://github.com/open-telemetry/opentelemetry-python-contrib/issues/3066
    """
    original = FACTORIES[name]
    public: Callable[..., Any] = getattr(grpc.aio, name)
    return getattr(original.owner(), original.name, public)


@contextmanager
def native_poller() -> Iterator[None]:
    """Make gRPC start a real thread in this block, also under gevent. Create channels in it.

    The first channel starts the thread that waits for gRPC's events. With gevent, that thread would
    be a greenlet that never yields. gRPC has no option for this, and its `init_gevent` covers only
    the synchronous API.

    Upstream: no report is known.
    """
    if not (uses_gevent() and THREADING.exists()):
        yield
        return
    names = vars(THREADING.owner())
    original = names[THREADING.name]
    names[THREADING.name] = SimpleNamespace(**vars(original) | {"Thread": NativeThread})
    try:
        yield
    finally:
        names[THREADING.name] = original


@contextmanager
def reading_all_wakeups() -> Iterator[None]:
    """Wrap a reader that gRPC registers during the `with` statement. Create gRPC objects in it.

    gRPC's thread wakes the event loop by writing one byte to a socket for each event. gRPC's reader
    on the event loop takes only one byte in each iteration. If events arrive faster, the socket
    becomes full, and the thread waits until it is almost empty. That takes about 200 iterations, in
    which no call or stream of the process continues. If the program blocks each iteration for 50
    ms, all streams stop for 10 s.

    gRPC has no option for this. So each channel and server is created inside this context manager.
    It replaces `loop.add_reader` for that time, and so wraps the reader that gRPC registers. In
    each iteration, the wrapper counts the waiting bytes, and calls gRPC's reader once for each.
    After the `with` statement, the loop has its original `add_reader` again, and the wrapper stays
    in use.

    gRPC registers its reader only with its first object on an event loop. So the workaround has no
    effect if the program has used `grpc.aio` on that loop before. It also has none if the loop does
    not allow `add_reader` to be replaced, or if other code has replaced it already.

    Upstream: no report is known. https://github.com/grpc/grpc/pull/40989 describes the full socket,
    but only at the end of the event loop.
    """
    loop: Any = None
    with suppress(RuntimeError):
        loop = asyncio.get_running_loop()
    # No loop is running, the loop's methods cannot be replaced, or `add_reader` is replaced
    # already.
    if not hasattr(loop, "__dict__") or "add_reader" in vars(loop):
        yield
        return
    add_reader = loop.add_reader

    def add_repeating_reader(source: object, read: Callable[..., object], *args: object) -> None:
        if isinstance(source, socket.socket) and not source.getblocking():
            add_reader(source, _read_all, source, read, *args)
        else:
            add_reader(source, read, *args)

    loop.add_reader = add_repeating_reader
    try:
        yield
    finally:
        del loop.add_reader


def _read_all(source: socket.socket, read: Callable[..., object], *args: object) -> None:
    """Call `read` once for each byte that waits in `source`."""
    try:
        count = len(source.recv(_MAX_WAKEUPS, socket.MSG_PEEK))
    except OSError:  # for example, the event loop of another thread has taken the bytes
        count = 1
    for _ in range(count):
        if source.fileno() >= 0:  # an event can free the last gRPC object, which closes the socket
            read(*args)


def direct_write_of(call: object) -> Callable[[bytes], Awaitable[None]] | None:
    """Return a function that writes an encoded request to `call`, or None if grpcio lacks it.

    If the other end ends a call during `call.write`, grpc.aio replaces its status by INTERNAL. Of
    200 streams that were rejected during a write, 195 lost the reason. There is no public
    alternative.

    Upstream: https://github.com/grpc/grpc/issues/36066
    """
    core_call = getattr(call, CORE_CALL.name, None)
    return getattr(core_call, SEND.name, None)
