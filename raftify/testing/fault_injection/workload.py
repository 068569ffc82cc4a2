"""The interface between a fault run and the state machine under test.

A program describes its state machine in a subclass of `Workload`. `KeyValueWorkload` is the
default: a key-value store with queues, in four implementations of `Store`.
"""

from __future__ import annotations

import asyncio
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Sequence
from random import Random
from typing import Any, BinaryIO

from raftify.state_machine import AbstractStateMachine, BinaryWriter, StreamingStateMachine
from raftify.testing.history.history import History
from raftify.testing.history.models import FifoQueue, KeyValue, Model

#: Seconds that `SlowStore` takes for each entry.
_SLOW_SECONDS = 0.004
_KEYS = ("x", "y", "z")
_QUEUES = ("q", "r")
_QUEUE_OPERATIONS = frozenset({"enqueue", "dequeue", "empty"})


class Workload(ABC):
    """Defines the state machine, the operations of the clients, and the models of their results.

    An operation can be any value that the `Model` of its history accepts as input. Clients propose
    a write as the entry that `encode` returns. A read inspects a state machine in `Raft.read`.
    """

    #: Some nodes reject larger proposals, which tests this limit. Most proposals must be smaller.
    max_proposal_bytes: int = 4 << 20

    @abstractmethod
    def state_machine(self, random: Random) -> AbstractStateMachine:
        """Return a new, empty state machine.

        The nodes of a run may have different implementations, chosen by `random`, if these return
        the same results.
        """

    @abstractmethod
    def draw_write(self, random: Random, number: int) -> Any:
        """Return a random write operation. `number` is unique, and can make its value unique."""

    @abstractmethod
    def draw_read(self, random: Random) -> Any:
        """Return a random read operation, or None if the workload has no reads."""

    @abstractmethod
    def encode(self, operation: Any, number: int) -> Any:
        """Return the entry or the bytes for `operation`. Clients also propose some of the reads."""

    def decode(self, operation: Any, result: Any) -> Any:
        """Return the result of `apply` or `query` in the form of the model, by default as it is."""
        return result

    @abstractmethod
    def read(self, machine: AbstractStateMachine, operation: Any) -> Any:
        """Return the result of the read `operation` from the current state of `machine`."""

    def encode_query(self, operation: Any) -> Any:
        """Return the argument of `query` for the read `operation`.

        Returns None, the default, if the state machine has no `query`.
        """
        return None

    @abstractmethod
    def models(self, history: History) -> Sequence[tuple[Model[Any], History]]:
        """Split `history` into parts that are checked separately, each with its model."""

    def state(self, machine: AbstractStateMachine) -> object:
        """Return the value that must be equal on all nodes after recovery."""
        return machine.encode()

    def applied(self, machine: AbstractStateMachine) -> Iterable[Hashable] | None:
        """Return the numbers of all writes that `machine` has applied, in this order.

        With these numbers, the run checks that no acknowledged write is lost, no rejected write was
        applied, and no write was applied twice. Returns None, the default, to omit these checks.
        """
        return None


# -- the default workload --------------------------------------------------------------------


class KeyValueWorkload(Workload):
    """Operations on a few keys and queues that all clients share."""

    #: Smaller than some of the proposals, see `encode`.
    max_proposal_bytes = 2500

    def state_machine(self, random: Random) -> AbstractStateMachine:
        return random.choice([Store, CoroutineStore, SlowStore, StreamedStore])()

    def draw_write(self, random: Random, number: int) -> Any:
        key, queue = random.choice(_KEYS), random.choice(_QUEUES)
        operations = [
            KeyValue.put(key, number),
            KeyValue.put(key, number),
            KeyValue.cas(key, random.randrange(max(number - 20, 0), number + 1), number),
            KeyValue.cas(key, None, number),
            FifoQueue.enqueue(queue, number),
            FifoQueue.enqueue(queue, number),
            FifoQueue.dequeue(queue),
        ]
        if random.random() < 0.03:
            return KeyValue.delete(key)
        return random.choice(operations)

    def draw_read(self, random: Random) -> Any:
        if random.random() < 0.8:
            return KeyValue.get(random.choice(_KEYS))
        return FifoQueue.empty(random.choice(_QUEUES))

    def encode(self, operation: Any, number: int) -> bytes:
        # A few proposals exceed the limits of messages, Readies and snapshot chunks.
        padding = b" " * 3000 if number % 23 == 0 else b""
        return json.dumps([number, operation]).encode() + padding

    def decode(self, operation: Any, result: bytes) -> Any:
        return json.loads(result)

    def read(self, machine: AbstractStateMachine, operation: Any) -> Any:
        assert isinstance(machine, Store)
        return machine.read(operation)

    def encode_query(self, operation: Any) -> bytes:
        return json.dumps(operation).encode()

    def models(self, history: History) -> Sequence[tuple[Model[Any], History]]:
        queues = History(
            operation for operation in history if operation.input[0] in _QUEUE_OPERATIONS
        )
        keys = History(
            operation for operation in history if operation.input[0] not in _QUEUE_OPERATIONS
        )
        return [(KeyValue(), keys), (FifoQueue(), queues)]

    def applied(self, machine: AbstractStateMachine) -> Iterable[Hashable]:
        assert isinstance(machine, Store)
        return machine.applied


class Store(AbstractStateMachine):
    """Stores keys, queues, and the numbers of all applied operations. Runs in a thread."""

    def __init__(self) -> None:
        self.keys: dict[str, Any] = {}
        self.queues: dict[str, list[Any]] = {}
        self.applied: list[int] = []

    def execute(self, number: int, operation: Sequence[Any]) -> Any:
        """Execute an operation from the log and return its result."""
        self.applied.append(number)
        match operation:
            case ["put", key, value]:
                self.keys[key] = value
            case ["cas", key, expected, value]:
                if self.keys.get(key) != expected:
                    return False
                self.keys[key] = value
                return True
            case ["delete", key]:
                return self.keys.pop(key, None) is not None
            case ["enqueue", queue, item]:
                self.queues.setdefault(queue, []).append(item)
            case ["dequeue", queue]:
                items = self.queues.get(queue)
                return items.pop(0) if items else None
            case _:
                return self.read(operation)
        return None

    def read(self, operation: Sequence[Any]) -> Any:
        """Return the result of a read-only operation."""
        kind, name = operation
        return self.keys.get(name) if kind == "get" else not self.queues.get(name)

    def apply(self, data: bytes) -> bytes:
        number, operation = json.loads(data)
        return json.dumps(self.execute(number, operation)).encode()

    def query(self, data: bytes) -> bytes:
        return json.dumps(self.read(json.loads(data))).encode()

    def encode(self) -> bytes:
        return json.dumps([self.keys, self.queues, self.applied], sort_keys=True).encode()

    def digest(self) -> bytes:
        return self.encode()

    def load(self, data: bytes) -> None:
        """Replace the state with the one that `encode` returned as `data`."""
        self.keys, self.queues, self.applied = json.loads(data)

    def snapshot(self) -> bytes:
        return self.encode()

    def restore(self, data: bytes) -> None:
        self.load(data)


class CoroutineStore(Store):
    """A `Store` with coroutines, which run on the event loop."""

    async def apply(self, data: bytes) -> bytes:  # type: ignore[override]  # may be async
        return super().apply(data)

    async def snapshot(self) -> bytes:  # type: ignore[override]  # may be async
        return self.encode()

    async def restore(self, data: bytes) -> None:  # type: ignore[override]  # may be async
        self.load(data)


class SlowStore(CoroutineStore):
    """A `CoroutineStore` that sleeps at each entry, so that other tasks run within a batch."""

    async def apply(self, data: bytes) -> bytes:  # type: ignore[override]  # may be async
        await asyncio.sleep(_SLOW_SECONDS)
        return await super().apply(data)


class StreamedStore(StreamingStateMachine, Store):
    """A `Store` that writes its snapshots to a file in small parts, and reads them from a file.

    It applies further entries meanwhile.
    """

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], None]:
        data = self.encode()

        def write() -> None:
            for start in range(0, len(data), 100):
                file.write(data[start : start + 100])

        return write

    def read_snapshot(self, file: BinaryIO) -> None:
        self.load(file.read())

    def snapshot(self) -> bytes:
        return self.encode()

    def restore(self, data: bytes) -> None:
        self.load(data)
