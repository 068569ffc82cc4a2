"""Locks of a class while holders freeze, waiters die, leaders crash, and the data is replaced."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from decimal import Decimal
from typing import Any
from unittest.mock import AsyncMock

import pytest

from addons.objects.tests.locks.depot import Depot, client_of, use
from addons.objects.tests.support.states import Members, replicated, set_wall_clock
from raftify import NoLeader, OutcomeUnknown
from raftify.errors import (
    CodeUnavailable,
    ConfigError,
    NodeStopped,
    PeerRejected,
    ProposalDropped,
    QuotaExceeded,
    UnsupportedCommand,
)
from raftify.errors.reasons import ErrorReason
from raftify.storage.records.store import RecordStorage
from raftify_objects import (
    HeldLock,
    LeaseLost,
    Locks,
    Migration,
    State,
    StoredAs,
    Table,
    WaitTimeout,
    command,
    each,
)
from raftify_objects.api.caller import StateCaller
from raftify_objects.leader.calls.fences import fence_header
from raftify_objects.leader.executor import RECOVERY_STEP
from raftify_objects.locks.lease import Lease
from raftify_objects.testing import upgraded
from raftify_objects.upgrades.passes import StepLimits


async def die_waiting(client: StateCaller[Depot], names: list[str], ttl: float = 1) -> None:
    """Make requests that are never renewed."""
    await asyncio.gather(
        *(client.call(Locks.raftify_request_lock, name, ttl, "dead", b"secret") for name in names)
    )


async def freeze(held: HeldLock[Depot], other: StateCaller[Depot]) -> None:
    """End the renewals of `held`, and return when another client has had the lock "a"."""
    lease = held._lease
    lease._renewal.discard(lease)
    lease._expiry.cancel()
    while lease._tasks:
        lease._tasks.pop().cancel()
    await asyncio.create_task(use(other.lock("a")))  # the task of the holder would be refused


@pytest.mark.slow
@replicated(Depot)
async def test_no_update_is_lost_while_holders_freeze_and_leaders_crash(members: Members) -> None:
    written = []
    refused = []

    async def work(number: int) -> None:
        async with client_of(members) as client:
            for turn in range(3):
                with suppress(LeaseLost):
                    async with client.with_options(timeout=30).lock("a", ttl=1) as held:
                        stock = await held.read(Depot.level)
                        if turn == number:
                            await freeze(held, client.with_options(timeout=30))
                        try:
                            written.append(await held.call(Depot.store, stock + 1))
                        except LeaseLost:
                            refused.append(turn)
                            raise

    workers = asyncio.gather(*map(work, range(3)))
    for _ in range(2):
        await asyncio.sleep(1.2)
        leader = await members.cluster.leader()
        leader.crash()
        await members.restart(leader)
    await workers
    assert len(refused) >= 3
    assert await members.agreed(Depot.level) == len(written) > 0


@replicated(Depot, 1, invariants=False)
async def test_a_repetition_gets_its_result_after_the_lock_has_passed_on(members: Members) -> None:
    async with client_of(members) as client, client_of(members) as other:
        held = await client.lock("a", ttl=1).__aenter__()
        _, session = client._connected()
        send = session._propose
        first = []

        async def lose_the_response(data: bytes, **options: Any) -> bytes:
            session._propose = send
            first.append(await send(data, **options))
            await freeze(held, other)
            raise OutcomeUnknown("the connection broke")

        session._propose = lose_the_response
        keyed = held.with_options(key="first")
        revision = await held.call(Depot.store, 1)
        assert first
        assert not held.lost.is_set()
        with pytest.raises(LeaseLost, match="had no effect"):
            await keyed.call(Depot.store, 2)
        assert keyed.lost.is_set()
        assert held.lost.is_set()
        assert await other.read(Depot.level) == 1

        # The refused call has not used its key. Each holder then gets the same result.
        results = []
        for _ in range(2):
            async with other.lock("a") as next_holder:
                results.append(await next_holder.with_options(key="first").call(Depot.store, 2))
        results.append(await keyed.call(Depot.store, 2))
        assert results == [results[0]] * 3
        assert results[0] > revision


@replicated(Depot, 1, invariants=False)
async def test_the_options_of_a_view_reach_only_the_calls_of_the_program(members: Members) -> None:
    async with client_of(members) as client:
        view = client.with_options(key="once", stale=True)
        async with view.lock("a", ttl=1) as held:
            await asyncio.sleep(1.5)
            assert await held.call(Depot.store, 1) == await view.call(Depot.store, 1)
            patient = held.with_options(timeout=60, key="other")
        with pytest.raises(LeaseLost):
            await patient.call(Depot.store, 2)
        await client.call(Depot.store, 3)  # the fence is only in `held`


@replicated(Depot, 1, invariants=False)
async def test_dead_waiters_expire_together(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.state.bases.locks._MAX_EXAMINED", 100)
    async with client_of(members) as client:
        await die_waiting(client, ["a"] * 250)
        await use(client.lock("a", wait=1.2))
        assert await client.read(Depot.contenders) == 0


@replicated(Depot, 1, invariants=False)
async def test_later_requests_delete_the_dead_holders_of_other_names(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.state.bases.locks._SEARCH_INTERVAL", 1)
    monkeypatch.setattr("raftify_objects.state.bases.locks._SEARCH_STEP", 3)
    async with client_of(members) as client, client.lock("b"):
        await die_waiting(client, [*"acdefgh"])
        await asyncio.sleep(1.1)
        for _ in range(3):
            await use(client.lock("z"))
        assert [holder.name for holder in await client.read(Locks.lock_holders)] == ["b"]


@replicated(Depot, 1, invariants=False)
async def test_many_waiters_leave_watches_for_the_program(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.locks.lease._MAX_WATCHES", 4)
    async with client_of(members) as client, client_of(members) as other:
        backend = client._lock_backend()
        holders = asyncio.gather(*(use(other.lock(name), 1) for name in "abcdef"))
        await asyncio.sleep(0.1)
        same = [asyncio.create_task(use(client.lock("a"))) for _ in range(10)]
        await asyncio.sleep(0.04)
        assert backend.watches == 1  # each other waiter follows one of this client
        others = [asyncio.create_task(use(client.lock(name))) for name in "bcdef"]
        await asyncio.sleep(0.5)
        assert backend.watches == 4
        assert other._lock_backend().watches == 2
        await asyncio.wait_for(asyncio.gather(holders, *same, *others), 1.5)


@replicated(Depot, 1, invariants=False)
async def test_a_waiter_survives_the_failure_of_its_read(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client does not repeat the query of a program after such an error."""
    async with client_of(members) as client, client_of(members) as other:
        lost = ProposalDropped("the member has ended")._with_reason(ErrorReason.RESPONSE_LOST)
        monkeypatch.setattr(client, "_query", AsyncMock(side_effect=lost))
        async with other.lock("a"):
            waiter = asyncio.create_task(use(client.lock("a")))
            await asyncio.sleep(0.1)
        await waiter


@pytest.mark.parametrize("error", [86_400, -86_400])
@replicated(Depot, 1, invariants=False)
async def test_a_wrong_wall_clock_does_not_move_a_deadline(members: Members, error: float) -> None:
    (node,) = await members.roles()
    async with client_of(members) as client:
        await die_waiting(client, ["a"], ttl=2)
        set_wall_clock(node, error)
        with pytest.raises(WaitTimeout):
            await use(client.lock("a", wait=1.8))
        await use(client.lock("a", wait=0.4))


@pytest.mark.slow
@replicated(Depot, invariants=False)
async def test_a_failover_ends_only_the_locks_with_a_shorter_ttl(members: Members) -> None:
    async with client_of(members) as client, client.lock("long") as long:
        short = asyncio.create_task(use(client.lock("short", ttl=0.5), 4))
        await asyncio.sleep(0.2)
        waiter = asyncio.create_task(use(client.lock("short", ttl=0.5)))
        await asyncio.sleep(0.2)
        leader = await members.cluster.leader()
        leader.pause()
        await waiter
        with pytest.raises(LeaseLost):
            await short
        await long.call(Depot.store, 1)
        leader.resume()


@pytest.mark.parametrize(("count", "seconds"), [(100, 0.04), (5, 0.9)])
@replicated(Depot, 1, invariants=False)
async def test_renewals_pass_the_queued_commands(
    members: Members, count: int, seconds: float
) -> None:
    async with (
        client_of(members) as client,
        client_of(members) as other,
        client.lock("a", ttl=2) as held,
    ):
        await asyncio.gather(*(other.call(Depot.compute, seconds) for _ in range(count)))
        await held.call(Depot.store, 1)


@replicated(Depot, 1, invariants=False)
async def test_only_a_few_renewals_pass_at_a_time(members: Members) -> None:
    """Otherwise a client could stop all other callers with renewals."""
    contenders = [(("a", 1), bytes(20_000))]
    async with client_of(members) as client:
        first = await client.call(Depot.store, 1)
        _, second, *_ = await asyncio.gather(
            client.call(Depot.compute, 0.2),
            client.call(Depot.store, 2),
            *(client.call(Locks.raftify_renew_locks, contenders) for _ in range(10)),
        )
        assert second == first + 3  # after the slow command and one renewal


@replicated(Depot, 1, invariants=False)
async def test_a_recovery_ends_all_locks_and_raises_the_tokens(members: Members) -> None:
    """The holder may have read data that the recovery has lost, so it must not write."""
    (node,) = await members.roles()
    before = await members.call(node, Locks.raftify_request_lock, "a", 5, "frozen", b"secret")
    key = ("a", before.token)
    await members.call(node, Locks.raftify_request_lock, "b", 5, "frozen", b"secret")
    node.crash()
    with closing(node.storage.open()) as storage:
        assert isinstance(storage, RecordStorage)
        storage.recover(now=0)
    await members.restart(node)
    run = members.callers[node].run
    with pytest.raises(LeaseLost):
        await run(lambda caller: caller._with_fence(fence_header(*key)).call(Depot.store, 1))
    assert await members.call(node, Locks.raftify_renew_locks, [(key, b"secret")]) == []
    assert await members.read(node, Locks.raftify_lock_turn, *key) is None
    assert await members.call(node, Locks.raftify_pass_expired, *key) is None
    assert not await members.call(node, Locks.raftify_release_lock, "b", None, b"secret")
    await run(lambda caller: use(caller.lock("b", wait=0)))
    # The old holder can still use another system, so its record stays until its deadline.
    with pytest.raises(WaitTimeout):
        await run(lambda caller: use(caller.lock("a", wait=0)))
    after = await run(lambda caller: use(caller.lock("a", wait=5)))
    assert after.token > before.token + RECOVERY_STEP


@replicated(Depot, invariants=False)
async def test_a_holder_does_not_inherit_stale_reads(members: Members) -> None:
    """A fence would accept a write that is based on an old value."""
    leader, follower, _ = await members.roles()

    async def read_as_holder(caller: StateCaller[Depot]) -> int:
        async with caller.with_options(stale=True).lock("a") as held:
            members.cluster.network.isolate(follower.name)
            await members.call(leader, Depot.store, 1)
            assert await held.with_options(stale=True).read(Depot.level) == 0
            members.cluster.network.heal()
            return await held.read(Depot.level)

    assert await members.callers[follower].run(read_as_holder) == 1


@replicated(Depot, 1, invariants=False)
async def test_a_call_after_the_block_fails_also_if_the_release_has_failed(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Lease, "_delete_record", AsyncMock(side_effect=NoLeader()))
    async with client_of(members) as client:
        held = await use(client.lock("a"))
        with pytest.raises(LeaseLost):
            await held.call(Depot.store, 1)


@replicated(Depot, 1, invariants=False)
async def test_only_a_request_needs_room_in_the_quota(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client_of(members) as client:
        await die_waiting(client, ["a"], ttl=0.5)
        waiter = asyncio.create_task(use(client.lock("a", ttl=1), 2))
        await asyncio.sleep(0.1)
        monkeypatch.setattr("raftify_objects.host.service_calls.Leadership.available_bytes", 0)
        with pytest.raises(QuotaExceeded):
            await use(client.lock("b"))
        await waiter
        assert await client.read(Depot.contenders) == 0


class FileSizes(Migration, version=2):
    files: Table[int, Decimal]

    @each("files")
    def convert(self, key: int, data: bytes) -> None:
        self.files[key] = Decimal(len(data))


@StoredAs("Depot")
class ConvertedDepot(Locks, version=2, migrations=[FileSizes]):
    files: Table[int, Decimal]
    stock: int = 0

    @command
    def store(self, stock: int) -> int:
        self.stock = stock
        return 0


@pytest.mark.slow
@replicated(Depot, 1, invariants=False)
async def test_the_pause_of_an_upgrade_ends_only_a_lock_with_a_shorter_ttl(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.upgrades.steps.LIMITS", StepLimits(records=1))
    (node,) = await members.roles()
    async with client_of(members) as client, client_of(members) as other:
        await asyncio.gather(*(client.call(Depot.put, key, 1) for key in range(70)))
        async with client.lock("long", ttl=60) as kept:
            with pytest.raises(LeaseLost, match="had no effect"):  # noqa: PT012 - a whole block
                async with client.lock("short", ttl=4) as held:
                    standby = other.with_options(timeout=1).lock("short", ttl=4)
                    waiter = asyncio.create_task(use(standby))
                    await asyncio.sleep(0.1)
                    node.disk_latency = 0.12
                    await members.restart(node, ConvertedDepot)
                    await kept.with_options(timeout=60).call(Depot.store, 1)
                    node.disk_latency = 0.001
                    assert node.machine.head.paused > 6
                    assert held.lost.is_set()
                    assert (await asyncio.wait_for(waiter, 10)).token > held.token
                    await held.call(Depot.store, 2)


@pytest.mark.parametrize("stopped", [2, 3])
@replicated(Depot)
async def test_a_wait_without_a_limit_outlasts_an_outage(members: Members, stopped: int) -> None:
    nodes = (await members.roles())[:stopped]
    async with client_of(members) as client:
        await die_waiting(client, ["a"], ttl=5)
        standby = asyncio.create_task(use(client.lock("a", ttl=5)))
        await asyncio.sleep(1)
        for node in nodes:
            node.crash()
        with pytest.raises((NoLeader, OutcomeUnknown)):
            await use(client.lock("b", wait=1))
        await asyncio.sleep(25)
        assert not standby.done()
        for node in nodes:
            await members.restart(node)
        await asyncio.wait_for(standby, 20)


@replicated(Depot, 1)
async def test_the_end_of_the_client_ends_a_wait_in_an_outage(members: Members) -> None:
    (await members.cluster.leader()).crash()
    async with client_of(members) as client:
        standby = asyncio.create_task(use(client.with_options(timeout=1).lock("a")))
        await asyncio.sleep(5)
    with pytest.raises(NodeStopped):
        await asyncio.wait_for(standby, 5)


@pytest.mark.parametrize("permanent", [PeerRejected, QuotaExceeded, UnsupportedCommand])
@replicated(Depot, 1)
async def test_a_wait_without_a_limit_ends_at_the_first_permanent_error(
    members: Members, monkeypatch: pytest.MonkeyPatch, permanent: type[Exception]
) -> None:
    mixed = UnsupportedCommand("mixed")._with_reason(ErrorReason.MIXED_RELEASES)
    errors = [NoLeader("down"), CodeUnavailable("starting"), mixed, permanent("final")]
    monkeypatch.setattr("raftify_objects.locks.waiting.call_command", AsyncMock(side_effect=errors))
    async with client_of(members) as client:
        with pytest.raises(permanent) as raised:
            await use(client.lock("a"))
    assert raised.value is errors[-1]


@replicated(Depot, 1)
async def test_a_ttl_is_at_most_one_hour(members: Members) -> None:
    async with client_of(members) as client:
        await use(client.lock("a", ttl=3600))
        with pytest.raises(ConfigError):
            client.lock("a", ttl=3601)
        with pytest.raises(ConfigError):
            await die_waiting(client, ["a"], ttl=3601)


@StoredAs("Depot")
class DepotWithoutLocks(State):
    files: Table[int, bytes]
    stock: int = 0

    @command
    def store(self, stock: int) -> int:
        self.stock = stock
        return 0


@replicated(DepotWithoutLocks, 1, invariants=False)
async def test_a_release_adds_locks_and_a_rollback_removes_them(members: Members) -> None:
    (node,) = await members.roles()
    async with client_of(members) as client:
        await client.call(Depot.store, 1)
        with pytest.raises(UnsupportedCommand):
            await use(client.lock("a"))
        await members.restart(node, Depot)
        with pytest.raises(LeaseLost, match="had no effect"):  # noqa: PT012 - a whole block
            async with client.lock("a", ttl=5) as held:
                await held.call(Depot.store, 2)
                await members.restart(node, DepotWithoutLocks)
                await held.call(Depot.store, 3)
        await members.restart(node, Depot)
        async with client.lock("a", wait=6) as held:
            assert await held.read(Depot.level) == 2


class NoLocks(Migration, version=2, drops=("raftify_locks", "raftify_lock_search")):
    pass


@StoredAs("Depot")
class LaterDepot(DepotWithoutLocks, version=2, migrations=[NoLocks]):
    pass


def test_a_later_version_drops_the_fields_of_locks() -> None:
    depot = Depot()
    depot.store(5)
    depot.raftify_request_lock("a", 1, "host:1", b"secret")
    assert upgraded(depot, LaterDepot).stock == 5


@pytest.mark.slow
@replicated(Depot, 1)
async def test_a_program_keeps_its_lock_while_a_flood_evicts_its_sessions(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.leader.sessions.MAX_SESSIONS", 20)

    async def flood() -> None:
        for _ in range(30):
            async with client_of(members) as faulty:
                await faulty.call(Depot.store, 0)

    async with client_of(members) as healthy, healthy.lock("a", ttl=3) as held:
        sessions = set[int]()
        for number in range(8):
            await asyncio.gather(flood(), asyncio.sleep(1))
            await held.call(Depot.store, number)
            sessions.add(healthy._connected()[1]._id)
        assert not held.lost.is_set()
        assert len(sessions) > 3
