"""A class with locks, and the clients of its simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random
from typing import Any, TypeVar

from addons.objects.tests.support.states import Members, SimulatedClient, spend
from raftify_objects import Locks, Table, command, context, query

T = TypeVar("T")


class Depot(Locks):
    files: Table[int, bytes]
    stock: int = 0

    @command
    def store(self, stock: int) -> int:
        self.stock = stock
        return context().revision

    @command
    def put(self, key: int, size: int) -> None:
        self.files[key] = bytes(size)

    @command
    def compute(self, seconds: float) -> None:
        spend(seconds)

    @command
    def break_locks(self) -> None:
        """Delete the records of all locks."""
        for key in self.raftify_locks:
            del self.raftify_locks[key]

    @query
    def level(self) -> int:
        return self.stock

    @query
    def contenders(self) -> int:
        return len(self.raftify_locks)


@asynccontextmanager
async def client_of(members: Members, kind: Any = Depot) -> AsyncIterator[SimulatedClient[Depot]]:
    """The first client of a test has the host "client1", and so on."""
    client = SimulatedClient[Depot](kind, members.cluster)
    client._lock_backend().random = Random(members.cluster._clients)
    async with client.client:
        try:
            yield client
        finally:
            await client._end_locks()


async def use(lock: AbstractAsyncContextManager[T], seconds: float = 0) -> T:
    async with lock as held:
        await asyncio.sleep(seconds)
    return held
