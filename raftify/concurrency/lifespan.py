"""Runs a node for the lifetime of a web application, and handles the signals of a process.

A node that fails cancels the `async with` block that has entered it. In the *lifespan* of an ASGI
application, the code that runs around its whole life, that would end only the lifespan, and the
server would continue. Most programs should exit instead, so that a service manager restarts them.

So `run_in_background` enters the node in a separate task, and stops it when the lifespan ends. An
error of the start reaches the caller. A later failure, also one during the stop, is logged and does
not reach the caller. The process then ends at once with status 1, without cleanup.

A web server can run the application in several workers, but only one process can open the directory
of a node. `in_several_workers` adds the remedy to the error of the others.

`handle_signal` replaces the handler of a signal, for programs that own their process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import NoReturn

from raftify.errors import StorageLocked


@asynccontextmanager
async def run_in_background(node: AbstractAsyncContextManager[object]) -> AsyncIterator[None]:
    """Enter `node` in a separate task, so that its failure does not cancel the caller's block.

    The block begins when the node has started. The node stops when the block ends.
    """
    started = asyncio.get_running_loop().create_future()

    async def run() -> None:
        try:
            async with node:
                started.set_result(None)
                await asyncio.Event().wait()
        except Exception:
            if not started.done():
                raise
            logging.getLogger("raftify").exception("the node failed; the process exits")
            _exit_process()

    task = asyncio.create_task(run(), name="raftify-lifespan")
    try:
        await asyncio.wait([task, started], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def in_several_workers(error: StorageLocked) -> StorageLocked:
    """Return `error` with advice for a program that starts its node in each of its workers.

    A process cannot know whether it is such a worker, so the message has both remedies.
    """
    return StorageLocked(
        f"{error}. But do neither if both processes are workers of a web server or of a task "
        "queue. Workers cannot share a node: run it separately with `raftify-cli serve "
        "MODULE:CLASS`, and use `create_client` in each worker"
    )


def _exit_process() -> NoReturn:
    """Flush the logs, and end the process at once with status 1."""
    # `sys.exit` is not sufficient: uvicorn catches SystemExit in a lifespan and continues. SIGTERM
    # is not either: uvicorn waits for all connections, and systemd does not count it as a failure.
    try:
        logging.shutdown()
        sys.stdout.flush()
    finally:
        os._exit(1)


def handle_signal(number: int, callback: Callable[[], object]) -> None:
    """Replace the handler of a signal by a call on the running loop. Call it in the main task."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    if sys.platform == "win32":  # its event loops have no `add_signal_handler`
        assert task is not None
        previous = signal.signal(number, lambda *_: loop.call_soon_threadsafe(callback))
        task.add_done_callback(lambda _: signal.signal(number, previous))
    else:
        loop.add_signal_handler(number, callback)
