"""MachineCalls: the lock, the thread and the exceptions that all calls of a state machine share.

The user's methods are not thread-safe, and they can be slow, block or raise. The applier, the
snapshots, the queries and the digests all need them, and heartbeats must continue meanwhile. So a
call holds one lock. A plain function runs on the state machine's thread, and a coroutine function
on the event loop. Three classes make the calls:

    StateMachineRunner   `apply`, `migrate` and `restore`, which change the state
    MachineReads         `query`, `digest`, and the functions of `read` and `wait_for`
    SnapshotCalls        `snapshot` and `write_snapshot`

Invariants:

- The calls do not overlap. If the caller of a read or a snapshot is cancelled, the lock is held
  until the thread has returned. But `write_snapshot` can return a function for the slow part of its
  work. That function runs beside other calls, on the snapshot thread. And a query in a view needs
  the lock only to open that view; see `view_queries.py`.
- SystemExit and a CancelledError from a method's own code count as ordinary exceptions.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, ParamSpec, TypeVar, cast

from raftify.concurrency.threads import SerialExecutor
from raftify.entries.time_source import NO_SOURCE, TimeSource
from raftify.errors import (
    ConfigError,
    InvariantViolation,
    NodeStopped,
    StateMachineError,
    StorageCorrupted,
    StorageError,
)
from raftify.errors.tracebacks import place_of
from raftify.node.apply.call_lock import CallLock
from raftify.node.shared.call_records import (
    FAILURES,
    CallRecords,
    raise_if_cancelled,
    refuse_generator,
)
from raftify.node.shared.machine_call import StateMachineCall
from raftify.state_machine import AbstractStateMachine

P = ParamSpec("P")
T = TypeVar("T")
Work = Coroutine[Any, Any, T]


class MachineCalls:
    """Knows which call of the state machine runs. The holder of `lock` calls `begin`."""

    def __init__(self, state_machine: AbstractStateMachine, thread: SerialExecutor) -> None:
        self.state_machine = state_machine
        self.class_name = type(state_machine).__name__
        self.thread = thread
        self.lock = CallLock()
        self.records = CallRecords(thread.clock)
        #: The call that holds the lock, or the previous call while the lock is free.
        self.current = StateMachineCall(state_machine, self.records)

    def begin(self, name: str, query: bytes | None = None, source: TimeSource = NO_SOURCE) -> None:
        """Record the call that has just taken the lock, for reports about a stuck call."""
        now = asyncio.get_running_loop().time()
        call = self.current = StateMachineCall(self.state_machine, self.records, name, now)
        call.source = source
        call.query = query
        call.task = asyncio.current_task()

    async def call(self, name: str, method: Callable[[], T]) -> T:
        """Call a method of the state machine on its thread. `guard` converts its exceptions."""
        async with self.lock:
            self.begin(name)
            return await self.guard(name, self.state_machine.entry_index, self.run(method))

    def current_call(self, now: float) -> tuple[str, float]:
        """Return the name and the duration in seconds of the running call; ("", 0) if none runs."""
        call = self.current
        return (call.name, now - call.start) if self.lock.locked() else ("", 0.0)

    @property
    def running(self) -> StateMachineCall | None:
        """The call that holds the lock, or None."""
        return self.current if self.lock.locked() else None

    @property
    def last_call_name(self) -> str:
        """The name of the method that was called last, or ""."""
        return self.current.name

    def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
        """Run a function of the state machine on its thread, as part of the current call."""
        call = partial(self.current.run, function, *args, **kwargs)
        return self.thread.run(call_for_future, call)

    async def guard(self, operation: str, index: int, call: Awaitable[T]) -> T:
        """Await `call`; convert the state machine's exceptions to StateMachineError.

        NodeStopped and StorageError pass unchanged, except for StorageCorrupted in a snapshot.
        """
        try:
            return await call
        except (StorageError, NodeStopped) as error:
            if operation == "snapshot" and isinstance(error, StorageCorrupted):
                # The state machine's own files are damaged. StorageCorrupted would stop the node,
                # although its log is intact.
                raise self.failure(operation, index, error) from error
            raise  # the snapshot file has raised it, so the state machine is not the cause
        except FAILURES as error:
            raise_if_cancelled(error)
            raise self.failure(operation, index, error) from error

    def failure(self, operation: str, index: int, error: BaseException) -> StateMachineError:
        """Return the StateMachineError for an exception in the method `operation`."""
        if operation == "snapshot":  # the node continues, so `status` can show it
            self.records.record_failure(operation, error)
        name = self.class_name
        is_own_text = isinstance(error, ConfigError | StorageError)
        if operation == "apply" and not is_own_text and (place := place_of(error)):
            # The text of the exception often contains the entry, and clients receive this message.
            detail = f"see {place}"
        else:
            detail = str(error)
        return StateMachineError(
            f"{operation} of {name} raised {type(error).__name__} at index {index}: {detail}",
            index=index,
            operation=operation,
        )


def run_to_end(coroutine: Work[T]) -> T:
    """Return the result of a coroutine that never waits, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    raise InvariantViolation("the coroutine has waited")


def call_for_future(call: Callable[[], T]) -> T:
    """Return the result of `call`, on a thread whose future receives it."""
    try:
        return call()
    except StopIteration as error:
        # A future of Python 3.11 cannot hold this exception, and would never be done.
        raise RuntimeError("the method raised StopIteration") from error


def call_to_end(function: Callable[..., object], *args: object) -> object:
    """Return the result of a plain function. Raise TypeError if its body has not run."""
    result = function(*args)
    refuse_generator(result)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(
            "it returned a coroutine, which the node does not run. Write a plain `def`. If "
            "`apply` or `restore` is an `async def`, its decorators need one, too"
        )
    return result
