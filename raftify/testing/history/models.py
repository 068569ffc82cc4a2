"""Models of sequential objects: the specification that a history is checked against."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, Generic, TypeVar, cast

from raftify.testing.history.history import Operation, Outcome, check_hashable

ModelState = TypeVar("ModelState", bound=Hashable)


class Effect(Enum):
    """How the state after an operation depends on the state before it."""

    #: The operation does not change the state, like a read.
    NONE = "none"
    #: A blind write: the new state does not depend on the old one, like after a put.
    BLIND = "blind"
    #: The new state depends on the old one, or the dependency is unknown.
    DEPENDENT = "dependent"


class Model(ABC, Generic[ModelState]):
    """A sequential object: it executes one request after the other and returns an output for each.

    Subclasses implement `initial` and `apply`. States and requests must be immutable and hashable:
    strings, numbers, tuples, frozensets, frozen dataclasses.

    Example:
        class Counter(Model[int]):
            def initial(self) -> int:
                return 0

            def apply(self, state: int, request: Any) -> tuple[int, Any]:
                match request:
                    case ("add", amount):
                        return state + amount, state + amount
                    case ("read",):
                        return state, state
                raise ValueError(request)
    """

    @abstractmethod
    def initial(self) -> ModelState:
        """Return the initial state, or that of one partition if the model has partitions."""

    @abstractmethod
    def apply(self, state: ModelState, request: Any) -> tuple[ModelState, Any]:
        """Return the state after `request` and its output. Must not modify `state`."""

    def agrees(self, expected: Any, output: Any) -> bool:
        """Return True if a client's `output` matches the output that `apply` returned."""
        return bool(expected == output)

    def partition_of(self, request: Any) -> Hashable:
        """Return the partition that `request` uses. Default: the object has only one partition.

        Partitions must be independent of each other, like the keys of a key-value store. They are
        checked separately, because a history is linearizable if and only if each partition is
        (Herlihy and Wing 1990, theorem 1). This makes the check much faster.
        """
        return None

    def effect(self, request: Any) -> Effect:
        """Return how the state after `request` depends on the state before it.

        This is an optimization for histories with many operations of unknown outcome.
        """
        return Effect.DEPENDENT

    def infer_constraints(self, operations: Sequence[Operation]) -> Constraints:
        """Infer constraints from all operations of one partition.

        This is an optimization that reduces the search. The constraints must be certain.
        """
        return unconstrained(operations)

    def describe_request(self, request: Any) -> str:
        """Format `request` for explanations and diagrams."""
        if isinstance(request, tuple) and request and isinstance(request[0], str):
            return f"{request[0]}({', '.join(str(argument) for argument in request[1:])})"
        return str(request)

    def describe_output(self, request: Any, output: Any) -> str:
        """Format the `output` of `request` for explanations and diagrams."""
        return str(output)

    def describe_state(self, state: ModelState) -> str:
        """Format `state` for explanations and diagrams."""
        return str(state)


#: The value of a key, or None if the key does not exist.
Value = Any
_EFFECTS = {"get": Effect.NONE, "put": Effect.BLIND, "delete": Effect.BLIND}


class KeyValue(Model[Value]):
    """A key-value store. Each key is a partition, so each key is an independent register.

    The static methods create the requests. Their docstrings specify the output.
    """

    @staticmethod
    def get(key: Hashable) -> tuple[Any, ...]:
        """Read a key. Output: its value, or None if it does not exist."""
        return ("get", key)

    @staticmethod
    def put(key: Hashable, value: Value) -> tuple[Any, ...]:
        """Set a key to `value`. Output: None."""
        return ("put", key, value)

    @staticmethod
    def append(key: Hashable, value: Value) -> tuple[Any, ...]:
        """Append `value` to the value of a key with `+`, or set it if the key does not exist.

        Output: None.
        """
        return ("append", key, value)

    @staticmethod
    def delete(key: Hashable) -> tuple[Any, ...]:
        """Delete a key. Output: True if it existed."""
        return ("delete", key)

    @staticmethod
    def cas(key: Hashable, expected: Value, value: Value) -> tuple[Any, ...]:
        """Compare and set: set a key to `value` if its current value is `expected`.

        If `expected` is None, the key must not exist. Output: True if the key was set.
        """
        return ("cas", key, expected, value)

    def initial(self) -> Value:
        return None

    def partition_of(self, request: Any) -> Hashable:
        match request:
            case (str(), key, *_):
                return cast("Hashable", key)
        raise _unknown_key_value_request(request)

    def effect(self, request: Any) -> Effect:
        return _EFFECTS.get(request[0], Effect.DEPENDENT)

    def apply(self, state: Value, request: Any) -> tuple[Value, Any]:
        match request:
            case ("get", _):
                return state, state
            case ("put", _, value):
                return value, None
            case ("append", _, value):
                return value if state is None else state + value, None
            case ("delete", _):
                return None, state is not None
            case ("cas", _, expected, value):
                return (value, True) if state == expected else (state, False)
        raise _unknown_key_value_request(request)

    def infer_constraints(self, operations: Sequence[Operation]) -> Constraints:
        """Infer the latest time at which each write took effect from the reads of its value.

        This requires that no value was written twice and that there are no appends.
        """
        for operation in operations:
            check_hashable(operation.output, operation)
        writes: dict[Value, Operation] = {}
        for operation in operations:
            match operation.input:
                case ("append", *_):
                    return unconstrained(
                        operations
                    )  # several operations wrote the value that is read
                case ("put", _, value) | ("cas", _, _, value) if operation.output is not False:
                    if value is None or value in writes:
                        return unconstrained(operations)
                    writes[value] = operation
        latest_effect: dict[Value, float] = {}
        for operation in operations:
            value = _value_found(operation)
            if value is None:
                continue
            if value not in writes:
                return replace(unconstrained(operations), impossible=operation)
            latest_effect[value] = min(operation.ends, latest_effect.get(value, math.inf))
        return Constraints(
            [_write_window(operation, writes, latest_effect) for operation in operations]
        )


def _value_found(operation: Operation) -> Value:
    """Return the value that the key had when `operation` took effect, or None if unknown."""
    if operation.outcome is Outcome.OK:
        match operation.input:
            case ("get", _):
                return operation.output
            case ("cas", _, expected, _) if operation.output is True:
                return expected
    return None


def _write_window(
    operation: Operation, writes: Mapping[Value, Operation], latest_effect: Mapping[Value, float]
) -> Window:
    value = operation.input[-1]
    if operation.input[0] in {"put", "cas"} and writes.get(value) is operation:
        return limited_window(operation, operation.called, latest_effect.get(value, math.inf))
    return Window(operation, operation.called, operation.ends)


def _unknown_key_value_request(request: Any) -> ValueError:
    return ValueError(
        f"unknown key-value request {request!r}; create requests with the methods of KeyValue"
    )


Items = tuple[Any, ...]


class FifoQueue(Model[Items]):
    """Named first-in-first-out queues. Each queue is a partition.

    The static methods create the requests. Their docstrings specify the output.
    """

    @staticmethod
    def enqueue(queue: Hashable, item: Any) -> tuple[Any, ...]:
        """Add `item` at the end. Output: None."""
        return ("enqueue", queue, item)

    @staticmethod
    def dequeue(queue: Hashable) -> tuple[Any, ...]:
        """Remove the first item. Output: the item, or None if the queue is empty."""
        return ("dequeue", queue)

    @staticmethod
    def empty(queue: Hashable) -> tuple[Any, ...]:
        """Test whether the queue is empty. Output: True or False."""
        return ("empty", queue)

    def initial(self) -> Items:
        return ()

    def partition_of(self, request: Any) -> Hashable:
        match request:
            case (str(), queue, *_):
                return cast("Hashable", queue)
        raise _unknown_queue_request(request)

    def effect(self, request: Any) -> Effect:
        return Effect.NONE if request[0] == "empty" else Effect.DEPENDENT

    def apply(self, state: Items, request: Any) -> tuple[Items, Any]:
        match request:
            case ("enqueue", _, item):
                return (*state, item), None
            case ("dequeue", _):
                return (state[1:], state[0]) if state else (state, None)
            case ("empty", _):
                return state, not state
        raise _unknown_queue_request(request)

    def infer_constraints(self, operations: Sequence[Operation]) -> Constraints:
        """Infer the order of the enqueues from the order of the dequeues.

        This requires that no item was enqueued twice.
        """
        for operation in operations:
            check_hashable(operation.output, operation)
        enqueues: dict[Any, Operation] = {}
        dequeues: dict[Any, Operation] = {}
        for operation in operations:
            if operation.input[0] == "enqueue":
                item = operation.input[2]
                if item is None or item in enqueues:
                    return unconstrained(operations)  # a dequeue cannot be matched to one enqueue
                enqueues[item] = operation
        for operation in operations:
            if operation.input[0] == "dequeue" and operation.output is not None:
                if operation.output not in enqueues or operation.output in dequeues:
                    return replace(unconstrained(operations), impossible=operation)
                dequeues[operation.output] = operation
        return DequeueOrder(operations, enqueues, dequeues).constraints()


def _unknown_queue_request(request: Any) -> ValueError:
    return ValueError(
        f"unknown queue request {request!r}; create requests with the methods of FifoQueue"
    )


@dataclass(frozen=True, slots=True)
class Window:
    """The time in which an operation can take effect: from `called` to `ends`.

    Args:
        operation: the operation that the search places.
        called: the earliest time at which it can take effect.
        ends: the latest time; infinity if the operation may never take effect.
        original: the recorded operation, if `operation` is a simplified copy of it with the same
            output in every order.
    """

    operation: Operation
    called: float
    ends: float
    original: Operation | None = None

    @property
    def is_certain(self) -> bool:
        """True if the operation certainly took effect."""
        return self.ends < math.inf


@dataclass(frozen=True, slots=True)
class Constraints:
    """What a model can infer from the operations of one partition before the search.

    Args:
        windows: one for each operation, as narrow as can be proven.
        is_possible: returns False if a state that was just reached cannot lead to the recorded
            outputs. Returns True in case of doubt.
        impossible: an operation whose output no correct object could have returned, or None.
    """

    windows: Sequence[Window]
    is_possible: Callable[[Any], bool] = lambda _state: True
    impossible: Operation | None = None


def unconstrained(operations: Iterable[Operation]) -> Constraints:
    """Return constraints that use only the call and return times."""
    return Constraints(
        [Window(operation, operation.called, operation.ends) for operation in operations]
    )


def limited_window(operation: Operation, called: float, ends: float) -> Window:
    """Return the window from `called` to `ends`, limited to the operation's own call and return.

    If the result would be empty, the inferred bounds contradict the outputs, and the history is not
    linearizable. In that case return the window between call and return: the search then finds and
    reports the violation.
    """
    narrow = Window(operation, max(operation.called, called), min(operation.ends, ends))
    if narrow.called > narrow.ends:
        return Window(operation, operation.called, operation.ends)
    return narrow


#: Replaces all items that no client is known to have dequeued.
_NOT_DEQUEUED = object()


class DequeueOrder:
    """Constraints that follow from the order in which items left one FIFO queue.

    Args:
        operations: all operations of the queue.
        enqueues: the enqueue of each item. All items differ.
        dequeues: the successful dequeue of each item that a client received.
    """

    def __init__(
        self,
        operations: Sequence[Operation],
        enqueues: Mapping[Any, Operation],
        dequeues: Mapping[Any, Operation],
    ) -> None:
        self._operations = operations
        self._enqueues = enqueues
        self._dequeues = dequeues
        self._unknown_dequeues = sorted(
            operation.called
            for operation in operations
            if operation.input[0] == "dequeue" and operation.outcome is Outcome.UNKNOWN
        )

    def constraints(self) -> Constraints:
        latest, earliest = self._latest(), self._earliest()
        windows = []
        for operation in self._operations:
            match operation.input:
                case ("enqueue", _, item) if item in self._dequeues:
                    windows.append(limited_window(operation, earliest[item], latest[item]))
                case ("dequeue", _) if operation.output is not None:
                    windows.append(
                        limited_window(
                            operation, self._enqueues[operation.output].called, operation.ends
                        )
                    )
                case ("enqueue", queue, _):
                    # No client received this item. All such items are interchangeable, so the
                    # search treats them as equal.
                    simplified = replace(operation, input=("enqueue", queue, _NOT_DEQUEUED))
                    windows.append(
                        Window(simplified, operation.called, operation.ends, original=operation)
                    )
                case _:
                    windows.append(Window(operation, operation.called, operation.ends))
        return Constraints(windows, self.is_possible)

    def _latest(self) -> dict[Any, float]:
        """Return the latest time at which each item can have been enqueued.

        An item is enqueued before its own dequeue, and before the enqueue of every item that was
        dequeued after it.
        """
        bounds = {
            item: min(self._enqueues[item].ends, dequeue.ends)
            for item, dequeue in self._dequeues.items()
        }
        by_call = sorted(self._dequeues, key=lambda item: self._dequeues[item].called, reverse=True)
        by_end = sorted(self._dequeues, key=lambda item: self._dequeues[item].ends, reverse=True)
        latest, bound, position = {}, math.inf, 0
        for item in by_end:
            while position < len(by_call) and self._dequeues[item].precedes(
                self._dequeues[by_call[position]]
            ):
                bound = min(bound, bounds[by_call[position]])
                position += 1
            latest[item] = min(bounds[item], bound)
        return latest

    def _earliest(self) -> dict[Any, float]:
        """Return the earliest time at which each item can have been enqueued.

        An item is enqueued after every item that was dequeued before it.
        """
        by_call = sorted(self._dequeues, key=lambda item: self._dequeues[item].called)
        by_end = sorted(self._dequeues, key=lambda item: self._dequeues[item].ends)
        earliest, bound, position = {}, -math.inf, 0
        for item in by_call:
            while position < len(by_end) and self._dequeues[by_end[position]].precedes(
                self._dequeues[item]
            ):
                bound = max(bound, self._enqueues[by_end[position]].called)
                position += 1
            earliest[item] = max(self._enqueues[item].called, bound)
        return earliest

    def is_possible(self, items: tuple[Any, ...]) -> bool:
        """Return True if the last of `items` can be dequeued in time after the items before it."""
        dequeue = self._dequeues.get(items[-1]) if items else None
        if dequeue is None:
            return True
        not_dequeued = 0
        for item in items[:-1]:
            earlier = self._dequeues.get(item)
            if earlier is None:
                not_dequeued += 1
            elif dequeue.precedes(earlier):
                return False
        # Items that no client received must have been removed by dequeues of unknown outcome.
        return not_dequeued == 0 or (
            not_dequeued <= len(self._unknown_dequeues)
            and self._unknown_dequeues[not_dequeued - 1] <= dequeue.ends
        )
