"""Members whose records are wrong in a way that only a comparison with the others can find."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from addons.objects.tests.support.replicas import entry_after
from addons.objects.tests.support.states import (
    Bank,
    Members,
    all_records,
    replace_records,
    replicated,
)
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.problem import ProblemKind
from raftify_objects.api.caller import StateCaller
from raftify_objects.host.extension import calls_of
from raftify_objects.host.service import Service
from raftify_objects.store.records import Changes
from raftify_objects.store.replica import Replica
from tests.support.simulation import simulated

Node = SimulatedNode[Replica]


async def deposit(members: Members, node: Node) -> int:
    caller = members.callers[node].with_options(timeout=60)
    balance: int = await caller.run(lambda _: caller.call(Bank.deposit, "a"))
    return balance


async def lose_a_write(members: Members, node: Node) -> None:
    """Make the balance 2, and then give `node` the records from the time at which it was 1."""
    leader = await members.cluster.leader()
    await deposit(members, leader)
    await asyncio.sleep(2)  # virtual time, for the leader's first comparison
    old = all_records(node.machine)
    await deposit(members, leader)
    await members.cluster.converge()
    replace_records(node.machine, old)


def change_a_value(node: Node) -> None:
    """Change the balance. The `Head` stays, so only a digest shows the difference."""
    records = all_records(node.machine)
    [key] = [key for key in records if key.startswith(b"accounts")]
    replace_records(node.machine, records | {key: b"\x63"})


async def wait_for_equal_records(members: Members, timeout: float = 30) -> None:
    nodes = members.cluster.running()

    def are_equal() -> bool:
        if not all(node.runtime._runner.condition.may_read for node in nodes):
            return False
        return all(all_records(node.machine) == all_records(nodes[0].machine) for node in nodes)

    await members.cluster.until(are_equal, timeout=timeout)


def differences(members: Members) -> int:
    return sum(node.runtime.report().state_differences for node in members.cluster.running())


async def check_stale_leader(members: Members, has_bad_snapshot: bool) -> None:
    leader, stale, *_ = await members.roles()
    await lose_a_write(members, stale)
    if has_bad_snapshot:
        await stale.raft.admin.make_snapshot()
    await leader.raft.admin.transfer_leader(stale.id)
    reader = members.callers[stale].with_options(timeout=60)
    assert await reader.run(lambda _: reader.read(Bank.balance, "a")) == 2
    assert [await deposit(members, leader) for _ in range(3)] == [3, 4, 5]
    await wait_for_equal_records(members)
    assert await members.read(stale, Bank.balance, "a") == 5
    assert differences(members)


@pytest.mark.parametrize("has_bad_snapshot", [False, True])
@pytest.mark.parametrize("is_one_down", [False, True])
@replicated(Bank, invariants=False, state_check_interval=0)
async def test_a_leader_that_lacks_a_write_serves_nothing(
    members: Members, is_one_down: bool, has_bad_snapshot: bool
) -> None:
    if is_one_down:
        await (await members.roles())[2].stop()
    await check_stale_leader(members, has_bad_snapshot)


@pytest.mark.parametrize("has_bad_snapshot", [False, True])
@replicated(Bank, 2, invariants=False)
async def test_a_leader_of_two_that_lacks_a_write_serves_nothing(
    members: Members, has_bad_snapshot: bool
) -> None:
    await check_stale_leader(members, has_bad_snapshot)


@pytest.mark.slow
@replicated(Bank, invariants=False, state_check_interval=0)
async def test_a_leader_whose_rebuild_has_lost_a_write_serves_nothing(members: Members) -> None:
    leader, other, _ = await members.roles()
    vars(leader.runtime.transfer)["transfer_unless_recent"] = lambda **_: asyncio.sleep(0)
    await lose_a_write(members, leader)
    await leader.raft.admin.make_snapshot()
    leader.machine.damage = "a test"
    await members.cluster.until(lambda: leader.machine.is_usable)
    assert await members.read(leader, Bank.balance, "a") == 2
    assert await deposit(members, other) == 3
    await wait_for_equal_records(members)


@pytest.mark.parametrize("size", [2, 3])
def test_a_follower_that_lacks_a_write_reports_it_and_is_repaired(
    size: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Its next entry looks like one that follows a refused entry, except for `applied`."""

    @replicated(Bank, size, invariants=False, state_check_interval=0)
    async def run(members: Members) -> None:
        leader, stale, *_ = await members.roles()
        await lose_a_write(members, stale)
        assert await deposit(members, leader) == 3
        reading = asyncio.create_task(members.read(stale, Bank.balance, "a"))
        with suppress(TimeoutError):
            await members.cluster.until(lambda: stale.runtime._runner.condition.is_disputed, 5)
        assert stale.runtime._runner.condition.is_disputed
        report = stale.runtime.report()
        assert report.state_differences == 1
        assert ProblemKind.STATE_MACHINE in [each.kind for each in stale.raft.metrics().problems]
        await wait_for_equal_records(members)
        assert await reading == 3

    run()
    assert "has computed it on another state" in caplog.text


@pytest.mark.parametrize(
    ("is_one_down", "load", "reader"),
    [
        (False, "restart", "program"),
        (False, "rebuild", "client"),
        (True, "restart", "client"),
        (True, "rebuild", "program"),
    ],
)
@replicated(Bank, invariants=False, state_check_interval=0)
async def test_a_follower_that_has_loaded_an_old_state_answers_no_read_from_it(
    members: Members, is_one_down: bool, load: str, reader: str
) -> None:
    """No write and no periodic comparison follows, so only the read can find the difference."""
    leader, stale, third = await members.roles()
    await lose_a_write(members, stale)
    await stale.raft.admin.make_snapshot()
    if load == "restart":
        await members.restart(stale)
    else:
        stale.machine.damage = "a test"
    if is_one_down:
        await members.cluster.until(lambda: stale.runtime.state.leader_id == leader.id)
        await third.stop()
    if reader == "program":
        assert await members.read(stale, Bank.balance, "a") == 2
    else:
        await members.cluster.until(lambda: stale.machine.is_usable)
        async with members.cluster.client(spread_reads=True) as client:
            assert client._spread is not None
            client._spread._random = Mock(choice=lambda _addresses: stale.address)
            caller = StateCaller(Bank)
            caller._connect(client)
            assert [await caller.read(Bank.balance, "a") for _ in range(20)] == [2] * 20
        assert differences(members)
    await wait_for_equal_records(members)
    assert await members.read(stale, Bank.balance, "a") == 2


@replicated(Bank, state_check_interval=0)
async def test_a_restarted_follower_asks_once_and_needs_no_entry_and_no_third_member(
    members: Members,
) -> None:
    leader, restarted, third = await members.roles()
    await deposit(members, leader)
    await asyncio.sleep(2)  # virtual time, for the leader's first comparison
    await restarted.raft.admin.make_snapshot()
    api = leader.runtime.api
    asked = AsyncMock(wraps=api.state_digest)
    api.state_digest = asked  # type: ignore[method-assign]
    committed = leader.runtime.state.committed
    await members.restart(restarted)
    await members.cluster.until(lambda: restarted.runtime.state.leader_id == leader.id)
    await third.stop()
    assert [await members.read(restarted, Bank.balance, "a") for _ in range(3)] == [1, 1, 1]
    assert asked.call_count == 1
    assert leader.runtime.state.committed == committed
    assert not differences(members)


@replicated(Bank, state_check_interval=0)
async def test_a_restarted_follower_does_not_dispute_a_leader_that_applies_slowly(
    members: Members,
) -> None:
    leader, restarted, _ = await members.roles()
    await deposit(members, leader)
    await asyncio.sleep(2)  # virtual time, for the leader's first comparison
    revision = leader.machine.head.revision
    entry = entry_after(leader.machine.head, Changes({b"new": b""}), term=99)
    leader.stall(disk=False)
    appending = asyncio.create_task(
        leader.call(lambda raft: calls_of(raft).leadership(raft.metrics().term).append(entry))
    )
    await members.cluster.until(lambda: restarted.machine.head.revision > revision)
    await restarted.raft.admin.make_snapshot()
    await members.restart(restarted)
    reading = asyncio.create_task(members.read(restarted, Bank.balance, "a"))
    await asyncio.sleep(1)  # virtual time
    assert leader.leads
    leader.unstall()
    await appending
    assert await reading == 1
    assert not differences(members)


@replicated(Bank, invariants=False, state_check_interval=0)
async def test_a_dispute_stops_a_leader_that_loses_a_write_in_its_term(members: Members) -> None:
    """Only the checks of its store could prevent its first entry. The followers dispute it."""
    leader, other, _ = await members.roles()
    await lose_a_write(members, leader)
    entry = entry_after(leader.machine.head, Changes({b"wrong": b""}), term=99)
    await leader.call(lambda raft: calls_of(raft).leadership(raft.metrics().term).append(entry))
    await members.cluster.until(lambda: not leader.leads, timeout=1)
    assert await deposit(members, other) == 3
    await wait_for_equal_records(members)


@replicated(Bank)
async def test_a_slow_follower_does_not_delay_a_new_leader(members: Members) -> None:
    old, new, slow = await members.roles()
    await deposit(members, new)
    slow.stall(disk=False)
    start = members.cluster.now
    await old.raft.admin.transfer_leader(new.id)
    assert await deposit(members, new) == 2
    assert members.cluster.now - start < 0.2
    slow.unstall()


@replicated(Bank)
async def test_a_stuck_follower_does_not_stop_the_only_other_member(members: Members) -> None:
    old, new, stuck = await members.roles()
    await deposit(members, new)
    await members.cluster.converge()
    stuck.stall(disk=False)
    await deposit(members, new)
    await old.raft.admin.transfer_leader(new.id)
    await old.stop()
    # While `old` counts as active, the stop of `new` could transfer the leadership to `stuck`.
    await members.cluster.until(lambda: new.runtime.context.activity.is_inactive(old.id))
    stuck.raft.admin.runtime_config.elect = False
    await members.restart(new)
    assert await deposit(members, new) == 3
    stuck.unstall()
    assert not differences(members)


@replicated(Bank, state_check_interval=0)
async def test_a_loaded_state_that_was_compared_does_not_wait_for_a_stuck_voter(
    members: Members,
) -> None:
    first, loaded, third = await members.roles()
    await deposit(members, first)
    await members.cluster.converge()
    await loaded.raft.admin.make_snapshot()
    await members.restart(loaded)
    await first.raft.admin.transfer_leader(third.id)
    await asyncio.sleep(2)  # virtual time, for the comparison of the new leader
    first.raft.admin.runtime_config.elect = False
    first.stall(disk=False)
    third.crash()
    assert await deposit(members, loaded) == 2
    first.unstall()


@pytest.mark.slow
@pytest.mark.parametrize("load", ["restart", "rebuild"])
def test_a_leader_that_has_loaded_an_old_state_waits_for_a_slow_voter(
    load: str, caplog: pytest.LogCaptureFixture
) -> None:
    def reports_wait(node: Node) -> bool:
        problems = node.raft.metrics().problems
        return any("waits for a comparison" in p.text and not p.is_warning for p in problems)

    @replicated(Bank, invariants=False, state_check_interval=0)
    async def run(members: Members) -> None:
        old, stale, slow = await members.roles()
        await lose_a_write(members, stale)
        await stale.raft.admin.make_snapshot()
        slow.raft.admin.runtime_config.elect = False
        slow.stall(disk=False)
        old.crash()
        if load == "restart":
            await members.restart(stale)
        else:
            stale.machine.damage = "a test"
        writing = asyncio.create_task(deposit(members, stale))
        await asyncio.sleep(30)  # virtual time
        assert stale.leads
        assert not writing.done()
        assert reports_wait(stale)
        slow.raft.admin.runtime_config.elect = True
        slow.unstall()
        assert await writing == 3
        await wait_for_equal_records(members)
        await members.cluster.until(lambda: not reports_wait(stale))

    run()
    assert "waits for a comparison of its state" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("size", "running"), [(3, 3), (3, 2), (2, 2)])
def test_a_wrong_value_of_a_new_leader_is_found_soon_and_not_copied(
    size: int, running: int
) -> None:
    @replicated(Bank, size, invariants=False, state_check_interval=3600)
    async def run(members: Members) -> None:
        leader, wrong, *others = await members.roles()
        await deposit(members, leader)
        await asyncio.sleep(15)  # virtual time
        if running < size:
            await others[0].stop()
        change_a_value(wrong)
        await leader.raft.admin.transfer_leader(wrong.id)
        await wait_for_equal_records(members, timeout=10)
        assert await members.read(wrong, Bank.balance, "a") == 1

    run()


@pytest.mark.slow
@replicated(Bank, invariants=False, state_check_interval=5)
async def test_a_difference_that_a_rebuild_keeps_causes_only_one_rebuild(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    leader, wrong, absent = await members.roles()
    await deposit(members, leader)
    await asyncio.sleep(2)  # virtual time
    await absent.stop()
    change_a_value(wrong)
    await wrong.raft.admin.make_snapshot()
    await asyncio.sleep(30)  # virtual time
    assert caplog.text.count("builds its state again; check the disk") == 2
    await members.restart(absent)
    await wait_for_equal_records(members)
    assert await members.read(wrong, Bank.balance, "a") == 1


@pytest.mark.slow
@replicated(Bank, state_check_interval=60)
async def test_leader_changes_neither_prevent_nor_multiply_digests(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, start_digest = Counter[int](), Replica.start_digest

    def count(replica: Replica) -> Callable[[], bytes]:
        counts[id(replica)] += 1
        return start_digest(replica)

    monkeypatch.setattr(Replica, "start_digest", count)
    for _ in range(14):
        leader, other, _ = await members.roles()
        await leader.raft.admin.transfer_leader(other.id)
        await asyncio.sleep(1)  # virtual time
    assert [*counts.values()] == [2, 2, 2]


@replicated(Bank, 2, invariants=False, state_check_interval=5)
async def test_a_restart_does_not_forget_a_difference_without_a_majority(members: Members) -> None:
    leader, wrong = await members.roles()
    await deposit(members, leader)
    await asyncio.sleep(2)  # virtual time
    change_a_value(wrong)
    await wrong.raft.admin.make_snapshot()
    vars(leader.runtime.transfer)["transfer_unless_recent"] = lambda **_: asyncio.sleep(0)
    vars(leader.runtime._runner)["snapshot"] = lambda *_: asyncio.sleep(0)
    await members.cluster.until(lambda: wrong.machine.is_wrong)
    await members.restart(wrong)
    await members.cluster.until(lambda: wrong.runtime.state.leader_id == leader.id)
    assert wrong.machine.is_wrong
    del vars(leader.runtime._runner)["snapshot"]
    await wait_for_equal_records(members)
    assert await members.read(wrong, Bank.balance, "a") == 1


@simulated(1, machine=lambda: Replica(None))
async def test_a_query_of_a_service_waits_for_a_rebuild(cluster: SimulatedCluster[Replica]) -> None:
    node = await cluster.leader()
    replica = node.machine
    calls_of(node.raft).serve(
        Service(start_query=lambda _, done: done.set_result(replica.damage.encode()))
    )
    await node.raft.read_index()
    replica.damage = "a test"
    assert await node.call(lambda raft: raft.query(b"", stale=True)) == b""
