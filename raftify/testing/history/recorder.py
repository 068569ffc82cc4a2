"""Records the operations of clients: in a simulation, in threads, or in several processes."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Hashable
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TextIO

from raftify.concurrency.event_loop import monotonic
from raftify.errors import NodeStopped, PeerUnreachable, Rejected
from raftify.errors.arguments import user_path
from raftify.testing.history.history import History, Operation, Outcome, call_line, return_line

#: Exceptions that guarantee that the operation had no effect and will not have one later.
NO_EFFECT_ERRORS = (Rejected, PeerUnreachable, NodeStopped)


class Recorder:
    """Records operations as a `History`. Thread-safe; any number of clients can share a recorder.

    All recorded times differ, even if the clock has a low resolution. An operation that follows
    another one is therefore never treated as concurrent with it.

    Example:
        recorder = Recorder()
        with recorder.call("client 1", KeyValue.get("x")) as call:
            call.ok(await client.get("x"))
        check(recorder.history(), KeyValue()).assert_linearizable()

    Args:
        clock: returns the current time in seconds. Histories can be merged only if their recorders
            used the same clock. `time.monotonic` is the same for all processes of a Linux machine.
            In a simulation, pass the simulated clock.
        journal: a file to which each event is written immediately, so that the history survives a
            killed process. Read it with `History.load`.
        no_effect_errors: exceptions that guarantee that an operation had no effect. After any other
            exception its outcome is unknown.
    """

    def __init__(
        self,
        clock: Callable[[], float] = monotonic,
        journal: Path | str | None = None,
        no_effect_errors: tuple[type[BaseException], ...] = NO_EFFECT_ERRORS,
    ) -> None:
        self.no_effect_errors = no_effect_errors
        self._clock = clock
        self._last_time = -math.inf
        self._calls: list[Call] = []
        self._lock = threading.Lock()
        self._journal: TextIO | None = None
        if journal is not None:
            self._journal = user_path("journal", journal).open("w", encoding="utf-8", buffering=1)

    def call(self, client: Hashable, request: Any) -> Call:
        """Record that `client` calls `request` now.

        The caller must record the end of the operation with a method of the returned `Call`.
        """
        with self._lock:
            call = Call(self, len(self._calls), client, request, self._now())
            if self._journal is not None:
                print(call_line(call.number, client, request, call.called), file=self._journal)
            self._calls.append(call)
            return call

    def end(self, call: Call, outcome: Outcome, output: Any = None) -> None:
        """Record that `call` ended now. Called by the methods of `Call`.

        Raises:
            ValueError: the end of `call` was already recorded.
        """
        with self._lock:
            if call.returned is not None:
                raise ValueError(
                    f"the end of {call.input!r} by {call.client!r} was already recorded"
                )
            now = self._now()
            if self._journal is not None:
                print(return_line(call.number, outcome, output, now), file=self._journal)
            call.returned, call.outcome, call.output = now, outcome, output

    def history(self) -> History:
        """Return all operations recorded so far. Those without an end have an unknown outcome."""
        with self._lock:
            return History(call.operation() for call in self._calls)

    def close(self) -> None:
        """Close the journal, if there is one."""
        if self._journal is not None:
            self._journal.close()

    def _now(self) -> float:
        self._last_time = max(self._clock(), math.nextafter(self._last_time, math.inf))
        return self._last_time


class Call:
    """A started operation. Record its end with `ok`, `failed` or `unknown`, or use it as a context
    manager:

        with recorder.call("client 1", KeyValue.get("x")) as call:
            call.ok(await client.get("x"))

    If the block ends without recording an outcome, the operation succeeded with the output None. If
    the block raises an exception, the outcome is failed or unknown (see `Recorder`), and the
    exception propagates.
    """

    def __init__(
        self, recorder: Recorder, number: int, client: Hashable, request: Any, called: float
    ) -> None:
        self.number = number
        self.client = client
        self.input = request
        self.called = called
        self.output: Any = None
        self.returned: float | None = None
        self.outcome = Outcome.UNKNOWN
        self._recorder = recorder

    def ok(self, output: Any = None) -> None:
        """Record that the operation took effect and returned `output`."""
        self._recorder.end(self, Outcome.OK, output)

    def failed(self) -> None:
        """Record that the operation had no effect and will not have one later."""
        self._recorder.end(self, Outcome.FAILED)

    def unknown(self) -> None:
        """Record that the operation may take effect at any time after its call, or never."""
        self._recorder.end(self, Outcome.UNKNOWN)

    def operation(self) -> Operation:
        """Return the operation in its current state."""
        return Operation(
            self.client, self.input, self.output, self.called, self.returned, self.outcome
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self.returned is not None:
            return
        if error is None:
            self.ok()
        elif isinstance(error, self._recorder.no_effect_errors):
            self.failed()
        else:
            self.unknown()
