"""The key-value store of a member. An add-on can implement it, too, and use the same workload.

A write is an entry of `Write`: a put or a compare-and-set, with the name of its client and a
number. The store saves the value and counts the write in one atomic change. The test compares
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


class Store(ABC):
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


class StateMachineStore(Store):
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


@asynccontextmanager
async def open_state_machine(**options: Any) -> AsyncIterator[Store]:
    async with Raft.open(Registers(), **options) as raft:
        yield StateMachineStore(raft)


#: Takes the arguments of `Raft.open`, and runs a member during its block.
OpenStore = Callable[..., AbstractAsyncContextManager[Store]]
