"""A client gets its result at the commit, before the leader has written the records."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import product
from typing import Any, NoReturn

import pytest

from raftify.errors import Overloaded, StorageFull
from raftify.objects.api.json_calls import JsonCommands, read_json
from raftify.objects.api.member import Member
from raftify.objects.leader.pipeline import _MAX_ANSWERED, _MAX_ANSWERED_BYTES
from tests.objects.leader.ledger import RUNS, Gate, Ledger, Refused, balance, roles_with_sessions
from tests.support.states import (
    Members,
    SimulatedClient,
    all_records,
    replace_records,
    replicated,
)

pytestmark = pytest.mark.slow


@asynccontextmanager
async def client_of(members: Members) -> AsyncIterator[SimulatedClient[Ledger]]:
    """Yield a client with a session, in a cluster that has applied all entries."""
    await roles_with_sessions(members)
    client = SimulatedClient(Ledger, members.cluster)
    await client.call(Ledger.revision)
    await asyncio.sleep(0.3)  # for the leader's first comparison
    yield client
    for node in members.cluster.running():
        node.unstall()
    await client.client.close()


def refuse(*_changes: object) -> NoReturn:
    raise StorageFull("the disk is full")


async def is_pending(task: asyncio.Task[Any]) -> bool:
    await asyncio.wait([task], timeout=0.05)
    return not task.done()


@replicated(Ledger)
async def test_a_client_does_not_wait_for_a_limited_number_of_entries(members: Members) -> None:
    async with client_of(members) as client:
        leader, *_ = await members.roles()
        leader.stall(disk=False)
        head = leader.machine.head
        with pytest.raises(Refused):
            await client.call(Ledger.withdraw, 1)
        for total in range(1, _MAX_ANSWERED):
            assert await client.call(Ledger.deposit, 1) == total
        assert leader.machine.head == head
        call = asyncio.create_task(client.call(Ledger.deposit, 1))
        assert await is_pending(call)
        leader.unstall()
        assert await call == await balance(members) == _MAX_ANSWERED


@replicated(Ledger)
async def test_a_client_waits_for_the_commit(members: Members) -> None:
    async with client_of(members) as client:
        _, *followers = await members.roles()
        for follower in followers:
            follower.stall()
        call = asyncio.create_task(client.call(Ledger.deposit, 1))
        assert await is_pending(call)
        followers[0].unstall()
        assert await call == 1


@replicated(Ledger)
async def test_a_large_entry_is_answered_after_apply(members: Members) -> None:
    async with client_of(members) as client:
        leader, *_ = await members.roles()
        leader.stall(disk=False)
        call = asyncio.create_task(client.call(Ledger.put, 1, _MAX_ANSWERED_BYTES))
        assert await is_pending(call)
        leader.unstall()
        await call


@pytest.mark.parametrize("role", ["leader", "follower", "next leader"])
@replicated(Ledger)
async def test_a_call_on_a_node_returns_after_its_apply(members: Members, role: str) -> None:
    async with client_of(members):
        leader, follower, _ = await members.roles()
        node = leader if role == "leader" else follower
        node.apply_latency = 0.05
        if role == "next leader":
            transfer = asyncio.create_task(leader.raft.transfer_leader(node.id))
            await asyncio.sleep(0.0001)
        revision = await members.call(node, Ledger.revision)
        assert node.machine.head.revision >= revision
        if role == "next leader":
            assert await transfer == node.id


@replicated(Ledger)
async def test_each_later_read_sees_the_change(members: Members) -> None:
    async with client_of(members) as client:
        leader, follower, _ = await members.roles()
        stale = members.callers[leader].with_options(stale=True)
        commands = JsonCommands(client.client, is_administrator=False)

        def total(ledger: Ledger) -> int:
            return ledger.balance

        async def as_json() -> int:
            return int((await read_json(client.client, "total", "{}", 5)).text)

        reads: dict[str, Callable[[], Awaitable[int]]] = {
            "client": lambda: client.read(Ledger.total),
            "json": as_json,
            "leader": lambda: members.read(leader, Ledger.total),
            "function": lambda: members.read(leader, total),
            "follower": lambda: members.read(follower, Ledger.total),
            "stale": lambda: stale.run(lambda _: stale.read(Ledger.total)),
            "stale function": lambda: stale.run(lambda _: stale.read(total)),
        }
        leader.apply_latency = follower.apply_latency = 0.02
        for kind, read in reads.items():
            before = await read()
            await client.call(Ledger.deposit, 1)
            assert leader.machine.is_late
            assert await read() == before + 1, kind
            await commands.call("deposit", '{"amount": 1}', None, 5)
            assert leader.machine.is_late
            assert await read() == before + 2, kind


@replicated(Ledger)
async def test_a_stale_read_on_the_leader_waits_for_a_slow_apply_but_not_for_space(
    members: Members,
) -> None:
    async with client_of(members) as client:
        leader, *_ = await members.roles()
        stale = members.callers[leader].with_options(stale=True)
        leader.stall(disk=False)
        await client.call(Ledger.deposit, 1)
        await asyncio.sleep(0.15)
        read = asyncio.create_task(stale.run(lambda _: stale.read(Ledger.total)))
        await asyncio.sleep(0.15)
        leader.unstall()
        assert await read == 1

        vars(leader.machine.records)["write"] = refuse
        await client.call(Ledger.deposit, 1)
        await members.cluster.until(lambda: bool(leader.machine.lack_of_space))
        async with asyncio.timeout(0.15):
            assert await stale.run(lambda _: stale.read(Ledger.total)) == 1
        del vars(leader.machine.records)["write"]
        assert await balance(members) == 2


@replicated(Ledger)
async def test_a_watch_begins_after_an_answered_command(members: Members) -> None:
    has_begun = asyncio.Event()

    async def next_revision(member: Member[Ledger], after: int | None) -> int:
        watch = await member.watch(after=after)
        has_begun.set()
        change = await anext(watch)
        await watch.aclose()
        return change.revision

    async with client_of(members) as client:
        leader, follower, _ = await members.roles()
        for node, has_revision in product((follower, leader), (False, True)):
            node.apply_latency = 0.02
            await client.call(Ledger.deposit, 1)
            revision = await client.call(Ledger.revision)
            has_begun.clear()
            watch = partial(next_revision, after=revision if has_revision else None)
            watching = asyncio.create_task(members.callers[node].run(watch))
            await has_begun.wait()
            await client.call(Ledger.deposit, 1)
            assert await watching == revision + 1


@replicated(Ledger)
async def test_a_committed_entry_after_a_refused_one_is_not_answered(
    members: Members, gate: Gate
) -> None:
    async with client_of(members) as client:
        leader, *_ = await members.roles()
        first, refused = await gate.hold(members, client.call(Ledger.deposit, 10))
        second, committed = await gate.hold(members, client.call(Ledger.deposit, 1))
        leader.stall(disk=False)
        index = leader.runtime.state.committed
        committed.release()
        assert await is_pending(second)
        assert leader.runtime.state.committed == index + 1
        refused.future.set_exception(Overloaded("refused"))
        leader.unstall()
        assert (await first, await second, await balance(members)) == (10, 11, 11)
        assert RUNS.count("deposit") == 4


@replicated(Ledger)
async def test_a_batch_of_late_entries_can_contain_a_rejected_one(
    members: Members, gate: Gate
) -> None:
    async with client_of(members) as client:
        _, follower, _ = await members.roles()
        follower.runtime._delay._seconds = 1.0
        await client.call(Ledger.revision)
        await asyncio.sleep(0.03)
        head = follower.machine.head
        first, refused = await gate.hold(members, client.call(Ledger.deposit, 10))
        second, rejected = await gate.hold(members, client.call(Ledger.deposit, 1))
        refused.future.set_exception(Overloaded("refused"))
        rejected.release()
        assert (await first, await second) == (10, 11)
        await asyncio.sleep(0.03)
        assert (follower.machine.head, follower.machine.is_late) == (head, True)
        assert await members.read(follower, Ledger.total) == 11
        assert not follower.machine.disputed_index


@pytest.mark.parametrize("fault", ["crash", "power cut", "full disk", "rebuild", "transfer"])
@replicated(Ledger)
async def test_an_answered_command_survives(members: Members, fault: str) -> None:
    async with client_of(members) as client:
        leader, follower, _ = nodes = await members.roles()
        for node in nodes:
            node.stall(disk=False)
        assert [await client.call(Ledger.deposit, 1) for _ in range(3)] == [1, 2, 3]
        if fault == "full disk":
            vars(leader.machine.records)["write"] = refuse
        elif fault == "rebuild":
            leader.machine.damage = "a bad record"
        crashed = {"crash": [leader], "power cut": nodes}.get(fault, [])
        for node in crashed:
            node.crash()
        for node in crashed:
            await members.restart(node)
        for node in nodes:
            node.unstall()
        if fault == "transfer":
            await leader.raft.transfer_leader(follower.id)
        patient = client.with_options(timeout=60)
        assert await patient.read(Ledger.total) == 3
        assert await patient.call(Ledger.deposit, 1) == 4
        vars(leader.machine.records).pop("write", None)
        assert await balance(members) == 4


@replicated(Ledger, invariants=False, state_check_interval=0)
async def test_a_follower_that_lacks_an_answered_entry_disputes_the_next_one(
    members: Members,
) -> None:
    """The leader's store lacks that entry, too, but no refusal can explain the other base."""
    async with client_of(members) as client:
        leader, follower, _ = await members.roles()
        leader.stall(disk=False)
        old = all_records(follower.machine)
        revision = await client.call(Ledger.revision)
        await members.cluster.until(lambda: follower.machine.head.revision == revision)
        replace_records(follower.machine, old)
        await client.call(Ledger.deposit, 1)
        await members.cluster.until(lambda: bool(follower.machine.disputed_index), timeout=0.1)


@replicated(Ledger, invariants=False, state_check_interval=0)
async def test_a_leader_that_is_no_longer_confirmed_waits_for_apply(
    members: Members, gate: Gate
) -> None:
    async with client_of(members) as client:
        leader, *_ = await members.roles()
        call, entry = await gate.hold(members, client.call(Ledger.deposit, 1))
        leader.stall(disk=False)
        leader.runtime._runner.condition.confirmed_term = 0
        entry.release()
        assert await is_pending(call)
        leader.unstall()
        assert await call == 1
