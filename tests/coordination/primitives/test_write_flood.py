"""A program that floods the leader with writes does not take the lock of another program."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any

import pytest

from raftify import Cluster
from raftify.coordination.store.callers import StoreCaller
from raftify.coordination.store.state import Coordination
from raftify.errors import Overloaded, QuotaExceeded
from raftify.raft import sessions
from raftify.raft.api import raft
from raftify.raft.node.loop import proposals
from raftify.testing.simulation import SimulatedNode
from tests.support.coordination import ServiceMembers, simulated_service


def slow_down(node: SimulatedNode[Any], *, per_entry: float = 0, per_byte: float = 0) -> None:
    """Let `node` need these virtual seconds to apply an entry."""
    runner = node.runtime._runner
    apply = runner.apply

    async def slow_apply(index: int, payloads: list[bytes | None], term: int) -> Any:
        await asyncio.sleep(per_entry + per_byte * len(payloads[0] or b""))
        return await apply(index, payloads[:1], term)

    vars(runner)["apply"] = slow_apply


def flood(node: SimulatedNode[Any], entries: list[bytes], timeout: float) -> asyncio.Future[Any]:
    return asyncio.ensure_future(
        node.call(lambda r: r.propose_many(entries, timeout=timeout, return_exceptions=True))
    )


@pytest.mark.parametrize("fault", ["many entries", "large entries", "slow follower"])
@simulated_service(invariants=False, max_pending_requests=200)
async def test_a_program_keeps_its_lock_during_a_flood_of_writes(
    members: ServiceMembers, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "_MAX_UNAPPLIED_ENTRIES", 10)
    monkeypatch.setattr(proposals, "_MAX_UNAPPLIED_BYTES", 5000)
    leader, follower, _ = await members.roles()
    await members.start_service(leader)
    hub = await members.start_service(follower)
    if fault == "large entries":
        slow_down(leader, per_byte=0.0001)
    else:
        slow_down(follower if fault == "slow follower" else leader, per_entry=0.03)
    entries = [bytes(4000)] * 15 if fault == "large entries" else [b"x"] * 200

    async def hold(_: object) -> bool:
        async with (
            Cluster(lambda: nullcontext((members.callers[follower], hub))) as cluster,
            cluster.lock("a", ttl=4) as lease,
        ):
            is_locked.set()
            await asyncio.sleep(5)
            return lease.lost.is_set()

    is_locked = asyncio.Event()
    holding = asyncio.ensure_future(follower.call(hold))
    await is_locked.wait()
    writing = flood(leader, entries, 60)
    assert not await holding
    await writing


@simulated_service(1)
async def test_a_lease_expires_during_a_flood_and_late_writes_have_no_effect(
    members: ServiceMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "_MAX_UNAPPLIED_ENTRIES", 10)
    (node,) = await members.roles()
    await members.start_service(node)
    await members.call(node, Coordination.grant, 2.0, 0)
    slow_down(node, per_entry=0.03)
    writing = flood(node, [b"x"] * 200, 4)
    await asyncio.sleep(3.5)
    assert not node.machine.state.leases
    assert isinstance((await writing)[-1], Overloaded)
    await asyncio.sleep(5)
    assert node.runtime.context.state.applied < 200


@simulated_service(1, invariants=False)
async def test_the_waiting_writes_have_a_limit_in_bytes(
    members: ServiceMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "_MAX_UNAPPLIED_ENTRIES", 1)
    (node,) = await members.roles()
    node.runtime._requests._max_uncommitted_bytes = 25_000
    slow_down(node, per_entry=1)
    results = await flood(node, [bytes(10_000)] * 5 + [b"small"], 60)
    assert [isinstance(r, Overloaded) for r in results] == [False] * 3 + [True] * 2 + [False]


@simulated_service(1, invariants=False)
async def test_the_registrations_of_a_member_leave_room_for_other_sessions(
    members: ServiceMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_MAX_SLOTS", 400)  # for at least 25 new sessions
    monkeypatch.setattr(raft, "_MAX_REGISTRATIONS", 6)
    (node,) = await members.roles()
    await members.restart(node)  # a node reads the limit when it is created
    await members.roles()
    slow_down(node, per_entry=0.01)

    async def register(member: Any) -> None:
        while True:
            await member.session()._open(asyncio.get_running_loop().time() + 60)

    async def write(member: Any) -> None:
        tasks = [asyncio.create_task(register(member)) for _ in range(100)]
        try:
            await asyncio.sleep(0.1)
            await StoreCaller(client).with_timeout(5).call(Coordination.grant, 60.0, 0)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async with members.cluster.client() as client:
        await node.call(write)


@simulated_service(invariants=False)
async def test_writes_do_not_wait_behind_entries_that_no_follower_can_store(
    members: ServiceMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "_MAX_UNAPPLIED_ENTRIES", 2)
    for node in await members.roles():
        node.storage.size_bytes = 1 << 30
        await members.restart(node)
        await members.cluster.wait_applied()
    leader, *followers = await members.roles()
    await members.call(leader, Coordination.grant, 60.0, 0)
    for node in followers:
        node.storage.size_bytes = 1
        await node.call(lambda _, quota=node.runtime.quota: quota.measure())  # type: ignore[misc]
    blocked = flood(leader, [b"x"] * 2, 60)
    await asyncio.sleep(1)  # the followers report their space
    assert not blocked.done()
    results = await flood(leader, [b"x"] * 3, 0.3)
    assert [type(result) for result in results] == [QuotaExceeded] * 3
    for node in followers:
        node.storage.size_bytes = 1 << 30
    await blocked
