"""Workarounds for faults of gRPC's server. `with_workarounds` applies them to each handler.

- gRPC leaks the request of an aborted call. It keeps the exception where the garbage collector
  cannot reach it. The exception keeps its frames, and they keep the request. So the wrapper removes
  the frames from the exception.
- gRPC leaks the message of a cancelled read (https://github.com/grpc/grpc/issues/43360). Its C core
  still receives the message, but only the rest of the cancelled coroutine would free it. The node
  cancels reads, for example when a peer replaces its stream. So a handler gets a context whose
  `read` always runs gRPC's coroutine to its end.
- gRPC logs a traceback if a caller has left before its response. The import of this module adds a
  filter for that traceback to gRPC's logger.

Each leaked message may have `Config.max_grpc_message_bytes`, and a caller can repeat both leaks. So
without the workarounds, it could exhaust the memory of the node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final

import grpc

#: True in the task of a call that a node serves.
_IS_OWN_CALL: Final = ContextVar("is_own_call", default=False)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return False for gRPC's traceback about a response whose caller has ended the call.

    gRPC sends the response after the handler has returned, so the handler cannot catch this error.
    The log records of other gRPC servers in the program remain.
    """
    error = record.exc_info[1] if record.exc_info else None
    return not (_IS_OWN_CALL.get() and type(error).__name__ == "ExecuteBatchError")


logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)


def with_workarounds(serve: Any) -> Callable[[Any, Any], Awaitable[Any]]:
    """Wrap the handler `serve` of a stream of requests.

    The handler must read with `context.read`. gRPC's iterator of requests has no workaround, so the
    handler gets None in its place.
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
    """gRPC's context of a call, with another `read`."""

    __slots__ = ("_context",)

    def __init__(self, context: Any) -> None:
        self._context = context

    def __getattr__(self, name: str) -> object:
        return getattr(self._context, name)

    async def read(self) -> object:
        """Return the next request, or `grpc.aio.EOF`.

        Cancellation takes effect at once. gRPC's read continues until a message arrives or the call
        ends, and its result is dropped.
        """
        result: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        _resume(self._context.read(), result)
        return await result


def _resume(
    read: Coroutine[asyncio.Future[object], None, object], result: asyncio.Future[object]
) -> None:
    """Run `read` until it waits for a future, and continue when that is done. Then set `result`.

    `asyncio.shield` has the same effect. But it needs a task and two more iterations of the event
    loop for each read, and a write passes several reads.
    """
    try:
        awaited = read.send(None)
    except StopIteration as end:
        if not result.cancelled():
            result.set_result(end.value)
    except Exception as error:  # noqa: BLE001 - the reader gets it
        if not result.cancelled():
            result.set_exception(error)
    else:
        awaited.add_done_callback(lambda _: _resume(read, result))
