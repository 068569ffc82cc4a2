"""The history of the operations that the clients of a system called, and how it is recorded.

A `History` is a sequence of `Operation` objects. A `Recorder` creates it: in a simulation, in
threads, or in several processes. It can also write a *journal*, which survives its process.

A journal has one JSON line for each call and one for each return. The call is written before the
operation starts, the return after it has ended. If the process is killed in between, the operation
therefore has an unknown outcome, which is correct.

Requests and outputs in a journal are None, bool, int, float, str, bytes, or tuples of these. JSON
lists are read as tuples. Bytes are written as `{"bytes": "<hexadecimal>"}`.
"""

from __future__ import annotations

import json
import math
import threading
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TextIO, overload

from raftify.concurrency.tasks import monotonic
from raftify.errors import NodeStopped, PeerUnreachable, Rejected
from raftify.errors.arguments import user_path

#: Exceptions that guarantee that the operation had no effect and will not have one later.
NO_EFFECT_ERRORS = (Rejected, PeerUnreachable, NodeStopped)


class Outcome(Enum):
    """The effect of an operation, as far as its client knows."""

    #: The operation took effect and returned its output.
    OK = "ok"
    #: The operation had no effect and will not have one later.
    FAILED = "failed"
    #: The operation may take effect at any time after its call, or never.
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation of one client.

    Args:
        client: the client that called the operation. Operations of one client may overlap; they
            then count as concurrent.
        input: the request, in the form that the model expects.
        output: the response; None unless `outcome` is OK.
        called: time of the call, in seconds. All clients must use the same clock.
        returned: time at which the client received the response or gave up; None if it did neither.
        outcome: whether the operation took effect.

    Raises:
        ValueError: `returned` is earlier than `called`, or None although the outcome is known.
    """

    client: Hashable
    input: Any
    output: Any
    called: float
    returned: float | None
    outcome: Outcome = Outcome.OK

    def __post_init__(self) -> None:
        if self.returned is None:
            if self.outcome is not Outcome.UNKNOWN:
                raise ValueError(
                    f"{self.input!r} never returned, so its outcome must be UNKNOWN, "
                    f"not {self.outcome.name}"
                )
        elif self.returned < self.called:
            raise ValueError(
                f"{self.input!r} returned at {self.returned}, before its call at {self.called}; "
                "all clients must use the same clock"
            )

    @property
    def ends(self) -> float:
        """The latest time at which the operation can take effect; infinity if its outcome is
        unknown.
        """
        if self.outcome is Outcome.UNKNOWN or self.returned is None:
            return math.inf
        return self.returned

    def precedes(self, other: Operation) -> bool:
        """Return True if this operation ended before `other` was called."""
        return self.ends < other.called


class History(Sequence[Operation]):
    """An immutable sequence of operations, sorted by the time of their calls.

    To merge histories whose clients used the same clock, call `History([*first, *second])`.

    Raises:
        TypeError: an element is not an `Operation`.
    """

    def __init__(self, operations: Iterable[Operation] = ()) -> None:
        self._operations = tuple(
            sorted(validate_operations(operations), key=lambda operation: operation.called)
        )

    @classmethod
    def load(cls, *journals: Path | str) -> History:
        """Load and merge the journals of several recorders or saved histories.

        Raises:
            ValueError: a journal is damaged. The message contains its path and the line.
            OSError: a journal cannot be read.
        """
        operations: list[Operation] = []
        for journal in journals:
            path = user_path("journal", journal)
            try:
                with path.open(encoding="utf-8") as lines:
                    operations += read_operations(lines)
            except ValueError as error:
                raise ValueError(f"{path}: {error}") from error
        return cls(operations)

    def save(self, path: Path | str) -> None:
        """Write the history to `path` as one journal.

        Raises:
            TypeError: a client, request or output has a type that a journal cannot contain.
            OSError: the file cannot be written.
        """
        user_path("path", path).write_text(
            "".join(f"{line}\n" for line in journal_lines(self)), encoding="utf-8"
        )

    @overload
    def __getitem__(self, index: int) -> Operation: ...
    @overload
    def __getitem__(self, index: slice) -> History: ...
    def __getitem__(self, index: int | slice) -> Operation | History:
        selected = self._operations[index]
        return selected if isinstance(selected, Operation) else History(selected)

    def __len__(self) -> int:
        return len(self._operations)

    def __iter__(self) -> Iterator[Operation]:
        return iter(self._operations)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, History) and self._operations == other._operations

    def __hash__(self) -> int:
        return hash(self._operations)

    def __repr__(self) -> str:
        return f"History({list(self._operations)!r})"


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


def validate_operations(history: Iterable[Any]) -> list[Operation]:
    """Return the operations of `history` as a list.

    Raises:
        TypeError: an element is not an `Operation`.
    """
    operations = list(history)
    for operation in operations:
        if not isinstance(operation, Operation):
            raise TypeError(
                f"{operation!r} is not an Operation; pass the result of `Recorder.history`, or "
                "create operations with Operation(client, input, output, called, returned)"
            )
    return operations


def check_hashable(value: Any, source: Any) -> None:
    """Raise an error if `value` is not hashable.

    Args:
        value: the value to check.
        source: the operation or model that contains the value, for the error message.

    Raises:
        TypeError: `value` is not hashable.
    """
    try:
        hash(value)
    except TypeError:
        raise TypeError(
            f"{value!r} of {source!r} is not hashable; use tuples instead of lists, frozensets "
            "instead of sets, tuples of pairs instead of dicts, and `frozen=True` for a dataclass"
        ) from None


# -- the journal -----------------------------------------------------------------------------


def call_line(number: int, client: Hashable, request: Any, time: float) -> str:
    """Return the journal line for the start of operation `number`, without a newline.

    Raises:
        TypeError: `client` or `request` cannot be written to a journal.
    """
    return json.dumps(
        {"call": number, "client": _to_json(client), "input": _to_json(request), "at": time}
    )


def return_line(number: int, outcome: Outcome, output: Any, time: float) -> str:
    """Return the journal line for the end of operation `number`, without a newline.

    Raises:
        TypeError: `output` cannot be written to a journal.
    """
    event = {"return": number, "outcome": outcome.value, "output": _to_json(output), "at": time}
    return json.dumps(event)


def journal_lines(operations: Iterable[Operation]) -> Iterator[str]:
    """Yield the journal lines of `operations`. `read_operations` is the inverse.

    Raises:
        TypeError: a client, request or output cannot be written to a journal.
    """
    for number, operation in enumerate(operations):
        yield call_line(number, operation.client, operation.input, operation.called)
        if operation.returned is not None:
            yield return_line(number, operation.outcome, operation.output, operation.returned)


def read_operations(lines: Iterable[str]) -> list[Operation]:
    """Return the operations of one journal, in the order of their calls.

    An incomplete last line is ignored, because a killed process can leave one.

    Raises:
        ValueError: another line is damaged, or a return has no call. The message contains the line
            number or the numbers of the operations.
    """
    complete = [line for line in lines if line.strip()]
    calls: dict[int, dict[str, Any]] = {}
    returns: dict[int, dict[str, Any]] = {}
    for line_number, line in enumerate(complete, 1):
        try:
            event = json.loads(line)
        except ValueError as error:
            if line_number == len(complete) and not line.endswith("\n"):
                break
            raise ValueError(f"line {line_number} is not valid JSON: {error}") from error
        try:
            (calls if "call" in event else returns)[_event_number(event)] = event
        except (KeyError, TypeError) as error:
            raise ValueError(
                f"line {line_number} is neither a call nor a return: {line.strip()}"
            ) from error
    unknown_calls = returns.keys() - calls.keys()
    if unknown_calls:
        raise ValueError(f"operations {sorted(unknown_calls)} have a return but no call")
    return [_operation_from_events(call, returns.get(number)) for number, call in calls.items()]


def _operation_from_events(call: dict[str, Any], end: dict[str, Any] | None) -> Operation:
    client, request, called = _from_json(call["client"]), _from_json(call["input"]), call["at"]
    if end is None:
        return Operation(client, request, None, called, None, Outcome.UNKNOWN)
    return Operation(
        client, request, _from_json(end["output"]), called, end["at"], Outcome(end["outcome"])
    )


def _event_number(event: dict[str, Any]) -> int:
    number = event["call"] if "call" in event else event["return"]
    if not isinstance(number, int) or not isinstance(event["at"], int | float):
        raise TypeError
    return number


def _to_json(value: Any) -> Any:
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, bytes):
        return {"bytes": value.hex()}
    if isinstance(value, tuple):
        return [_to_json(item) for item in value]
    raise TypeError(
        f"{value!r} cannot be written to a journal; use None, bool, int, float, str, bytes, "
        "or tuples of these"
    )


def _from_json(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(_from_json(item) for item in value)
    if isinstance(value, dict):
        return bytes.fromhex(value["bytes"])
    return value
