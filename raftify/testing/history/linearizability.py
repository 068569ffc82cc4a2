"""The checks of a history: linearizability (Herlihy and Wing 1990), and single guarantees.

A history is linearizable if each operation can be assigned one moment between its call and its
return, such that the operations, executed in the order of these moments, return the recorded
outputs. An operation of unknown outcome may take effect at any moment after its call, or never. A
failed operation never takes effect. `check` decides this, with the search in `search.py`.

The other functions check single guarantees, such as the session guarantees of Terry et al. (1994).
They need no search and report a problem more clearly than `check`. Each function returns the
anomalies that it found. Pass them to `assert_no_anomalies` in a test:

    assert_no_anomalies(monotonic_reads(recorder.history()))

Every linearizable history passes these checks. Reads that are not linearizable, such as reads of
the local state, still provide some of the guarantees.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from raftify.concurrency.tasks import monotonic
from raftify.testing import CheckFailed
from raftify.testing.history.history import (
    History,
    Operation,
    Outcome,
    check_hashable,
    validate_operations,
)
from raftify.testing.history.models import Constraints, Model, unconstrained
from raftify.testing.history.search import (
    Budget,
    PartialLinearization,
    Search,
    SearchLimitExceeded,
    SearchResult,
    WitnessOrder,
)

#: Default limit for each partition. It suffices for histories of tens of thousands of operations.
#: Each step can use a few hundred bytes of memory.
MAX_STEPS = 1_000_000
#: Limit of the additional search that produces the explanation of a violation.
_EXPLANATION_STEPS = 20_000
#: Maximum number of operations that the explanation lists for each partial linearization.
_MAX_LISTED = 8

_NO_PHANTOM = "no phantom values"
Key = Hashable
Value = Any


def check(
    history: Iterable[Operation],
    model: Model[Any],
    *,
    write_order: Sequence[Operation] = (),
    max_steps: int = MAX_STEPS,
    max_seconds: float | None = None,
) -> Verdict:
    """Check whether `history` is linearizable with respect to `model`.

    The check uses the algorithm of Wing and Gong with the improvements of Lowe, and checks each
    partition of the model separately. Its duration is exponential in the number of concurrent
    operations in the worst case.

    Example:
        verdict = check(recorder.history(), KeyValue(), max_seconds=60)
        if not verdict:
            save_html("failure.html", verdict)
        verdict.assert_linearizable()

    Args:
        history: the operations, in any order.
        model: the specification of the object, such as `KeyValue()`.
        write_order: the writes in the order in which they took effect, if it is known, for example
            from a replicated log. The check tries this order first, which needs no search. It does
            not trust the order: a wrong one does not change the result.
        max_steps: how many times the model may be called for each partition. With this limit alone
            the result is reproducible.
        max_seconds: time limit for the whole check, by the real clock; None for no limit.

    Returns:
        A verdict, which is true only if the history is linearizable. `Verdict.explain` describes a
        violation.

    Raises:
        TypeError: the history has an element that is not an `Operation`, or a request, output or
            state is not hashable.
        ValueError: the model does not support a request.
    """
    deadline = None if max_seconds is None else monotonic() + max_seconds
    partitions, steps = [], 0
    writes_by_partition: dict[Hashable, list[Operation]] = {}
    for operation in validate_operations(write_order):
        writes_by_partition.setdefault(model.partition_of(operation.input), []).append(operation)
    for name, operations in _split_by_partition(history, model).items():
        budget = Budget(max_steps, deadline)
        found = _try_write_order(operations, writes_by_partition.get(name, ()), model, budget)
        partition = Partition(name, tuple(operations), found or _search(operations, model, budget))
        partitions.append(partition)
        steps += budget.used
        if partition.result is CheckResult.NOT_LINEARIZABLE:
            break
    return Verdict(model, tuple(partitions), steps)


class CheckResult(Enum):
    """The result of a linearizability check."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    #: The search reached its limit before it had tried all orders.
    INCONCLUSIVE = "inconclusive"


@dataclass(frozen=True, repr=False)
class Verdict:
    """The result of `check`. It is true only if the history is proven to be linearizable.

    Args:
        model: the model that the history was checked against.
        partitions: the results by partition. The check stops at the first partition that is not
            linearizable.
        steps: how many times the check called the model.
    """

    model: Model[Any]
    partitions: tuple[Partition, ...]
    steps: int

    @property
    def result(self) -> CheckResult:
        results = {partition.result for partition in self.partitions}
        for candidate in (CheckResult.NOT_LINEARIZABLE, CheckResult.INCONCLUSIVE):
            if candidate in results:
                return candidate
        return CheckResult.LINEARIZABLE

    @property
    def failed_partition(self) -> Partition | None:
        """The first partition that is not linearizable, or else the first inconclusive one.

        None if the history is linearizable.
        """
        matching = [partition for partition in self.partitions if partition.result is self.result]
        return None if self.result is CheckResult.LINEARIZABLE else matching[0]

    @property
    def start_time(self) -> float:
        """Time of the first call. Times in explanations and diagrams are relative to it."""
        return min(
            (
                operation.called
                for partition in self.partitions
                for operation in partition.operations
            ),
            default=0.0,
        )

    def __repr__(self) -> str:
        return (
            f"Verdict({self.result.value}, {len(self.partitions)} partitions, {self.steps} steps)"
        )

    def __bool__(self) -> bool:
        return self.result is CheckResult.LINEARIZABLE

    def explain(self) -> str:
        """Describe the result, with the longest partial linearizations if the check failed."""
        partition = self.failed_partition
        if partition is None:
            count = sum(len(partition.operations) for partition in self.partitions)
            return f"linearizable: {count} operations in {len(self.partitions)} partitions"
        name = "" if partition.name is None else f", partition {partition.name!r}"
        text = f"{self.result.value}{name} ({self.steps} steps)"
        if partition.result is CheckResult.INCONCLUSIVE:
            text += "; increase max_steps or max_seconds, or check a shorter history"
        lines = [
            text,
            _explain_partition(self.model, partition.operations, partition.found, self.start_time),
        ]
        return "\n".join([*lines, relative_to(self.start_time)]).rstrip()

    def assert_linearizable(self) -> None:
        """Raise an error unless the history is linearizable.

        Raises:
            NotLinearizable: the history is not linearizable. The message explains why.
            Inconclusive: the search reached its limit before it could decide.
        """
        if self.result is CheckResult.NOT_LINEARIZABLE:
            raise NotLinearizable(self)
        if self.result is CheckResult.INCONCLUSIVE:
            raise Inconclusive(self)


@dataclass(frozen=True)
class Partition:
    """The result for one independent part of the object, such as a key or a queue.

    Args:
        name: the partition, as returned by `Model.partition_of`.
        operations: the operations of the partition in the order of their calls, without the failed
            ones.
        found: a linearization, or the partial linearizations of a failed search.
    """

    name: Hashable
    operations: tuple[Operation, ...]
    found: SearchResult

    @property
    def result(self) -> CheckResult:
        if self.found.order is not None:
            return CheckResult.LINEARIZABLE
        return CheckResult.NOT_LINEARIZABLE if self.found.decided else CheckResult.INCONCLUSIVE


class LinearizabilityError(AssertionError):
    """Base class of the errors that `Verdict.assert_linearizable` raises.

    Args:
        verdict: the result of `check`. Pass it to `draw` or `save_html` for a diagram.
    """

    def __init__(self, verdict: Verdict) -> None:
        super().__init__(verdict.explain())
        self.verdict = verdict


class NotLinearizable(LinearizabilityError):
    """The history is not linearizable."""


class Inconclusive(LinearizabilityError):
    """The search reached its limit before it could decide whether the history is linearizable."""


def _split_by_partition(
    history: Iterable[Operation], model: Model[Any]
) -> dict[Hashable, list[Operation]]:
    partitions: dict[Hashable, list[Operation]] = {}
    for operation in History(history):
        check_hashable(operation.input, operation)
        if operation.outcome is not Outcome.FAILED:
            partitions.setdefault(model.partition_of(operation.input), []).append(operation)
    return partitions


def _try_write_order(
    operations: Sequence[Operation],
    write_order: Sequence[Operation],
    model: Model[Any],
    budget: Budget,
) -> SearchResult | None:
    """Return a linearization with the given order of writes; None if there is none."""
    if not write_order:
        return None
    try:
        order = WitnessOrder(operations, write_order, model, budget).linearization()
    except SearchLimitExceeded:
        return None
    return None if order is None else SearchResult(order, None, (), decided=True)


def _search(operations: Sequence[Operation], model: Model[Any], budget: Budget) -> SearchResult:
    """Search a linearization. If there is none, return partial linearizations as an explanation.

    The dead ends of the first search depend on the constraints that the model inferred, so they
    would not explain the violation to a reader. A second, short search without these constraints
    produces the explanation.
    """
    constraints = model.infer_constraints(operations)
    decided = True
    if constraints.impossible is None:
        found = Search(constraints, model, budget).run()
        if found.order is not None:
            return replace(found, order=_restore_requests(found.order, constraints, model))
        decided = found.decided
    explanation_budget = Budget(min(_EXPLANATION_STEPS, budget.steps), budget.until)
    explanation = Search(unconstrained(operations), model, explanation_budget).run()
    return replace(
        explanation,
        stuck=None
        if explanation.order is not None
        else explanation.stuck or constraints.impossible,
        decided=decided or explanation.decided,
    )


def _restore_requests(
    order: Iterable[tuple[Operation, Any]], constraints: Constraints, model: Model[Any]
) -> tuple[tuple[Operation, Any], ...]:
    """Replace simplified operations (see `Window.original`) by the recorded ones."""
    originals = {
        id(window.operation): window.original or window.operation for window in constraints.windows
    }
    state, steps = model.initial(), []
    for placed, _ in order:
        operation = originals[id(placed)]
        state, _ = model.apply(state, operation.input)
        steps.append((operation, state))
    return tuple(steps)


def _explain_partition(
    model: Model[Any], operations: Sequence[Operation], found: SearchResult, start: float
) -> str:
    """Explain why no linearization of a partition was found.

    Args:
        model: the sequential object.
        operations: all operations of the partition that did not fail.
        found: the result of the search; its `order` is None.
        start: time of the first call in the history. The times in the explanation are relative to
            it.
    """
    stuck = found.stuck
    if stuck is None:
        return "the search stopped before it reached the end of the first operation"
    lines = [f"no valid order includes {format_result(model, stuck, start)}"]
    if not found.decided:
        lines = [f"the search stopped at {format_result(model, stuck, start)}"]
    for number, partial in enumerate(found.dead_ends, 1):
        lines.append(
            f"partial linearization {number} has {len(partial.order)} of {len(operations)} "
            f"operations and ends in state {model.describe_state(partial.state)}"
        )
        omitted = len(partial.order) - _MAX_LISTED
        if omitted > 0:
            lines.append(f"    (the first {omitted} operations are omitted)")
        for position, (operation, state) in list(enumerate(partial.order, 1))[-_MAX_LISTED:]:
            after = model.describe_state(state)
            result = format_result(model, operation, start)
            lines.append(f"    {position:>4}. {result}, state {after}")
        reasons = _explain_dead_end(model, operations, stuck, partial, start)
        lines += [f"    {reason}" for reason in reasons]
    return "\n".join(lines)


def _explain_dead_end(
    model: Model[Any],
    operations: Sequence[Operation],
    stuck: Operation,
    partial: PartialLinearization,
    start: float,
) -> list[str]:
    """Return for each operation that could come next how its output differs from the model's."""
    lines = []
    for operation in _next_candidates(operations, stuck, partial):
        _, expected = model.apply(partial.state, operation.input)
        if not model.agrees(expected, operation.output):
            output = model.describe_output(operation.input, expected)
            lines.append(
                f"cannot continue with {format_result(model, operation, start)}: "
                f"the model returns {output}"
            )
    return lines


def _next_candidates(
    operations: Sequence[Operation], stuck: Operation, partial: PartialLinearization
) -> list[Operation]:
    """Return the successful operations that can follow `partial` according to their times."""
    placed_ids = {id(operation) for operation, _ in partial.order}
    return [
        operation
        for operation in operations
        if operation.outcome is Outcome.OK
        and id(operation) not in placed_ids
        and operation.called <= stuck.ends
    ]


def format_result(model: Model[Any], operation: Operation, start: float) -> str:
    """Format an operation with its client, output and times. Times are in seconds since `start`."""
    returned = "" if operation.returned is None else f"{operation.returned - start:.6f}"
    times = f"{operation.called - start:.6f} .. {returned}"
    return f"{operation.client}: {describe_operation(model, operation)} [{times}]"


def describe_operation(model: Model[Any], operation: Operation) -> str:
    """Format the request and the output of an operation."""
    request = model.describe_request(operation.input)
    if operation.outcome is Outcome.OK:
        return f"{request} -> {model.describe_output(operation.input, operation.output)}"
    return f"{request} -> {'?' if operation.outcome is Outcome.UNKNOWN else 'failed'}"


def relative_to(start: float) -> str:
    """Return a sentence that explains the times in an explanation, or "" if `start` is 0."""
    if not start:
        return ""
    return (
        f"times are in seconds since the first call, which was at {start:.6f} on the clients' clock"
    )


# -- single guarantees -----------------------------------------------------------------------


def read_your_writes(history: Iterable[Operation]) -> list[Anomaly]:
    """Find reads that return an older value than the client's own last successful write.

    A value is older than another one if its write ended before the write of the other one was
    called. A missing key counts as the oldest value, unless the history deletes the key.

    Args:
        history: operations of `KeyValue`, in any order.

    Raises:
        ValueError: a value is written to a key twice.
    """
    operations = History(history)
    writes = Writes(operations)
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
                        "read your writes",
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
    operations = History(history)
    writes = Writes(operations)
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
                        "monotonic reads",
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
    operations = History(history)
    writes = Writes(operations)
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
            "applied once", f"{request_id!r} was applied {len(places)} times, at positions {places}"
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
            "no lost writes",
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
            "no failed writes applied",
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
