"""Checks of single guarantees, such as the session guarantees of Terry et al. (1994).

They need no search and report a problem more clearly than `check`. Each function returns the
anomalies that it found. Pass them to `assert_no_anomalies` in a test:

    assert_no_anomalies(monotonic_reads(recorder.history()))

Every linearizable history passes these checks. Reads that are not linearizable, such as reads of
the local state, still provide some of the guarantees.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import Any

from raftify.testing.errors import CheckFailed
from raftify.testing.history.history import Operation, Outcome, check_hashable, validate_operations

_APPLIED_ONCE = "applied once"
_NO_LOST_WRITES = "no lost writes"
_NO_FAILED_WRITES_APPLIED = "no failed writes applied"
_MONOTONIC_READS = "monotonic reads"
_NO_PHANTOM = "no phantom values"
_READ_YOUR_WRITES = "read your writes"


def read_your_writes(history: Iterable[Operation]) -> list[Anomaly]:
    """Find reads that return an older value than the client's own last successful write.

    A value is older than another one if its write ended before the write of the other one was
    called. A missing key counts as the oldest value, unless the history deletes the key.

    Args:
        history: operations of `KeyValue`, in any order.

    Raises:
        ValueError: a value is written to a key twice.
    """
    operations, writes = index_history(history)
    last_writes: dict[tuple[Hashable, Hashable], tuple[Operation, object]] = {}
    anomalies = []
    for operation in operations:
        result = _read_by(operation)
        if result is not None:
            key, value = result
            write, own_value = last_writes.get((operation.client, key), (None, None))
            if write and write.precedes(operation) and writes.is_older(key, value, write):
                anomalies.append(
                    Anomaly(
                        _READ_YOUR_WRITES,
                        f"client {operation.client!r} read {key!r} = {value!r} after it wrote "
                        f"{key!r} = {own_value!r}",
                        (write, operation),
                    )
                )
        written = _written_by(operation)
        if written is not None and operation.outcome is Outcome.OK:
            key, value = written
            last_writes[operation.client, key] = operation, value
    return anomalies


def monotonic_reads(history: Iterable[Operation]) -> list[Anomaly]:
    """Find reads that return an older value than an earlier read of the same client.

    A value is older than another one if its write ended before the write of the other one was
    called. A missing key counts as the oldest value, unless the history deletes the key.

    Args:
        history: operations of `KeyValue`, in any order.

    Raises:
        ValueError: a value is written to a key twice.
    """
    operations, writes = index_history(history)
    last_reads: dict[tuple[Hashable, Hashable], Operation] = {}
    anomalies = []
    for operation in operations:
        result = _read_by(operation)
        if result is None:
            continue
        key, value = result
        earlier = last_reads.get((operation.client, key))
        if earlier is not None and earlier.precedes(operation):
            _, earlier_value = _read_by(earlier) or result
            write = writes.of(key, earlier_value)
            if write is not None and earlier_value != value and writes.is_older(key, value, write):
                anomalies.append(
                    Anomaly(
                        _MONOTONIC_READS,
                        f"client {operation.client!r} read {key!r} = {value!r} after "
                        f"{key!r} = {earlier_value!r}",
                        (earlier, operation),
                    )
                )
        last_reads[operation.client, key] = operation
    return anomalies


def no_phantom(history: Iterable[Operation]) -> list[Anomaly]:
    """Find reads of values that no write can have produced.

    The write of a value must not have failed, and must have been called before the read ended.

    Args:
        history: operations of `KeyValue`, in any order.

    Raises:
        ValueError: a value is written to a key twice.
    """
    operations, writes = index_history(history)
    anomalies = []
    for operation in operations:
        result = _read_by(operation)
        if result is None or result[1] is None:
            continue
        key, value = result
        write = writes.of(key, value)
        what = f"a read returned {key!r} = {value!r}, "
        if write is None:
            anomalies.append(Anomaly(_NO_PHANTOM, f"{what}which was never written", (operation,)))
        elif write.outcome is Outcome.FAILED:
            anomalies.append(Anomaly(_NO_PHANTOM, f"{what}whose write failed", (write, operation)))
        elif operation.ends < write.called:
            anomalies.append(
                Anomaly(_NO_PHANTOM, f"{what}which was written later", (write, operation))
            )
    return anomalies


def applied_once(applied: Iterable[Hashable]) -> list[Anomaly]:
    """Find requests that a state machine applied more than once.

    Args:
        applied: the ids of the requests that one state machine applied, in order. Each request
            needs a unique id, such as a number that the client chose.
    """
    positions: dict[Hashable, list[int]] = {}
    for position, request_id in enumerate(applied, 1):
        positions.setdefault(request_id, []).append(position)
    return [
        Anomaly(
            _APPLIED_ONCE, f"{request_id!r} was applied {len(places)} times, at positions {places}"
        )
        for request_id, places in positions.items()
        if len(places) > 1
    ]


def no_lost_writes(
    history: Iterable[Operation],
    applied: Iterable[Hashable],
    identity: Callable[[Operation], Hashable],
) -> list[Anomaly]:
    """Find acknowledged writes that a state machine did not apply.

    Args:
        history: the operations, in any order.
        applied: the ids of all requests that one state machine applied, after all nodes have caught
            up.
        identity: returns the id of an operation in `applied`, or None for a read.
    """
    applied_ids = set(applied)
    return [
        Anomaly(
            _NO_LOST_WRITES,
            f"{identity(operation)!r} was acknowledged but not applied",
            (operation,),
        )
        for operation in validate_operations(history)
        if operation.outcome is Outcome.OK
        and identity(operation) is not None
        and identity(operation) not in applied_ids
    ]


def no_failed_writes_applied(
    history: Iterable[Operation],
    applied: Iterable[Hashable],
    identity: Callable[[Operation], Hashable],
) -> list[Anomaly]:
    """Find failed writes that a state machine applied nevertheless.

    Args:
        history: the operations, in any order.
        applied: the ids of all requests that one state machine applied, after all nodes have caught
            up.
        identity: returns the id of an operation in `applied`, or None for a read.
    """
    applied_ids = set(applied) - {None}
    return [
        Anomaly(
            _NO_FAILED_WRITES_APPLIED,
            f"{identity(operation)!r} failed but was applied",
            (operation,),
        )
        for operation in validate_operations(history)
        if operation.outcome is Outcome.FAILED and identity(operation) in applied_ids
    ]


@dataclass(frozen=True)
class Anomaly:
    """One violation of a guarantee.

    Args:
        check: the name of the guarantee.
        description: a sentence that describes the violation.
        operations: the operations that prove it. The last one shows the wrong result.
    """

    check: str
    description: str
    operations: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        operations = "".join(f"\n    {operation}" for operation in self.operations)
        return f"{self.check}: {self.description}{operations}"


def assert_no_anomalies(anomalies: Iterable[Anomaly]) -> None:
    """Raise an error if `anomalies` is not empty.

    Raises:
        CheckFailed: there are anomalies. The message lists them.
    """
    messages = [str(anomaly) for anomaly in anomalies]
    if messages:
        raise CheckFailed("\n".join(messages))


Key = Hashable
Value = Any


def _written_by(operation: Operation) -> tuple[Key, Value] | None:
    """Return the key and value that a request of `KeyValue` writes; the value None deletes."""
    match operation.input:
        case ("put", key, value):
            return key, value
        case ("cas", key, _, value) if operation.output is not False:
            return key, value
        case ("delete", key):
            return key, None
    return None


def _read_by(operation: Operation) -> tuple[Key, Value] | None:
    """Return the key and value that a request of `KeyValue` read; None is a missing key."""
    match operation.input:
        case ("get", key) if operation.outcome is Outcome.OK:
            return key, operation.output
    return None


class Writes:
    """An index of the writes in a history by key and value.

    Raises:
        ValueError: two operations write the same value to a key, so reads of it are ambiguous.
    """

    def __init__(self, history: Iterable[Operation]) -> None:
        self._by_value: dict[tuple[Key, Value], Operation] = {}
        #: Deleted keys. A missing value there does not prove that a read is stale.
        self._deleted: set[Key] = set()
        for operation in history:
            written = _written_by(operation)
            if written is None:
                continue
            check_hashable(written, operation)
            key, value = written
            if value is None:
                self._deleted.add(key)
                continue
            if written in self._by_value:
                raise ValueError(
                    f"{value!r} is written to {key!r} twice; these checks need unique values"
                )
            self._by_value[written] = operation

    def of(self, key: Key, value: Value) -> Operation | None:
        """Return the operation that wrote `value` to `key`, regardless of its outcome, or None."""
        check_hashable((key, value), "a read")
        return self._by_value.get((key, value))

    def is_older(self, key: Key, value: Value, than: Operation) -> bool:
        """Return True if `value` was certainly overwritten before the write `than` took effect."""
        if value is None:
            return key not in self._deleted
        write = self.of(key, value)
        return write is not None and write.precedes(than)


def index_history(history: Iterable[Operation]) -> tuple[list[Operation], Writes]:
    """Return the operations in the order of their calls, and an index of the writes.

    Raises:
        ValueError: a value is written to a key twice.
        TypeError: an element is not an `Operation`, or a value is not hashable.
    """
    operations = sorted(validate_operations(history), key=lambda operation: operation.called)
    return operations, Writes(operations)
