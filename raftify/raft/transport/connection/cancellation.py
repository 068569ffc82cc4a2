"""Lets a task stop waiting for a message of gRPC without leaking that message.

gRPC's C core allocates each received message. gRPC's Python code frees it after its `await`, and a
cancellation skips that code (https://github.com/grpc/grpc/issues/43360). So a message that arrives
for a cancelled task stays in memory forever. It may have `Config.max_grpc_message_bytes`.

Cancellations are frequent. A node cancels a read when a peer replaces its stream. A program cancels
a call when it ends a watch. So the functions here never pass a cancellation to gRPC's code. The
cancelled task continues at once. gRPC's code runs to its end later, and its result is dropped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Generator
from contextlib import suppress
from typing import Any, TypeVar, cast

import grpc

T = TypeVar("T")


async def receive(operation: Awaitable[T]) -> T:
    """Return the result of a read or a call of gRPC. A cancellation does not cancel `operation`.

    This function runs the steps of `operation` itself. `asyncio.shield` would have the same effect,
    but it needs a task and two more iterations of the event loop for each message.
    """
    steps = operation.__await__()
    while True:
        try:
            awaited = next(steps)
        except StopIteration as end:
            return cast("T", end.value)
        try:
            await asyncio.wait((awaited,))
        except asyncio.CancelledError:
            _finish_after(awaited, steps)
            raise


def _finish_after(awaited: asyncio.Future[object], steps: Generator[Any, None, object]) -> None:
    """Run the remaining `steps` when `awaited` is done, and drop their result or error."""

    def resume(_: object) -> None:
        with suppress(Exception, asyncio.CancelledError):  # StopIteration is the normal end
            _finish_after(next(steps), steps)

    awaited.add_done_callback(resume)


async def response_of(call: grpc.aio.UnaryUnaryCall[Any, T]) -> T:
    """Return the response of `call`. A cancellation also ends the call on the server."""
    try:
        return await receive(call)
    except asyncio.CancelledError:
        # The public `cancel` also cancels the task in which gRPC waits for the response. The
        # private method only cancels the call in the C core. A later gRPC may not have it.
        if cancel_in_core := getattr(call, "_cancel", None):
            cancel_in_core("cancelled by the caller")
        else:
            call.cancel()
        raise
