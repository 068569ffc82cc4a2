"""Workarounds for faults of gRPC's server. `with_workarounds` applies them to each handler.

- gRPC leaks the request of an aborted call.
- gRPC logs a traceback if a caller has left before its response. The import of this module adds a
  filter for that traceback to gRPC's logger.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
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
    """Wrap the handler `serve` so that an aborted call does not leak its last request.

    gRPC keeps the exception of an aborted call where the garbage collector cannot reach it. The
    exception keeps its frames, and they keep the request, which may have
    Config.max_grpc_message_bytes.
    """

    async def call(requests: object, context: object) -> object:
        _IS_OWN_CALL.set(True)  # for `_is_worth_logging`
        try:
            return await serve(requests, context)
        except grpc.aio.AbortError as aborted:
            del requests, context
            aborted.__context__ = None
            raise aborted.with_traceback(None) from None

    return call
