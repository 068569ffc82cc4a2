"""A program that creates a session for each request does not take the lock of another program."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest

from raftify import Cluster
from raftify.coordination.store.callers import StoreCaller
from raftify.coordination.store.state import Coordination
from raftify.raft import sessions
from tests.support.coordination import ServiceMembers, simulated_service


@simulated_service(1)
async def test_a_program_keeps_its_lock_while_a_flood_evicts_its_sessions(
    members: ServiceMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 200)  # for 20 used sessions
    (node,), world = await members.roles(), members.cluster
    hub = await members.start_service(node)
    async with world.client() as faulty, world.client() as healthy:

        async def flood() -> None:
            for _ in range(30):
                await StoreCaller(faulty).call(Coordination.renew_leases, [])

        caller = StoreCaller(healthy)
        async with (
            Cluster(lambda: nullcontext((caller, hub))) as cluster,
            cluster.lock("a", ttl=3) as lease,
        ):
            renewal_sessions = set[int]()
            for number in range(8):
                await asyncio.gather(flood(), asyncio.sleep(1))
                await cluster.map("m", int).set("a", number)
                renewal_sessions.add(caller._renewals._id)
            assert not lease.lost.is_set()
            assert len(renewal_sessions) > 3
