"""Prevents a crash at the stop of a server whose internal tasks were cancelled.

Upstream: no report is known.
"""

from __future__ import annotations

import asyncio
import ctypes

from raftify.grpc_fixes.private_names import SERVER_LOOP


def leak_server(*objects: object) -> None:
    """Leak a server whose internal tasks were cancelled, until the process ends.

    `asyncio.run` cancels all tasks when the program returns or fails. Stopping such a server
    crashes CPython 3.11: grpc.aio's tasks are Cython coroutines, and throwing an exception into a
    finished one reads freed memory. Freeing the server makes gRPC log errors about the closed event
    loop.
    """
    for item in objects:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(item))


def is_server_task(task: asyncio.Task[object]) -> bool:
    """Return True if `task` belongs to a `grpc.aio` server."""
    name: str = getattr(task.get_coro(), "__qualname__", "")
    return name == f"{SERVER_LOOP.class_name}.{SERVER_LOOP.name}"
