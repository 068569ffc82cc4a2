"""The pauses and limits of the leader, and its revisions after a recovery."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Any

import pytest

from addons.objects.tests.leader.ledger import (
    LARGE_DISK,
    LARGE_FILE,
    RUNS,
    SMALL_DISK,
    Gate,
    Ledger,
    RawSession,
    balance,
    enable_quota,
    resize_disks,
    roles_with_sessions,
)
from addons.objects.tests.support.service import request_on
from addons.objects.tests.support.states import Bank, Members, SimulatedClient, replicated
from raftify.errors import (
    DeadlineExceeded,
    NodeStopped,
    OutcomeUnknown,
    QuotaExceeded,
    RaftifyError,
    Rejected,
    UnsupportedCommand,
)
from raftify.storage.records.store import RecordStorage
from raftify.testing.simulation.instrumentation import SimulatedWorker
from raftify_objects import State, command
from raftify_objects.errors import ChangesLost, CommandFailed
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.leader.executor import RECOVERY_STEP, Batch, Executor, ExecutorJob
from raftify_objects.leader.sessions import Sessions
from raftify_objects.state.context import DEFAULT_TIME_LIMIT
from raftify_objects.store.replica import WARNING_SECONDS


async def first_change(node: Any, *, after: int) -> None:
    await asyncio.wait_for(anext(await node.watch(after=after)), 10)


@pytest.mark.parametrize("now", [0.0, 1.8e9])
@replicated(Ledger, 1, invariants=False)
async def test_a_recovery_skips_the_revisions_of_the_lost_clusters(
    members: Members, now: float
) -> None:
    (node,) = await members.roles()
    for _ in range(2):
        before = await members.call(node, Ledger.revision)
        node.crash()
        with closing(node.storage.open()) as storage:
            assert isinstance(storage, RecordStorage)
            storage.recover(now=now)
        await members.restart(node)
        after = await members.call(node, Ledger.revision)
        assert after == max(before + RECOVERY_STEP, node.runtime.state.term) + 1
        with pytest.raises(ChangesLost):  # also for a revision of the last lost cluster
            await members.callers[node].run(partial(first_change, after=after - RECOVERY_STEP))
        await members.restart(node)
        assert await members.call(node, Ledger.revision) == after + 1


@pytest.mark.slow
@replicated(Ledger)
async def test_a_call_that_stops_each_leader_ends_after_three_attempts(members: Members) -> None:
    # With threads, the limit is two (`addons/objects/tests/leader/test_threads.py`).
    for node in members.callers:
        node.machine.lacks_isolation = False
    client = SimulatedClient(Ledger, members.cluster).with_options(timeout=60)
    call = asyncio.create_task(client.call(Ledger.work, 4.0))
    for _ in range(3):
        await members.cluster.until(lambda: bool(RUNS))
        assert RUNS.pop() == "work"
        leader = await members.cluster.leader()
        leader.crash()
        await members.restart(leader)
        leader.machine.lacks_isolation = False
    with pytest.raises(OutcomeUnknown, match="after 3 attempts"):
        await call
    assert (await balance(members), RUNS) == (0, [])
    await client.client.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_stuck", [False, True])
@replicated(Ledger)
async def test_a_command_that_blocks_a_former_leader_does_not_reach_the_next_one(
    members: Members, is_stuck: bool
) -> None:
    leader, follower, _ = await roles_with_sessions(members)
    work = asyncio.create_task(members.call(follower, Ledger.work, 99.0 if is_stuck else 1.0))
    await members.cluster.until(lambda: bool(RUNS))
    waiting = asyncio.create_task(members.call(follower, Ledger.deposit, 1))
    await asyncio.sleep(0.2)
    await leader.raft.admin.transfer_leader()
    assert await asyncio.wait_for(waiting, 0.5) == 1
    with pytest.raises(DeadlineExceeded) if is_stuck else nullcontext():
        await work
    assert RUNS.count("work") == (1 if is_stuck else 2)


@pytest.mark.slow
@pytest.mark.parametrize("stays_alive", [False, True])
@replicated(Ledger)
async def test_a_leader_whose_thread_does_not_end_transfers_its_role(
    members: Members, monkeypatch: pytest.MonkeyPatch, stays_alive: bool
) -> None:
    monkeypatch.setattr(SimulatedWorker, "is_alive", lambda _: stays_alive)
    leader, follower, _ = await members.roles()
    session = await RawSession.open(follower)
    for _ in range(2):  # the failure is stored
        with pytest.raises(CommandFailed, match=r"Ledger\.work has exceeded its time limit"):
            await session.call(0, Ledger.work, DEFAULT_TIME_LIMIT + 1)
    await asyncio.sleep(2)
    assert ("Its thread still runs" in str(leader.raft.metrics().problems)) == stays_alive
    assert (await members.cluster.leader() is not leader) == stays_alive
    assert (await members.call(leader, Ledger.deposit, 1), RUNS) == (1, ["work", "deposit"])


@pytest.mark.slow
@pytest.mark.parametrize("succeeds", [False, True])
@replicated(Ledger)
async def test_the_executor_pauses_during_a_transfer(members: Members, succeeds: bool) -> None:
    leader, target, _ = await roles_with_sessions(members)
    work = asyncio.create_task(members.call(leader, Ledger.work, 0.1))
    await members.cluster.until(lambda: bool(RUNS))
    target.pause()
    transfer = asyncio.create_task(leader.raft.admin.transfer_leader(target.id, timeout=0.6))
    await asyncio.sleep(0.2)  # the log has refused the entry of `work`
    deposit = asyncio.create_task(members.call(leader, Ledger.deposit, 1))
    await asyncio.sleep(0.2)
    assert RUNS == ["work"]
    if succeeds:
        target.resume()
    await work
    assert await deposit in (1, 1001)
    with suppress(RaftifyError):
        await transfer
    assert leader.leads != succeeds
    target.resume()
    assert (await balance(members), sorted(RUNS)) == (1001, ["deposit", "work", "work"])


@replicated(Ledger)
async def test_the_executor_pauses_while_its_entries_are_not_applied(members: Members) -> None:
    leader, *_ = await roles_with_sessions(members)
    leader.stall(disk=False)
    calls = []
    for _ in range(10):
        calls.append(asyncio.create_task(members.call(leader, Ledger.deposit, 1)))
        await asyncio.sleep(0.03)  # no batch waits for the next request
    assert len(RUNS) == 4
    leader.unstall()
    assert (await asyncio.gather(*calls), len(RUNS)) == ([*range(1, 11)], 10)


@pytest.mark.slow
@replicated(Ledger)
async def test_a_reset_waits_for_the_entries_in_the_log(members: Members, gate: Gate) -> None:
    leader, *_ = await roles_with_sessions(members)
    first, entry = await gate.hold(members, members.call(leader, Ledger.deposit, 1))
    work = asyncio.create_task(members.call(leader, Ledger.work, 60.0))
    await asyncio.sleep(DEFAULT_TIME_LIMIT / 2)
    second = asyncio.create_task(members.call(leader, Ledger.deposit, 1))
    await asyncio.sleep(DEFAULT_TIME_LIMIT / 2 + 0.5)
    entry.release()
    assert (await first, await second, RUNS) == (1, 2, ["deposit", "work", "deposit"])
    assert isinstance(work.exception(), CommandFailed)


@pytest.mark.slow
@replicated(Ledger)
async def test_the_quota_does_not_reject_a_call_whose_first_attempt_can_take_effect(
    members: Members,
) -> None:
    """A refusal is not stored in the session, so it says nothing about other attempts."""
    await enable_quota(members)
    leader, *_ = await members.roles()
    client = SimulatedClient(Ledger, members.cluster).with_options(timeout=3)
    await client.call(Ledger.revision)
    await resize_disks(members, SMALL_DISK)
    with pytest.raises(QuotaExceeded):
        await client.call(Ledger.put, 0, LARGE_FILE)
    session, delayed = client._connected()[1], list[bytes]()

    async def delay_first_attempt(data: bytes, **options: Any) -> bytes:
        if delayed:
            return await ClientCalls(client.client).request(data, **options)
        delayed.append(data)
        raise OutcomeUnknown("the connection broke")

    session._propose = delay_first_attempt
    with pytest.raises(OutcomeUnknown, match="quota"):
        await client.call(Ledger.put, 0, LARGE_FILE)
    await resize_disks(members, LARGE_DISK)
    await request_on(leader, delayed[0])
    assert await members.agreed(lambda ledger: len(ledger.files)) == 1
    await client.client.close()


@replicated(Ledger, 1)
async def test_a_request_with_the_highest_number_fails_alone(members: Members) -> None:
    (node,) = await members.roles()
    session = await RawSession.open(node)
    other = asyncio.create_task(session.call(0, Ledger.deposit, 1))
    with pytest.raises(UnsupportedCommand):
        await session.call(2**64 - 1, Ledger.deposit, 10)
    assert await other == 1


@replicated(Ledger, 1)
async def test_a_stop_with_waiting_requests_logs_no_error(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = await roles_with_sessions(members)
    node.apply_latency = 0.2
    calls = [asyncio.create_task(members.call(node, Ledger.deposit, 1))]
    await members.cluster.until(lambda: bool(RUNS))
    stop = asyncio.create_task(node.stop())
    calls.append(asyncio.create_task(members.call(node, Ledger.deposit, 1)))
    await stop
    *_, last = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(last, NodeStopped | OutcomeUnknown)
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


class Notes(State):
    text: str = ""

    @command
    def write(self, size: int) -> None:
        self.text = "x" * size


@pytest.mark.slow
@replicated(Notes, 1, tick_interval=1.0)
async def test_the_warning_about_a_large_field_ends(members: Members) -> None:
    (node,) = await members.roles()
    for size in (40_000, 40_001, 0):
        await members.call(node, Notes.write, size)
        await asyncio.sleep(WARNING_SECONDS * 0.6)
        found = [(p.kind, p.name, p.is_warning) for p in node.raft.metrics().problems]
        assert found == [("large field", "Notes.text", True)] * bool(size)


@replicated(Bank, 1)
async def test_an_error_of_the_executor_fails_only_its_batch(
    members: Members, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = await members.roles()
    await members.call(node, Bank.deposit, "ann")
    with monkeypatch.context() as patch:
        patch.setattr(Sessions, "record", lambda *_: 1 / 0)
        with pytest.raises(Rejected, match="the leader failed to execute the request"):
            await members.call(node, Bank.deposit, "ann")
    assert caplog.text.count("ZeroDivisionError") == 1
    assert await members.call(node, Bank.deposit, "ann") == 2


@replicated(Ledger, 1)
async def test_expired_requests_do_not_pile_up_behind_a_slow_command(members: Members) -> None:
    (leader,) = await members.roles()
    session = await RawSession.open(leader)
    work = asyncio.create_task(session.call(0, Ledger.work, 4.0))
    await members.cluster.until(lambda: bool(RUNS))
    deposit = asyncio.create_task(session.call(1, Ledger.deposit, 1))
    data = bytes(1 << 20)
    references = sys.getrefcount(data)
    for _ in range(20):
        with pytest.raises(RaftifyError):
            await leader.runtime.api.request(data, timeout=0.001)
    assert not work.done()
    assert sys.getrefcount(data) - references <= 5
    assert (await deposit, await work) == (1001, None)


@replicated(Ledger, 1)
async def test_a_job_does_not_take_all_large_requests(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (leader,) = await members.roles()
    run, counts = Executor.run, list[int]()

    def count(executor: Executor, job: ExecutorJob) -> Batch:
        counts.append(sum(not request.is_step for request in job.requests))
        return run(executor, job)

    monkeypatch.setattr(Executor, "run", count)
    requests = [leader.runtime.api.request(bytes(600_000), timeout=10) for _ in range(6)]
    await asyncio.gather(*requests, return_exceptions=True)
    assert max(counts) == 2


@pytest.mark.slow
@replicated(Ledger)
async def test_a_small_batch_waits_for_more_requests_but_not_for_long(members: Members) -> None:
    leader, *followers = await roles_with_sessions(members)
    calls: list[asyncio.Task[int]] = []

    async def runs_after(count: int, seconds: float = 0.004) -> int:
        calls.extend(
            asyncio.create_task(members.call(leader, Ledger.deposit, 1)) for _ in range(count)
        )
        await asyncio.sleep(seconds)
        return len(RUNS)

    for follower in followers:
        follower.pause()
    assert [await runs_after(count) for count in (2, 1, 1, 1)] == [2, 2, 4, 4]
    assert await runs_after(0, 0.02) == 5
    for follower in followers:
        follower.resume()
    assert await asyncio.gather(*calls) == [1, 2, 3, 4, 5]
