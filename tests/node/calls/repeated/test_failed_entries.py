"""A repetition gets the outcome that counts, also if an entry fails or a member undoes it."""

from __future__ import annotations

import asyncio

import pytest

from raftify import ApplyFailed, OutcomeUnknown, Rejected, ResultLost
from raftify.node.loop import recent_calls
from tests.node.calls.repeated.schedules import (
    CALLER,
    Cluster,
    Log,
    commit_without_response,
    paused_successor,
    roles,
    seen,
    slow_down_undos,
)
from tests.support.inspection import inside
from tests.support.simulation import reset_connections, simulated


@pytest.mark.slow
@pytest.mark.parametrize("is_same_client", [False, True])
@simulated(machine=Log)
async def test_a_call_behind_a_bad_one_does_not_wait_for_the_undo(
    cluster: Cluster, is_same_client: bool
) -> None:
    bad_client = cluster.client(timeout=60)
    client = bad_client if is_same_client else cluster.client(timeout=60)
    await bad_client.propose(b"a")
    await client.propose(b"b")
    await asyncio.sleep(2)
    slow_down_undos(cluster)
    leader = await cluster.leader()
    (bad,) = await commit_without_response(cluster, bad_client, b"bad")
    committed = inside(leader).committed
    good = asyncio.create_task(client.propose(b"c"))
    await cluster.until(lambda: inside(leader).committed > committed)
    start = cluster.now
    leader.unstall()
    assert await good == b"3"
    assert cluster.now - start < 0.2
    assert isinstance(await bad, ApplyFailed)
    assert await seen(cluster) == [b"a", b"b", b"c"]


@pytest.mark.slow
@simulated(machine=Log)
async def test_a_paused_new_leader_reports_its_pause_and_answers_after_the_rejection(
    cluster: Cluster,
) -> None:
    leader = await cluster.leader()
    client = cluster.client()
    await client.propose(b"a")
    bad, good = await commit_without_response(cluster, client, b"bad", b"b")
    successor, index = await paused_successor(cluster, leader)
    with pytest.raises(Rejected, match=f"entry {index}"):
        await successor.raft.propose(b"refused", timeout=3)
    await successor.raft.admin.reject_failed_entry(index)
    assert isinstance(await bad, ApplyFailed)
    assert await good == b"2"
    cluster.heal()
    assert await seen(cluster) == [b"a", b"b"]


@simulated(machine=Log, invariants=False)
async def test_an_undo_voids_the_remembered_results(cluster: Cluster) -> None:
    """The former leader has applied both entries, undoes them, and gets the repetitions.

    Its result b"3" of the second entry is wrong after the undo.
    """
    leader = await cluster.leader()
    leader.machine.is_tolerant = True
    client = cluster.client(name=CALLER)
    await client.propose(b"a")
    fussy, good = await commit_without_response(cluster, client, b"fussy", b"b")
    cluster.network.isolate(CALLER)
    successor, index = await paused_successor(cluster, leader)
    assert leader.machine.seen == [b"a", b"fussy", b"b"]
    await successor.raft.admin.reject_failed_entry(index)
    cluster.heal()
    cluster.network.isolate(CALLER)
    assert await seen(cluster) == [b"a", b"b"]
    await successor.raft.admin.transfer_leader(leader.id)
    reset_connections(cluster, leader)
    cluster.heal()
    assert isinstance(await fussy, ApplyFailed)
    assert isinstance(await good, ResultLost)


@pytest.mark.slow
@simulated(machine=Log, snapshot_keep_entries=0)
async def test_a_leader_that_has_installed_a_snapshot_repeats_no_call(cluster: Cluster) -> None:
    leader, late, other = await roles(cluster)
    client = cluster.client(name=CALLER)
    await client.propose(b"a")
    await cluster.converge()
    cluster.network.isolate(late.name)
    (call,) = await commit_without_response(cluster, client, b"b")
    cluster.network.isolate(CALLER)
    leader.crash()
    leader.start()
    for node in leader, other:
        await cluster.until(lambda: b"b" in node.machine.seen)  # noqa: B023
        await node.raft.admin.make_snapshot()
    await cluster.until(lambda: inside(other).storage.first_index() > inside(late).applied + 2)
    cluster.heal()
    cluster.network.isolate(CALLER)
    await cluster.converge()
    await late.raft.admin.transfer_leader(late.id)
    cluster.heal()
    assert isinstance(await call, OutcomeUnknown)
    assert await seen(cluster) == [b"a", b"b"]


class CheckedLog(Log):
    def digest(self) -> bytes:
        return self.snapshot()


@pytest.mark.slow
@simulated(machine=CheckedLog, invariants=False)
async def test_a_follower_that_differs_does_not_return_its_own_result(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_calls, "_MAX_RESULT_BYTES", 1000)
    leader, follower, _ = await roles(cluster)
    follower.raft.admin.runtime_config.elect = False
    follower.machine.seen.append(b"only here")
    await leader.raft.propose(b"a")
    await cluster.until(lambda: inside(follower).state.is_diverged, timeout=200)
    (call,) = await commit_without_response(cluster, follower.raft, b"pad 2000")
    leader.crash()
    assert isinstance(await call, ResultLost)
