"""A member can forget results and callers. A call then says so, and never takes effect twice."""

from __future__ import annotations

import asyncio
import gc
import sys
from functools import partial
from typing import Any

import pytest

from raftify import OutcomeUnknown, ResultLost
from raftify.errors import SessionExpired
from raftify.node.loop import recent_calls
from raftify.node.loop.recent_calls import RecentCalls
from raftify.wire.tags import ID_BYTES
from tests.node.calls.repeated.schedules import (
    CALLER,
    Cluster,
    Log,
    Node,
    SqliteLog,
    commit_without_response,
    lose_response,
    numbered,
    roles,
    seen,
    snapshot_and_restart,
)
from tests.support import runs
from tests.support.inspection import inside
from tests.support.simulation import simulated


async def call_as_new_callers(leader: Node, first: int, count: int) -> list[bytes]:
    """Make one call for each of `count` callers. This is much faster than as many clients."""

    async def call(_: object) -> list[bytes]:
        since = inside(leader).applied
        callers = [b"\xff" + each.to_bytes(ID_BYTES - 1) for each in range(first, first + count)]
        tags = [(caller, 1, 0, since, 0, 0) for caller in callers]
        propose = partial(runs.propose, inside(leader).api)
        return await asyncio.gather(*(propose(b"x", timeout=10, tag=tag) for tag in tags))

    return await leader.call(call)


def remembered_bytes(node: Node) -> int:
    """Return the size of the objects in which `node` remembers calls."""
    objects: list[Any] = [inside(node).part(RecentCalls)]
    ids = set()
    for each in objects:
        for part in gc.get_referents(each):
            is_own = type(part).__module__ == recent_calls.__name__
            if id(part) not in ids and (is_own or type(part) in (bytes, dict, int, list, tuple)):
                ids.add(id(part))
                objects.append(part)
    return sum(map(sys.getsizeof, objects))


@pytest.mark.slow
@pytest.mark.parametrize(
    "batches", [[[b"pad 10000"] * 40], [[b"x"] * 100] * 20], ids=["large results", "many entries"]
)
@simulated(machine=Log, invariants=False)
async def test_a_busy_caller_displaces_no_result_of_another_one(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, batches: list[list[bytes]]
) -> None:
    monkeypatch.setattr(recent_calls, "_MAX_RESULT_BYTES", 50_000)
    call = await lose_response(cluster, cluster.client(name=CALLER), b"pad 200")
    leader = await cluster.leader()
    for batch in batches:
        await leader.raft.propose_many(batch)
    cluster.heal()
    assert await call == b"1".ljust(200)
    assert (await seen(cluster)).count(b"pad 200") == 1


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_a_dropped_result_is_reported_as_lost(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_calls, "_MAX_RESULT_BYTES", 1000)
    call = await lose_response(cluster, cluster.client(name=CALLER), b"pad 2000")
    cluster.heal()
    assert isinstance(await call, ResultLost)
    assert isinstance(call.result(), OutcomeUnknown)
    assert await seen(cluster) == [b"pad 2000"]


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_a_follower_returns_its_own_result_if_the_leader_has_none(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_calls, "_MAX_RESULT_BYTES", 1000)
    leader, follower, _ = await roles(cluster)
    follower.raft.admin.runtime_config.elect = False
    (call,) = await commit_without_response(cluster, follower.raft, b"pad 2000")
    leader.crash()
    assert await call == b"1".ljust(2000)
    assert not follower.leads
    assert await seen(cluster) == [b"pad 2000"]


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_a_restart_from_a_snapshot_loses_the_result(cluster: Cluster) -> None:
    call = await lose_response(cluster, cluster.client(name=CALLER), b"a")
    await snapshot_and_restart(cluster)
    cluster.heal()
    assert isinstance(await call, ResultLost)
    assert await seen(cluster) == [b"a"]


@pytest.mark.slow
@simulated(machine=SqliteLog, invariants=False)
async def test_an_entry_that_sqlite_has_stored_has_no_result_after_a_restart(
    cluster: Cluster,
) -> None:
    client = cluster.client(name=CALLER)
    call = await lose_response(cluster, client, b"a")
    for node in cluster.running():
        node.crash(power_lost=False)
        node.start()
    cluster.heal()
    assert isinstance(await call, ResultLost)
    assert await client.propose(b"b") == b"2"
    assert await seen(cluster) == [b"a", b"b"]


@simulated(machine=Log, invariants=False)
async def test_a_leader_that_has_forgotten_the_caller_does_not_append_a_repetition(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_calls, "_MAX_CALLERS", 4)
    client = cluster.client(name=CALLER)
    call = await lose_response(cluster, client, b"a")
    await call_as_new_callers(await cluster.leader(), 0, 8)
    cluster.heal()
    assert isinstance(await call, SessionExpired)
    assert await client.propose(b"b") == b"10"
    assert await seen(cluster) == [b"a", *[b"x"] * 8, b"b"]


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_no_number_of_callers_causes_a_refusal(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader has forgotten most of the clients before their next call."""
    monkeypatch.setattr(recent_calls, "_MAX_CALLERS", 4)
    monkeypatch.setattr(recent_calls, "_MAX_RESULT_BYTES", 1000)
    clients = [cluster.client() for _ in range(30)]
    results = []
    for _ in range(3):
        results += await asyncio.gather(*(client.propose(b"x") for client in clients))
    assert sorted(results, key=int) == numbered(1, 90)
    assert len(await seen(cluster)) == 90


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_10_000_short_lived_callers_leave_the_memory_bounded(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_calls, "_MAX_CALLERS", 200)
    leader = await cluster.leader()
    # The capacity grows, so that no caller is forgotten while the others of its group wait.
    await leader.raft.propose_many([b"x"] * 500)
    for first in range(500, 10_500, 500):
        assert await call_as_new_callers(leader, first, 500) == numbered(first + 1, 500)
    await asyncio.sleep(1)
    for node in cluster.running():
        assert 150 * 100 < remembered_bytes(node) < 200 * 1000


@simulated(machine=Log, invariants=False)
async def test_one_caller_leaves_only_its_last_results_in_the_memory(cluster: Cluster) -> None:
    """Its calls overlap, so it never confirms all results at once."""
    client = cluster.client()

    async def write() -> None:
        for _ in range(25):
            await client.propose(b"pad 1000")

    await asyncio.gather(*(write() for _ in range(20)))
    assert len(await seen(cluster)) == 500
    for node in cluster.running():
        assert 1000 < remembered_bytes(node) < 100 * 1000
