"""Orders of events in which a careless leader would lose, repeat or invent a transaction."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from msgspec import msgpack, structs

from addons.objects.tests.leader.ledger import (
    LARGE_DISK,
    LARGE_FILE,
    LEDGER,
    RUNS,
    SMALL_DISK,
    Gate,
    Ledger,
    RawSession,
    Refused,
    balance,
    enable_quota,
    request_of,
    resize_disks,
    roles_with_sessions,
)
from addons.objects.tests.support.states import Members, SimulatedClient, all_records, replicated
from raftify.callers import SESSION_PREFIX
from raftify.errors import (
    LeaderTransferring,
    Overloaded,
    QuotaExceeded,
    RaftifyError,
    RejectEntry,
    SessionExpired,
)
from raftify.sessions import LEADER_HEADER, OPEN_ENTRY, STAMP, WithHeader
from raftify_objects.host.extension import calls_of
from raftify_objects.leader import sessions
from raftify_objects.leader.executor import Executor, ExecutorJob, Request
from raftify_objects.store.records import ChangeEntry, Changes, LoggedTransaction, StoreReader
from raftify_objects.store.replica import Replica


def next_entry(replica: Replica, changes: Changes) -> bytes:
    """Return an entry that fits the state of `replica`, and that no executor knows."""
    head = replica.head
    new = structs.replace(head, id=(head.id[0], 10**6), revision=head.revision + 1)
    return msgpack.encode(
        ChangeEntry(head.id, new, [LoggedTransaction(new.revision, "", changes)], Changes())
    )


@replicated(Ledger)
async def test_a_deposed_leader_returns_no_exception(members: Members) -> None:
    old, other, _ = await roles_with_sessions(members)
    old.raft.admin.runtime_config.tick = False  # it does not notice that it has no quorum
    members.cluster.network.isolate(old.name)
    assert await members.call(other, Ledger.deposit, 100) == 100
    withdrawal = asyncio.create_task(members.call(old, Ledger.withdraw, 30))
    await asyncio.sleep(1)
    assert (RUNS.count("withdraw"), old.leads, withdrawal.done()) == (1, True, False)
    old.raft.admin.runtime_config.tick = True
    members.cluster.heal()
    assert await withdrawal == await balance(members) == 70


@pytest.mark.slow
@replicated(Ledger)
async def test_an_entry_does_not_fit_the_replacement_of_its_base(
    members: Members, gate: Gate
) -> None:
    leader, *_ = await roles_with_sessions(members)
    first, t1 = await gate.hold(members, members.call(leader, Ledger.deposit, 10))
    second, t2 = await gate.hold(members, members.call(leader, Ledger.deposit, 1))
    first.cancel()
    third = asyncio.create_task(members.call(leader, Ledger.deposit, 100))
    for entry in (t1, t2):
        entry.future.set_exception(Overloaded("refused"))
    assert (await second, await third) == (1, 101)
    # One entry has taken the place of T1.
    assert leader.machine.head.id[1] == msgpack.decode(t2.data, type=ChangeEntry).head.id[1] + 1
    with pytest.raises(RejectEntry, match="another state"):
        await t2.append()
    assert await balance(members) == 101


@pytest.mark.parametrize("has_expired", [False, True])
@replicated(Ledger)
async def test_a_repetition_of_a_request_in_the_overlay(
    members: Members, gate: Gate, monkeypatch: pytest.MonkeyPatch, has_expired: bool
) -> None:
    monkeypatch.setattr(sessions, "EXPIRY_INTERVAL", 0)
    leader, *_ = await members.roles()
    session = await RawSession.open(leader)
    await members.call(leader, Ledger.deposit, 100)
    steps = [await gate.hold(members, session.call(0, Ledger.withdraw, 30))]
    if has_expired:
        monkeypatch.setattr(sessions, "SESSION_TTL", 0)
        steps.append(await gate.hold(members, members.call(leader, Ledger.deposit, 0)))
    steps.append(await gate.hold(members, session.call(0, Ledger.withdraw, 30)))
    steps.append(await gate.hold(members, members.call(leader, Ledger.deposit, 1)))
    await asyncio.sleep(0.5)
    assert not any(call.done() for call, _ in steps)
    for _, entry in steps:
        entry.release()
    original, *_, repetition, deposit = (call for call, _ in steps)
    assert (await original, await deposit, await balance(members)) == (70, 71, 71)
    if has_expired:
        assert isinstance(repetition.exception(), SessionExpired)
    else:
        assert repetition.result() == 70
    assert RUNS.count("withdraw") == 1


@pytest.mark.parametrize("moment", ["before the snapshot", "after the snapshot", "never"])
@pytest.mark.parametrize(
    ("call", "expected"), [((Ledger.deposit, 1), 2), ((Ledger.append,), (2, [0, 1]))]
)
def test_an_entry_is_applied_while_the_next_one_is_executed(
    moment: str, call: tuple[Any, ...], expected: object
) -> None:
    replica, unapplied, numbers = Replica(None), list[bytes](), iter(range(1, 10))
    replica.reset()
    replica.entry_is_from_leader = True

    def apply(*, now: bool = True) -> None:
        while now and unapplied:
            replica.apply(unapplied.pop(0))

    def open_reader() -> StoreReader:
        apply(now=moment == "before the snapshot")
        reader = replica.reader()
        apply(now=moment == "after the snapshot")
        return reader

    def execute(*data: bytes) -> bytes:
        requests = [Request(one, 0.0, 0.0) for one in data]
        batch = executor.run(ExecutorJob((1, next(numbers)), "uid", 0.0, False, 1 << 30, requests))
        unapplied.append(batch.entry)
        return b"".join(result for result in batch.results if isinstance(result, bytes))

    executor = Executor(LEDGER, open_reader, lambda: 0.0)
    execute()
    session = int.from_bytes(execute(OPEN_ENTRY))
    apply()
    execute(request_of(session, 0, *call))
    result = execute(request_of(session, 1, *call))
    assert LEDGER.commands[call[0].__name__].decode_result(result) == expected
    apply()


@replicated(Ledger)
async def test_a_rejected_entry_stores_no_result(members: Members, gate: Gate) -> None:
    leader, *_ = await members.roles()
    session = await RawSession.open(leader)
    call, entry = await gate.hold(members, session.call(0, Ledger.deposit, 1))
    other = next_entry(leader.machine, Changes())
    await leader.call(
        lambda raft: calls_of(raft).leadership(leader.runtime.state.term).append(other)
    )
    with pytest.raises(RejectEntry, match="another state"):
        await entry.release()
    assert await session.call(0, Ledger.deposit, 1) == await call == await balance(members) == 1
    assert RUNS == ["deposit", "deposit"]


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [QuotaExceeded, Overloaded, LeaderTransferring])
@replicated(Ledger)
async def test_the_log_refuses_an_entry_and_accepts_the_next_one(
    members: Members, gate: Gate, refusal: type[RaftifyError]
) -> None:
    await enable_quota(members)
    leader, absent, _ = await roles_with_sessions(members)
    put, t2 = await gate.hold(members, members.call(leader, Ledger.put, 0, LARGE_FILE))
    look, t3 = await gate.hold(members, members.call(leader, Ledger.look))
    if refusal is QuotaExceeded:
        await resize_disks(members, SMALL_DISK)
        t2.release()
    elif refusal is Overloaded:
        t2.future.set_exception(Overloaded("refused"))
    else:
        members.cluster.network.isolate(absent.name)
        transfer = asyncio.create_task(leader.raft.admin.transfer_leader(absent.id, timeout=0.5))
        await members.cluster.until(lambda: calls_of(leader.raft).leadership(1).is_transferring)
        t2.release()
        with suppress(RaftifyError):
            await transfer
        await members.cluster.until(lambda: not calls_of(leader.raft).leadership(1).is_transferring)
    with pytest.raises(RejectEntry, match="another state"):
        await t3.release()
    assert type(t2.future.exception()) is refusal
    seen = await look
    if refusal is QuotaExceeded:
        assert isinstance(put.exception(), QuotaExceeded)
        assert seen == (0, 0)
        await resize_disks(members, LARGE_DISK)
    else:
        assert seen == (await put, 1)
    assert RUNS == ["put", "look", "put", "look"]
    members.cluster.heal()
    assert await members.call(leader, Ledger.deposit, 1) == await balance(members) == 1


@pytest.mark.slow
@replicated(Ledger)
async def test_a_caller_cannot_propose_an_entry(members: Members) -> None:
    leader, follower, _ = await roles_with_sessions(members)
    entry = next_entry(leader.machine, Changes({LEDGER.fields["balance"].prefix: b"\x07"}))
    stamped = STAMP.pack(SESSION_PREFIX, 1, 0, 0, 0) + LEADER_HEADER[STAMP.size :]
    before = all_records(leader.machine)
    async with members.cluster.client() as client:
        for propose in (client.propose, client.session().propose, follower.raft.propose):
            for header in (b"", LEADER_HEADER, stamped):
                for data in (header + entry, WithHeader(header + entry)):
                    with pytest.raises((RejectEntry, SessionExpired)):
                        await propose(data)
    assert (await balance(members), all_records(leader.machine)) == (0, before)
    await leader.call(
        lambda raft: calls_of(raft).leadership(leader.runtime.state.term).append(entry)
    )
    assert await balance(members) == 7


@replicated(Ledger, 1)
async def test_a_deadline_after_an_idle_time(members: Members) -> None:
    (node,) = await roles_with_sessions(members)
    await asyncio.sleep(59)
    await members.call(node, Ledger.renew, 10.0)
    await asyncio.sleep(9.9)
    assert not await members.call(node, Ledger.has_expired)
    await asyncio.sleep(0.1)
    assert await members.call(node, Ledger.has_expired)


@replicated(Ledger, 1)
async def test_a_request_has_the_time_of_its_arrival(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Ledger.renew, 2.0)
    work = asyncio.create_task(members.call(node, Ledger.work, 4.0))
    await asyncio.sleep(1)
    renewal = asyncio.create_task(members.call(node, Ledger.renew, 2.0))
    await asyncio.sleep(1.1)
    assert not work.done()
    assert (await members.call(node, Ledger.has_expired), await renewal) == (False, True)
    assert await members.call(node, Ledger.has_expired)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["log", "snapshot"])
@replicated(Ledger)
async def test_a_result_survives_the_restart_of_all_members(members: Members, source: str) -> None:
    cluster, nodes = members.cluster, await members.roles()
    client = SimulatedClient(Ledger, cluster).with_options(timeout=60)
    await client.call(Ledger.revision)
    withdrawal = asyncio.create_task(client.call(Ledger.withdraw, 30))
    put = asyncio.create_task(client.call(Ledger.put, 0, 1))
    await cluster.until(lambda: len(RUNS) == 2, timeout=1)
    cluster.network.isolate("client1")
    await members.call(nodes[0], Ledger.deposit, 100)  # a second execution would now succeed
    token = await members.agreed(lambda ledger: ledger.token)
    for node in nodes if source == "snapshot" else ():
        await node.raft.admin.make_snapshot()
    for node in nodes:
        node.crash()
    for node in nodes:
        await members.restart(node)
    assert (withdrawal.done(), put.done()) == (False, False)
    cluster.heal()
    with pytest.raises(Refused):
        await withdrawal
    assert (await put, await balance(members), len(RUNS)) == (token, 100, 3)
    await client.client.close()


@pytest.mark.slow
@replicated(Ledger)
async def test_deletions_work_when_the_quota_is_reached(members: Members) -> None:
    await enable_quota(members)
    leader, follower, _ = await roles_with_sessions(members)
    session = await RawSession.open(follower)
    first = await session.call(0, Ledger.put, 0, 20_000)
    await resize_disks(members, SMALL_DISK)
    count = 1
    for size in (20_000, 2_000, 200, 20):
        with suppress(QuotaExceeded):
            while await members.call(follower, Ledger.put, count, size):
                count += 1
    await asyncio.sleep(3)  # a snapshot and the compaction can free some space
    index = leader.runtime.state.committed
    with pytest.raises(QuotaExceeded, match="delete records"):
        await session.call(1, Ledger.put, count, 100_000)
    assert leader.runtime.state.committed == index  # a refusal does not use up the reserve
    assert await session.call(0, Ledger.put, 0, 20_000) == first

    calls = [(Ledger.delete, 0), (Ledger.put, count, 100_000), (Ledger.delete, 1)]
    results = await asyncio.gather(
        *(members.call(leader, *call) for call in calls), return_exceptions=True
    )
    assert [type(result) for result in results] == [type(None), QuotaExceeded, type(None)]
    assert await members.agreed(lambda ledger: [*ledger.files]) == [*range(2, count)]

    # The refusal is not stored, so the same request can still take effect, once.
    await resize_disks(members, LARGE_DISK)
    token = await session.call(1, Ledger.put, count, 100_000)
    assert await session.call(1, Ledger.put, count, 100_000) == token


@pytest.mark.slow
@pytest.mark.parametrize("read", [Ledger.total, lambda ledger: ledger.balance])
@replicated(Ledger)
async def test_a_read_waits_for_the_store(members: Members, read: Any) -> None:
    leader, follower, _ = await roles_with_sessions(members)
    follower.stall(disk=False)
    await members.call(leader, Ledger.deposit, 1)
    reading = asyncio.create_task(members.read(follower, read))
    await asyncio.sleep(1)
    assert follower.runtime.state.committed == leader.runtime.state.committed
    assert not reading.done()
    follower.unstall()
    assert await reading == 1
