"""The worker threads of a node, which keep disk I/O and user code off the event loop."""

from __future__ import annotations

import asyncio
import logging
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, Final, ParamSpec, Protocol, Self, TypeAlias, TypeVar

from raftify.errors import NodeStopped

P = ParamSpec("P")
T = TypeVar("T")
_Call: TypeAlias = tuple[asyncio.Future[Any], Callable[[], object]]
MACHINE_THREAD: Final = "raftify-state-machine"


class SerialExecutor(Protocol):
    """Runs blocking calls one at a time, in the order of the `run` calls."""

    def run(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
        """Start `call`; return the future of its result.

        Cancelling the future does not stop a call that is running.
        """
        ...

    def clock(self) -> float:
        """Return the time in seconds. Calls that run here may use it to measure their duration."""
        ...

    async def close(self) -> None:
        """Wait for the calls that were started, and stop."""
        ...


class ThreadWorker:
    """Implements SerialExecutor with one thread.

    It is always the same thread: LMDB requires that a write transaction begins and commits on one.
    `run_in_executor` would create a second future and several locks for each write.
    """

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._thread = Thread(target=_run_calls, args=(self._calls,), name=name, daemon=True)
        self._is_closed = False
        # For a worker that is freed without `close`. An exit handler may still need the thread.
        self.end_thread = weakref.finalize(self, self._calls.put, None)
        self.end_thread.atexit = False

    def run(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
        if self._is_closed:
            raise NodeStopped("this worker is closed")
        if self._thread.ident is None:
            self._thread.start()
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put((future, partial(call, *args, **kwargs)))
        return future

    def clock(self) -> float:
        return time.monotonic()

    async def close(self) -> None:
        if self._thread.ident is None:  # Python 3.12 cannot start a thread in an exit handler
            self._is_closed = True
            return
        # This call runs after all others. `join` then returns without blocking.
        last = self.run(lambda: None)
        self._is_closed = True
        self._calls.put(None)
        await last
        self._thread.join()


def _run_calls(calls: SimpleQueue[_Call | None]) -> None:
    while (item := calls.get()) is not None:
        _run_call(*item)
        del item  # it can refer to a large batch, and to the worker


def _run_call(future: asyncio.Future[Any], call: Callable[[], object]) -> None:
    if future.cancelled():
        return
    try:
        resolve = partial(future.set_result, call())
    except BaseException as error:  # noqa: BLE001 - passed to the caller
        resolve = partial(future.set_exception, error)
    with suppress(RuntimeError):  # the event loop is closed
        future.get_loop().call_soon_threadsafe(lambda: None if future.done() else resolve())


@dataclass(frozen=True, slots=True)
class Executors:
    """The threads of one node, one for each kind of blocking call.

    The simulation uses executors that run the calls in virtual time.

    Attributes:
        storage: writes to the log storage.
        machine: calls of the state machine that are not coroutines.
        writer: writes to snapshot files.
    """

    storage: SerialExecutor
    machine: SerialExecutor
    writer: SerialExecutor

    @classmethod
    def threads(cls) -> Self:
        """Return executors that use a new thread each."""
        return cls(
            ThreadWorker("raftify-storage"),
            ThreadWorker(MACHINE_THREAD),
            ThreadWorker("raftify-snapshot"),
        )

    async def close(self, *, timeout: float, logger: logging.Logger) -> bool:
        """Wait for at most `timeout` seconds until all calls are finished.

        Return True if the storage can be closed. While a thread still uses the disk, closing the
        storage would block the event loop.
        """
        closing = {
            asyncio.create_task(worker.close()): worker
            for worker in (self.storage, self.machine, self.writer)
        }
        _, late = await asyncio.wait(closing, timeout=timeout)
        for task in late:
            task.cancel()
        blocked = [closing[task] for task in late]
        if self.storage in blocked or self.writer in blocked:
            logger.warning(
                "storage thread did not stop: log directory stays locked until the process exits"
            )
            return False
        if blocked:
            logger.warning("the state machine's thread did not stop in time")
        return True
