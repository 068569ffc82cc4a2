"""MachineCalls: the lock, the thread and the exceptions that all calls of a state machine share.

The user's methods are not thread-safe, and they can be slow, block or raise. The applier, the
snapshots, the queries and the digests all need them, and heartbeats must continue meanwhile. So a
call holds one lock. A plain function runs on the state machine's thread, and a coroutine function
on the event loop. Three classes make the calls:

    StateMachineRunner   `apply`, `migrate` and `restore`, which change the state
    MachineReads         `query`, `digest`, and the functions of `read` and `wait_for`
    SnapshotCalls        `snapshot` and `write_snapshot`

The lock is a `CallLock`. `Durations` records how long the calls take.

Invariants:

- The calls do not overlap. If the caller of a read or a snapshot is cancelled, the lock is held
  until the thread has returned. But `write_snapshot` can return a function for the slow part of its
  work. That function runs beside other calls, on the snapshot thread. And a query in a view needs
  the lock only to open that view; see `ViewQueries`.
- SystemExit and a CancelledError from a method's own code count as ordinary exceptions.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, ParamSpec, TypeVar

from raftify.concurrency.tasks import FAILURES
from raftify.concurrency.threads import SerialExecutor
from raftify.errors import (
    ConfigError,
    NodeStopped,
    StateMachineError,
    StorageCorrupted,
    StorageError,
)
from raftify.errors.tracebacks import place_of
from raftify.node.shared.condition import (
    CallRecords,
    StateMachineCall,
    raise_if_cancelled,
    refuse_generator,
)
from raftify.state_machine import AbstractStateMachine
from raftify.state_machine.time_source import NO_SOURCE, TimeSource

P = ParamSpec("P")
T = TypeVar("T")
Work = Coroutine[Any, Any, T]

#: At most this many waiting tasks are awake, so that they do not block the event loop for long.
_MAX_AWAKE: Final = 64
#: Seconds after which a call passes the waiting reads. With less, steady writes would leave the
#: reads too little time.
_PATIENCE_SECONDS: Final = 0.1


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


class CallLock:
    """A lock with the methods of `asyncio.Lock`. Many tasks can pass it in one iteration.

    `asyncio.Lock` wakes one task at each release, and that task runs in the next iteration of the
    event loop. New tasks queue behind it. So after one long `apply`, only one query runs in each
    iteration. If the program uses 20 ms of each iteration, more than 50 queries per second wait
    ever longer.

    This lock wakes two tasks at each release. Example: A, B, C and D wait, and a release wakes A
    and B. A runs its query without waiting, and wakes C and D. B finds the lock free in the same
    iteration. So the number of tasks doubles in each iteration. If A still holds the lock, B waits
    again.

    Slow reads must not stop the writes: 100 queries of 0.3 s would delay an entry for 30 s. So a
    call that is no read moves to the front after a short wait.

    Invariants:

    - Reads get the lock in the order of their calls. Only the applier and one snapshot can pass
      them. More such callers could pass them, and each other, without end.
    - While the lock is free, the first waiting task is awake.
    """

    def __init__(self) -> None:
        self._is_locked = False
        #: An event for each waiting task. It is set while the task is awake.
        self._waiting: deque[asyncio.Event] = deque()

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()

    def locked(self) -> bool:
        return self._is_locked

    def is_free(self) -> bool:
        """Return True if `acquire` would not wait."""
        return not (self._is_locked or self._waiting)

    async def acquire(self, *, is_read: bool = False) -> None:
        """Wait for the lock, and take it. A cancelled caller does not hold it."""
        if self._is_locked or self._waiting:
            self._waiting.append(own := asyncio.Event())
            loop = asyncio.get_running_loop()
            timer = None if is_read else loop.call_later(_PATIENCE_SECONDS, self._put_first, own)
            try:
                while self._is_locked or self._waiting[0] is not own:
                    own.clear()
                    await own.wait()
            except asyncio.CancelledError:
                self._waiting.remove(own)
                if not self._is_locked:
                    self._wake()
                raise
            finally:
                if timer is not None:
                    timer.cancel()
            self._waiting.popleft()
        self._is_locked = True

    def _put_first(self, event: asyncio.Event) -> None:
        self._waiting.remove(event)
        self._waiting.appendleft(event)
        event.set()

    def release(self) -> None:
        self._is_locked = False
        if self._waiting:
            self._wake()

    def _wake(self) -> None:
        asleep = (event for event in islice(self._waiting, _MAX_AWAKE) if not event.is_set())
        for event in islice(asleep, 2):
            event.set()


@dataclass(slots=True)
class Durations:
    """How long the state machine has needed, to estimate a snapshot and an undo.

    All values are seconds. Only the methods of this class change them.
    """

    #: For how long the latest snapshot stopped `apply`, and how long it took in total. None if that
    #: is not known.
    stall: float | None = None
    snapshot: float | None = None
    #: The time in `apply` and `migrate` since the last snapshot or restore.
    apply: float = 0.0
    #: The duration of the last restore.
    restore: float = 0.0

    @property
    def expected_snapshot(self) -> float:
        """An estimate for the next snapshot, or 0."""
        return self.snapshot or self.stall or 0.0

    @property
    def expected_undo(self) -> float:
        return self.apply + max(self.restore, self.snapshot or 0.0)

    def on_applied(self, seconds: float) -> None:
        self.apply += seconds

    def on_restored(self, seconds: float) -> None:
        self.apply = 0.0
        self.restore = seconds

    def on_snapshot_begun(self) -> None:
        self.apply = 0.0

    def on_stall(self, seconds: float) -> None:
        self.stall = seconds

    def on_snapshot(self, seconds: float) -> None:
        self.snapshot = seconds

    def estimate_stall(self, seconds: float) -> None:
        """Use the stall of another member, or of an earlier process, until one is measured."""
        if self.stall is None and seconds:
            self.stall = seconds

    def forget_snapshot(self) -> None:
        """Drop the times of the first state, which say nothing about a state that has grown."""
        self.stall = None
        self.snapshot = None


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
