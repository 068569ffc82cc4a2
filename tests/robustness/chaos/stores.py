"""The same key-value store on both layers, so that one workload tests them.

A write is an entry of `Write`: a put or a compare-and-set, with the name of its client and a
number. Each layer stores the value and counts the write in one atomic change. The test compares
these counts with the acknowledgements, so it also finds a lost write whose value was overwritten.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, NamedTuple

from raftify import Raft
from raftify_objects import Node, State, Table, command
from tests.robustness.chaos.state_machine import Registers

#: How often each write was applied, by client and number.
Counts = Counter[tuple[str, int]]


class Request(NamedTuple):
    """A decoded entry of `Write`."""

    kind: str
    client: str
    number: int
    key: str
    value: str
    expected: str | None = None

    def succeeds(self, current: str | None) -> bool:
        return self.kind == "put" or current == self.expected

    @property
    def padding_bytes(self) -> int:
        """Makes some writes longer than a page, and a few too long for the tail file."""
        if self.number % 50 == 0:
            return 70_000
        return 9_000 if self.number % 5 == 0 else 0


class Layer(ABC):
    """The store on one member. All reads are linearizable, and use the state of this member."""

    raft: Raft[Any]

    @abstractmethod
    async def get(self, key: str) -> str | None:
        """Return the value of a key, or None if it does not exist."""

    @abstractmethod
    async def write(self, request: Request) -> bool:
        """Execute a write. Return False if it is a compare-and-set that found another value."""

    @abstractmethod
    async def dump(self) -> tuple[object, Counts]:
        """Return all data in a form whose `repr` is equal on all members, and the counts."""


class StateMachineLayer(Layer):
    """The state machine `Registers`."""

    def __init__(self, raft: Raft[Registers]) -> None:
        self.raft = raft

    async def get(self, key: str) -> str | None:
        return (await self._current()).values.get(key)

    async def write(self, request: Request) -> bool:
        entry = json.dumps(request) + " " * request.padding_bytes
        return await self.raft.propose(entry.encode()) == b"true"

    async def dump(self) -> tuple[object, Counts]:
        machine = await self._current()
        counts = Counts()
        for client, times in machine.times.items():
            counts.update({(client, number): n for number, n in enumerate(times) if n})
        return sorted(machine.values.items()), counts

    async def _current(self) -> Registers:
        await self.raft.read_index()
        machine: Registers = self.raft.state_machine()
        return machine


class Records(State):
    """The replicated class of `ObjectsLayer`."""

    values: Table[str, str]
    counts: Table[tuple[str, int], int]
    paddings: Table[str, bytes]

    @command
    def write(self, entry: str) -> bool:
        request = Request(*json.loads(entry))
        identity = (request.client, request.number)
        self.counts[identity] = self.counts.get(identity, 0) + 1
        self.paddings[request.client] = b"x" * request.padding_bytes
        if not request.succeeds(self.values.get(request.key)):
            return False
        self.values[request.key] = request.value
        return True


class ObjectsLayer(Layer):
    """The class `Records`, whose tables are in the file of the records."""

    def __init__(self, node: Node[Records]) -> None:
        self.raft = node.raft
        self._node = node

    async def get(self, key: str) -> str | None:
        return await self._node.read(lambda records: records.values.get(key))

    async def write(self, request: Request) -> bool:
        return await self._node.call(Records.write, json.dumps(request))

    async def dump(self) -> tuple[object, Counts]:
        def read_all(records: Records) -> tuple[object, Counts]:
            data = [*records.values.items(), *records.paddings.items()]
            return data, Counts(dict(records.counts.items()))

        return await self._node.read(read_all)


@asynccontextmanager
async def _open_state_machine(**options: Any) -> AsyncIterator[Layer]:
    async with Raft.open(Registers(), **options) as raft:
        yield StateMachineLayer(raft)


@asynccontextmanager
async def _open_objects(**options: Any) -> AsyncIterator[Layer]:
    async with Node(Records, **options) as node:
        yield ObjectsLayer(node)


#: Takes the arguments of `Raft.open`, and runs a member during its block.
OpenLayer = Callable[..., AbstractAsyncContextManager[Layer]]
LAYERS: dict[str, OpenLayer] = {
    "state-machine": _open_state_machine,
    "objects": _open_objects,
}
