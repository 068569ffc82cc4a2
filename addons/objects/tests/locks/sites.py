"""Runs a test with two clients of a simulated member that has locks."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import (
    AbstractAsyncContextManager,
)
from dataclasses import dataclass
from typing import Any

from addons.objects.tests.locks.depot import Depot, client_of
from addons.objects.tests.support.states import Members, replicated
from raftify.testing.simulation import SimulatedCluster
from raftify_objects import HeldLock


@dataclass
class Site:
    """Two clients of one cluster. `lock` belongs to the host "client1", and `close` ends it."""

    world: SimulatedCluster[Any]
    lock: Callable[..., AbstractAsyncContextManager[HeldLock[Depot]]]
    other_lock: Callable[..., AbstractAsyncContextManager[HeldLock[Depot]]]
    count: Callable[[], Awaitable[int]]
    delete_all: Callable[[], Awaitable[object]]
    close: Callable[[], Awaitable[object]]


def with_site(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run `test(site, ...)` in virtual time. Its other arguments come from pytest."""

    async def run(members: Members, **arguments: object) -> None:
        async with client_of(members) as first, client_of(members) as second:
            site = Site(
                members.cluster,
                first.lock,
                second.lock,
                lambda: second.read(Depot.contenders),
                lambda: second.call(Depot.break_locks),
                first._end_locks,
            )
            await asyncio.wait_for(test(site, **arguments), 200)

    _, *parameters = inspect.signature(test).parameters.values()
    simulation = replicated(Depot, 1, invariants=False, proposal_timeout=1.0)(run)
    vars(simulation)["__signature__"] = inspect.Signature(parameters)
    return simulation
