"""Workarounds for faults of gRPC's server. `with_workarounds` applies them to each handler.

- gRPC keeps the exception of an aborted call in a reference cycle. The exception keeps its frames,
  and they keep the request until the garbage collector runs, which ignores its size. So the wrapper
  removes the frames from the exception.
- gRPC leaks the message of a cancelled read (`grpc_fixes/cancellation.py`). So a handler gets a
  context that replaces gRPC's `read`.
- gRPC logs a traceback if a caller has left before its response. The import of this module adds a
  filter for that traceback to gRPC's logger.

A leaked message may have `Config.max_message_bytes`. Without the workarounds, a caller could
repeat a leak until the node has no memory left.

Upstream: https://github.com/grpc/grpc/issues/31570 has the traceback. No report is known about
the leak of an aborted call.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final

import grpc

from raftify.grpc_fixes.cancellation import receive
from raftify.grpc_fixes.private_names import BATCH_ERROR, CORE_MODULE

#: True in the task of a call that a node serves.
_IS_OWN_CALL: Final = ContextVar("is_own_call", default=False)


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
