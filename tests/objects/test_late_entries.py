"""A member applies a stream of entries in batches, but no call gets an older state for that."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftify.concurrency.tasks import settle
from raftify.extensions import PersistentStateMachine
from raftify.objects.api.member import Member
from raftify.objects.jobs.workers.due_jobs import due_jobs_request
from raftify.objects.store.replica import Replica
from raftify.testing.simulation import SimulatedNode
from tests.support.states import Bank, Members, SimulatedClient, replicated

pytestmark = pytest.mark.slow

#: Seconds between two looks at a member.
STEP = 0.0002


class Stream:
    """A client that makes one deposit after another, and a follower that has no caller."""

    def __init__(self, members: Members, follower: SimulatedNode[Replica]) -> None:
        self.client = SimulatedClient(Bank, members.cluster)
        self.follower = follower
        self.state = follower.runtime.state
        self.balance = 0
        self.is_wanted = True
        self.task = asyncio.create_task(self._deposit())

    async def _deposit(self) -> None:
        while self.is_wanted:
            self.balance = await self.client.call(Bank.deposit, "ann")

    async def end(self) -> None:
        self.is_wanted = False
        await self.task

    async def until_late(self) -> int:
        """Wait for the start of a delay, which lasts more than 10 ms. Return the late index."""
        async with asyncio.timeout(2):
            for is_late in (True, False, True):
                while self.follower.machine.is_late is not is_late:  # noqa: ASYNC110 - virtual time
                    await asyncio.sleep(STEP)
        assert self.state.applied < self.state.conf_applied_index
        return self.state.conf_applied_index

    async def is_ever_late(self) -> bool:
        for _ in range(130):
            await asyncio.sleep(0.001)
            if self.follower.machine.is_late:
                return True
        return False


@asynccontextmanager
async def stream_of(members: Members) -> AsyncIterator[Stream]:
    leader, follower, _ = await members.roles()
    for node in members.callers:
        node.disk_latency = node.apply_latency = 0.0001
    await members.call(leader, Bank.deposit, "ann", 0)
    await asyncio.sleep(0.2)
    stream = Stream(members, follower)
    try:
        yield stream
    finally:
        await stream.end()
        await stream.client.client.close()


@replicated(Bank)
async def test_a_follower_applies_a_stream_in_batches(members: Members) -> None:
    async with stream_of(members) as stream:
        await stream.until_late()
        state = stream.state
        first = state.applied
        applied = set()
        for _ in range(100):
            await asyncio.sleep(0.001)
            applied.add(state.applied)
        assert len(applied) <= 7 < (state.applied - first) / 2
    await asyncio.sleep(0.04)  # the leader sends the last commit index after 10 ms
    assert state.applied == (await members.cluster.leader()).runtime.state.committed
    assert not stream.follower.machine.is_late


@replicated(Bank)
async def test_an_entry_after_a_quiet_time_is_not_late(members: Members) -> None:
    async with stream_of(members) as stream:
        await stream.until_late()
        await stream.end()
        await asyncio.sleep(0.05)
        await stream.client.call(Bank.deposit, "ann")
        assert not await stream.is_ever_late()


@replicated(Bank)
async def test_a_state_machine_has_no_late_entries_by_default(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Replica, "allows_late_apply", PersistentStateMachine.allows_late_apply)
    async with stream_of(members) as stream:
        assert not await stream.is_ever_late()


def ann(bank: Bank) -> int:
    return bank.accounts["ann"]


async def start_watch(member: Member[Bank], index: int) -> None:
    watch = await member.watch(after=member.raft.state_machine().head.revision)
    await anext(watch)
    await watch.aclose()


CALLS: dict[str, Callable[[Member[Bank], int], Awaitable[object]]] = {
    "stale query": lambda member, _: member.with_options(stale=True).read(Bank.balance, "ann"),
    "stale function": lambda member, _: member.with_options(stale=True).read(ann),
    "read": lambda member, _: member.read(Bank.balance, "ann"),
    "wait": lambda member, index: member.raft.wait(1).applied_index_at_least(index),
    "watch": start_watch,
}


@pytest.mark.parametrize("name", CALLS)
@replicated(Bank)
async def test_a_call_on_the_follower_ends_the_delay(members: Members, name: str) -> None:
    async with stream_of(members) as stream:
        index = await stream.until_late()
        start = members.cluster.now
        await members.callers[stream.follower].run(lambda member: CALLS[name](member, index))
        assert stream.state.applied >= index
        assert members.cluster.now - start < 0.008


@pytest.mark.parametrize("function", [ann, Bank.balance])
@replicated(Bank)
async def test_a_stale_read_sees_the_late_entries(members: Members, function: Any) -> None:
    arguments = () if function is ann else ("ann",)
    async with stream_of(members) as stream:
        stale = members.callers[stream.follower].with_options(stale=True)

        async def read() -> int:
            return await stale.run(lambda _: stale.read(function, *arguments))

        await read()
        stream.follower.apply_latency = 0.002
        await stream.until_late()
        before = stream.follower.machine.head.revision
        balance = await read()
        await stream.end()
        await members.cluster.converge()
        later_deposits = stream.follower.machine.head.revision - before
        assert balance > stream.balance - later_deposits


@replicated(Bank)
async def test_a_stale_read_does_not_wait_for_a_stuck_apply(members: Members) -> None:
    async with stream_of(members) as stream:
        stale = members.callers[stream.follower].with_options(stale=True)
        index = await stream.until_late()
        stream.follower.stall(disk=False)
        for limit in (0.11, 0.01):
            start = members.cluster.now
            await stale.run(lambda _: stale.read(ann))
            assert members.cluster.now - start < limit
        assert stream.state.applied < index
        stream.follower.unstall()


@replicated(Bank)
async def test_a_requested_snapshot_has_the_late_entries(members: Members) -> None:
    async with stream_of(members) as stream:
        index = await stream.until_late()
        assert await stream.follower.raft.make_snapshot() >= index


@pytest.mark.parametrize("kind", ["watch", "worker"])
@replicated(Bank)
async def test_no_entry_is_late_while_a_stream_is_open(members: Members, kind: str) -> None:
    async def follow(member: Member[Bank]) -> None:
        messages = (
            await member.watch() if kind == "watch" else member._stream(due_jobs_request("", b""))
        )
        async for _ in messages:
            pass

    async with stream_of(members) as stream:
        await stream.until_late()
        following = asyncio.create_task(members.callers[stream.follower].run(follow))
        await asyncio.sleep(0.005)
        assert not await stream.is_ever_late()
        await settle(following)
        assert await stream.is_ever_late()


@replicated(Bank)
async def test_a_stop_applies_the_late_entries(members: Members) -> None:
    async with stream_of(members) as stream:
        index = await stream.until_late()
        await stream.follower.stop(handover=False)
        assert stream.state.applied >= index
        await members.restart(stream.follower)
    assert await members.agreed(ann) == stream.balance


@replicated(Bank)
async def test_a_received_snapshot_replaces_the_late_entries(members: Members) -> None:
    async with stream_of(members) as stream:
        follower = stream.follower
        await stream.until_late()
        follower.runtime._delay._seconds = 5.0
        await stream.until_late()
        await stream.end()
        await asyncio.sleep(0.03)
        head = follower.machine.head
        condition = follower.runtime._runner.condition
        loads = condition.loads
        follower.runtime.context.raw.request_snapshot()
        await members.cluster.until(lambda: follower.machine.head != head, timeout=1)
        await members.cluster.until(lambda: not follower.machine.is_late, timeout=0.1)
        assert condition.loads > loads
        balance = await stream.client.call(Bank.deposit, "ann")
        assert await members.read(follower, ann) == balance == stream.balance + 1
    assert await members.agreed(ann) == balance


@pytest.mark.parametrize("fault", ["crash", "rebuild", "new leader", "new member"])
@replicated(Bank)
async def test_each_late_entry_is_applied_once(members: Members, fault: str) -> None:
    async with stream_of(members) as stream:
        follower = stream.follower
        leader = await members.cluster.leader()
        await stream.until_late()
        if fault == "crash":
            follower.crash()
            await members.restart(follower)
        elif fault == "rebuild":
            follower.machine.damage = "a bad record"
        elif fault == "new member":
            stream.is_wanted = False
            await members.cluster.join()
        else:
            call = asyncio.create_task(members.call(follower, Bank.deposit, "bob"))
            await leader.raft.transfer_leader(follower.id)
            assert await call == 1
        await asyncio.sleep(0.03)
    assert await members.agreed(ann) == stream.balance
    assert not follower.machine.damage
