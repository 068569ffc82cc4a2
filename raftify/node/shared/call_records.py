"""CallRecords: which methods of the program have failed or were slow, for the log and the status.

A failed `query` reaches only its caller, and a slow `digest` looks like a slow cluster. An operator
needs the name of the method. So each call reports its duration and its exception to this object,
and `HealthMonitor` turns the faults into warnings.

Example: `digest` takes 2 s. At its next check, the monitor takes the fault "`digest` has taken
2.0 s". It logs the text, and `status` shows it until the method has had no fault for a minute.

Invariants:

- Any thread can record. Only the event loop takes the faults.
- A text has the class and the place of an exception, but not its message. The message can quote the
  state or a request, and each client can read the status.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from typing import Final

from raftify.errors.tracebacks import place_of

#: A call counts as slow after these seconds.
SLOW_SECONDS: Final = 1.0
#: The exceptions that count as the failure of a method. The last two are no `Exception`, so they
#: would end the task or the event loop without an error. See `raise_if_cancelled`.
FAILURES: Final = (Exception, asyncio.CancelledError, SystemExit)


def raise_if_cancelled(error: BaseException) -> None:
    """Raise `error` if it is the cancellation of the current task.

    Any other CancelledError is a failure of the method: it has awaited a task that was cancelled.
    """
    task = asyncio.current_task()
    if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
        raise error


def refuse_generator(result: object) -> None:
    """Raise TypeError if a method has returned a generator, because its body has not run."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("it returned a generator, so its body has not run. Remove its `yield`")


class CallRecords:
    """The durations and the faults of the program's methods, by the name of the method."""

    def __init__(self, clock: Callable[[], float]) -> None:
        #: Returns the time in seconds, on any thread.
        self.clock = clock
        #: The duration of the last call.
        self.seconds: dict[str, float] = {}
        self._faults: dict[str, str] = {}

    def record_end(self, name: str, start: float) -> None:
        """Record that a call has ended. `start` is the value of `clock` at its start."""
        seconds = self.seconds[name] = self.clock() - start
        if seconds > SLOW_SECONDS:
            self.record_fault(name, f"has taken {seconds:.1f} s, and other work has waited for it")

    def record_failure(self, name: str, error: BaseException) -> None:
        # Each query can fail, and the search for the place takes long.
        if name not in self._faults:
            place = place_of(error)
            self.record_fault(name, f"has raised {type(error).__name__}{place and f' at {place}'}")

    def record_fault(self, name: str, text: str) -> None:
        """Record a fault. `text` follows the name of the method in a sentence."""
        self._faults[name] = f"`{name}` of the program {text}"

    def take_faults(self) -> Iterator[tuple[str, str]]:
        """Remove and yield the name and the text of each fault since the last call."""
        for name in list(self._faults):
            yield name, self._faults.pop(name)
