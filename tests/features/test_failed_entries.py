"""An exception in `apply` or `migrate` costs one call, and never an acknowledged write."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import pytest

from raftify import ApplyFailed, EntryDiscarded, RaftifyError, Rejected
from raftify.core.types import Entry
from raftify.errors import SnapshotTemporarilyUnavailable, StateMachineError, StorageError
from raftify.features.failed_entries import FailedEntries
from raftify.node.apply.applier import Failure
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.wire.report import ProblemKind
from tests.features.test_backups import download
from tests.support.inspection import inside
from tests.support.releases.failures import (
    BAD,
    apply_a_bad_call,
    begin,
    crash_all_at_a_failure,
    fail,
    failed_index,
    isolate_at_a_failure,
    never,
    paused_leader,
    stored_styles,
    styles,
)
from tests.support.releases.ledger import Book, Book2, CheckedLedger, Ledger
from tests.support.releases.site import CHECK_INTERVAL, Node, Site, at_site

# -- one call fails -------------------------------------------------------------------------


@pytest.mark.slow
@at_site()
async def test_only_the_caller_gets_an_error(site: Site) -> None:
    leader, follower, _ = await begin(site)
    term = inside(leader).term
    with pytest.raises(ApplyFailed, match=r"KeyError at ledger\.py:\d+$"):
        await follower.raft.propose(BAD, timeout=0.5)
    assert await site.write()
    await asyncio.sleep(100)
    await site.assert_exact()
    assert inside(leader).term == term
    assert [each.is_warning for each in site.problems(ProblemKind.FAILED_ENTRY)] == [True]
    assert [inside(node).report().apply_failures for node in site.nodes] == [1, 0, 0]


@pytest.mark.slow
@styles
@pytest.mark.parametrize(("size", "learners"), [(1, 0), (3, 1)])
@at_site()
async def test_the_other_calls_of_a_batch_keep_their_results(
    site: Site, style: str, size: int, learners: int
) -> None:
    nodes = await begin(site, size, learners=learners)
    restores = nodes[0].machine.calls["restore"]
    prefixes = ["k", "bad", "k", "bad", "bad", "k"]
    assert all(
        await asyncio.gather(*(site.write(None, 5, prefix=p, caller=site.client) for p in prefixes))
    )
    assert sum(key.startswith("bad") and not result for key, result in site.results.items()) == 3
    assert (nodes[0].machine.calls["restore"] == restores) == (style == "atomic")
    await site.assert_exact()

    # A corrected release skips the same entries.
    for node in nodes:
        node.crash()
        site.start(node, fails=never)
    await site.assert_exact()
    assert style not in ("sqlite", "atomic") or not nodes[0].machine.calls["restore"]


@pytest.mark.slow
@at_site()
async def test_a_caller_gets_the_stored_error_after_a_lost_response(site: Site) -> None:
    leader, *_ = await begin(site)
    async with site.cluster.client(name="caller") as client:
        await client.propose(Book("first", 5))
        for node in site.nodes:
            site.cluster.network.cut(node.name, "caller")
        call = asyncio.create_task(client.propose(BAD, timeout=90))
        await asyncio.sleep(3)
        site.cluster.heal()
        with pytest.raises(ApplyFailed):
            await call
    assert inside(leader).part(FailedEntries).count == 1


@pytest.mark.slow
@pytest.mark.parametrize("fails", [None, never], ids=["bug", "fix"])
@pytest.mark.parametrize("is_frozen", [False, True])
@at_site()
async def test_a_member_that_was_down_on_an_idle_site_is_no_obstacle(
    site: Site, fails: Any, is_frozen: bool
) -> None:
    *_, down = await begin(site)
    if is_frozen:
        site.cluster.network.isolate(down.name)
    down.crash()
    await asyncio.sleep(60)
    await fail(site)
    assert await site.write()
    site.cluster.heal()
    site.start(down, **{"fails": fails} if fails else {})
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_a_late_member_with_the_fix_never_has_the_rejected_entry(site: Site) -> None:
    """With large entries, the rejection arrives in a later message than the entry."""
    leader, _, down = await begin(site)
    down.crash()
    await asyncio.sleep(2)
    entries = [BAD, *(Book(str(number) * 400_000, 5) for number in range(5))]
    await asyncio.gather(*map(leader.raft.propose, entries), return_exceptions=True)
    keys: list[str] = []
    site.start(down, fails=keys.append)
    await site.assert_exact()
    assert len(keys) == 6
    assert "bad" not in keys


@pytest.mark.slow
@at_site()
async def test_a_restarted_leader_knows_the_rejections_before_its_snapshot(site: Site) -> None:
    """It still has these entries, and sends them to a late member."""
    *others, down = await begin(site)
    down.crash()
    await asyncio.sleep(2)
    entries = [BAD, *(Book(str(number) * 400_000, 5) for number in range(5))]
    await asyncio.gather(*map(others[0].raft.propose, entries), return_exceptions=True)
    for node in others:
        await node.raft.read_index()
        await node.raft.admin.make_snapshot()
    for node in others:
        await site.stop(node)
        site.start(node)
    await site.cluster.leader()
    keys: list[str] = []
    site.start(down, fails=keys.append)
    await site.assert_exact()
    assert "bad" not in keys
    assert len(keys) == 6


@pytest.mark.slow
@at_site()
async def test_a_slow_member_does_not_delay_the_decision(site: Site) -> None:
    *_, slow = await begin(site)
    slow.apply_latency = 10
    assert await site.write()
    await asyncio.sleep(0.5)
    await fail(site)
    slow.apply_latency = 0
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_a_member_joins_during_failing_calls(site: Site) -> None:
    await begin(site)
    site.cluster.make_machine = lambda: site.machine("old", 4)
    joining = asyncio.create_task(site.cluster.join())
    while not joining.done():
        await fail(site)
    await joining
    await site.assert_exact()


@pytest.mark.slow
@at_site(snapshot_entries=500)
async def test_repeated_failures_do_not_stop_the_compaction(site: Site) -> None:
    leader, *_ = await begin(site)

    async def fail_often() -> None:
        for _ in range(5):
            await fail(site)

    async def write_much() -> None:
        for round_ in range(6):
            await leader.raft.propose_many([Book(f"{round_} {i % 2}", 5) for i in range(200)])

    await asyncio.gather(fail_often(), fail_often(), write_much())
    await site.cluster.until(
        lambda: all(node.view.disk.snapshot_index > 500 for node in site.nodes)
    )


@pytest.mark.slow
@pytest.mark.parametrize("callers", [1, 4])
@at_site()
async def test_callers_that_repeat_a_failing_call_leave_most_time_to_the_others(
    site: Site, callers: int
) -> None:
    (node,) = await begin(site, 1)
    node.apply_latency = 0.02

    async def count_calls(prefix: str) -> int:
        count, end = 0, site.cluster.now + 10
        errors = (ApplyFailed, EntryDiscarded) if prefix == "bad" else ()
        while site.cluster.now < end:
            with suppress(*errors):
                await node.raft.propose(Book(prefix, 5))
            count += 1
        return count

    alone = await count_calls("k")
    beside, *_ = await asyncio.gather(
        count_calls("k"), *(count_calls("bad") for _ in range(callers))
    )
    assert beside > alone / 2


class WithDeferredCheck(CheckedLedger):
    @contextmanager
    def batch(self) -> Iterator[None]:
        yield
        if "deferred" in self.rows():
            raise ValueError


@pytest.mark.slow
@at_site()
async def test_an_exception_at_the_end_of_a_block_fails_its_entry(site: Site) -> None:
    site.cluster.make_machine = lambda: WithDeferredCheck("old")
    leader, *_ = await site.cluster.start(3, first_leader=1)
    calls = (leader.raft.propose(Book(key, 5)) for key in ("a", "deferred", "b"))
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each) for each in results] == [list, ApplyFailed, list]
    await site.cluster.converge()
    assert all([*node.machine.rows()] == ["a", "b"] for node in site.nodes)


@at_site()
async def test_a_block_fails_after_an_atomic_apply(site: Site) -> None:
    class Atomic(WithDeferredCheck):
        has_atomic_apply = True

        def apply(self, entry: Book) -> Any:
            if entry == BAD:
                raise KeyError
            return super().apply(entry)

    site.cluster.make_machine = lambda: Atomic("old")
    (node,) = await site.cluster.start(1)
    calls = map(node.raft.propose, [Book("deferred", 5), BAD, Book("b", 5)])
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each) for each in results] == [ApplyFailed, ApplyFailed, list]


@pytest.mark.slow
@at_site(state_check_interval=60)
async def test_replaced_entries_of_a_crashed_leader_cause_no_doubt(site: Site) -> None:
    old, *_ = await begin(site)
    site.cluster.network.isolate(old.name)
    with pytest.raises(RaftifyError):
        await old.raft.propose_many([Book("lost", 5)] * 30, timeout=3)
    old.crash(power_lost=False)
    site.cluster.heal()
    site.start(old)
    await site.cluster.converge()
    await fail(site, old.raft)


@pytest.mark.slow
@styles
@at_site()
async def test_a_fault_of_the_machine_stops_the_node_and_rejects_nothing(
    site: Site, style: str
) -> None:
    def fill_disk(_key: str) -> bool:
        raise StorageError("the disk is full")

    (node,) = await begin(site, 1)
    node.machine.fails = fill_disk
    assert not await site.write(amount=5, prefix="kept")
    with pytest.raises(StateMachineError):
        await node.outcome()
    site.start(node)
    assert await site.becomes_ready(node)
    assert any(key.startswith("kept") for key in node.machine.rows())


# -- an entry that one member has applied counts --------------------------------------------


@pytest.mark.slow
@styles
@pytest.mark.parametrize("failing", [[1], [1, 2]], ids=str)
@pytest.mark.parametrize("remedy", ["restart", "keep-state"])
@at_site()
async def test_members_that_fail_alone_pause_and_block_no_other(
    site: Site, style: str, failing: list[int], remedy: str
) -> None:
    nodes = await begin(site)
    faulty = [nodes[position] for position in failing]
    for node in faulty:
        node.machine.fails = lambda key: key.startswith(("odd", "bad"))
    async with site.cluster.client(timeout=60) as client:
        assert await site.write(amount=5, prefix="odd", caller=client)
        assert [*site.results.values()][-1] is not None
        await fail(site, client)
    assert await site.write()
    await site.cluster.until(lambda: all(inside(node).pause for node in faulty))
    if remedy == "restart":
        await site.roll("old", faulty)
    else:
        await site.client.admin.keep_state(next(node.id for node in nodes if node not in faulty))
    await site.assert_exact()


@pytest.mark.slow
@styles
@at_site()
async def test_a_leader_that_alone_fails_rejects_and_then_hands_over(
    site: Site, style: str
) -> None:
    leader, *_ = await begin(site)
    leader.machine.fails = lambda key: key.startswith("odd")
    for _ in range(2):
        assert await site.write(amount=5, prefix="odd")
        assert [*site.results.values()][-1] is None
    await site.cluster.until(lambda: not leader.leads)
    await site.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["freeze", "crash"])
@at_site()
async def test_a_silent_follower_is_no_obstacle(site: Site, fault: str) -> None:
    leader, silent, other = await begin(site)
    getattr(silent, fault)()
    await fail(site, other.raft)
    assert await site.write(caller=leader.raft)
    assert inside(other).part(FailedEntries).count == 0
    silent.resume() if silent.running else site.start(silent, fails=never)
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_a_membership_change_does_not_wait_for_the_state_machine(site: Site) -> None:
    leader, follower, last = await begin(site)
    leader.apply_latency = 1000
    writing = asyncio.create_task(site.write())
    await asyncio.sleep(0.05)
    await site.client.change_membership([leader.id, follower.id], timeout=1)
    assert last.id not in inside(follower).voters
    assert inside(follower).applied <= inside(leader).applied
    writing.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "cannot decode"])
@at_site()
async def test_followers_that_wait_for_the_leader_can_take_over(site: Site, fault: str) -> None:
    leader, *_ = await begin(site)
    if fault == "hangs":
        leader.apply_latency = 1000
    else:
        inside(leader).part(StateMachineRunner)._decode = lambda data: Book.decode(b"0")
        inside(leader).state.setup = replace(inside(leader).state.setup, entry_classes=None)
    async with site.cluster.client(timeout=30) as client:
        assert await site.write(amount=5, caller=client)
    assert not leader.leads


@pytest.mark.slow
@at_site()
async def test_a_former_leader_tries_again_if_its_successor_has_applied_the_entry(
    site: Site,
) -> None:
    """The entry fails only once, for example for a lack of memory."""
    former, *_ = await begin(site)

    def fail_once(_key: str) -> bool:
        site.cluster.network.isolate(former.name)
        former.machine.fails = never
        return True

    former.machine.fails = fail_once
    writing = asyncio.create_task(site.write(amount=5, prefix="odd"))
    await asyncio.sleep(10)
    site.cluster.heal()
    await writing
    await site.assert_exact()
    assert sum("odd" in key for key in former.machine.rows()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("power_lost", [False, True])
@at_site()
async def test_a_member_replays_without_a_leader(site: Site, power_lost: bool) -> None:
    nodes = await begin(site)
    await asyncio.sleep(2)
    for node in nodes:
        node.crash(power_lost=power_lost)
    site.start(nodes[1])
    assert len(await nodes[1].raft.read(Ledger.euros, stale=True)) == len(site.results)


@pytest.mark.slow
@pytest.mark.parametrize("style", ["digest", "no digest", "sqlite"])
@at_site(invariants=False, state_check_interval=60)
async def test_no_member_copies_a_correction_that_has_dropped_a_write(
    site: Site, style: str
) -> None:
    """The correction also rejects large amounts. The bad call precedes the next comparison."""
    *old, upgraded = await begin(site)
    await site.roll("forgot", [upgraded], fails=never)
    await asyncio.sleep(5)
    assert await site.write(amount=90, prefix="kept")
    kept = [*site.results][-1]
    await site.client.admin.transfer_leader(upgraded.id)
    await apply_a_bad_call(site)
    await asyncio.sleep(130)
    assert [node for node in site.nodes if kept in node.machine.rows()] == old


@pytest.mark.slow
@at_site(invariants=False, state_check_interval=60)
async def test_no_member_copies_a_damaged_state_in_which_an_entry_succeeds(site: Site) -> None:
    def fail_for_a_duplicate(ledger: Ledger) -> None:
        ledger.fails = lambda key: key.startswith("bad") and "k0" in ledger.rows()

    *intact, damaged = nodes = await begin(site)
    await asyncio.sleep(3)
    for node in nodes:
        fail_for_a_duplicate(node.machine)
    await site.client.admin.transfer_leader(damaged.id)
    await asyncio.sleep(1)
    del damaged.machine.rows()["k0"]
    await apply_a_bad_call(site)
    await asyncio.sleep(130)
    assert [node for node in nodes if "k0" in node.machine.rows()] == intact


@pytest.mark.slow
@at_site()
async def test_a_majority_does_not_erase_the_write_of_a_dead_leader(site: Site) -> None:
    dead, *others = await begin(site)
    dead.machine.fails = never
    assert await site.write(amount=5, prefix="bad")
    dead.crash()
    leader = await paused_leader(site)
    assert f"cli reject ADDR {failed_index(leader)}" in inside(leader).pause
    await asyncio.sleep(30)
    for node in others:
        assert len(await node.raft.read(Ledger.euros, stale=True)) == len(site.results) - 1
        assert b'"bad' in await download(node, stale=True)
    site.start(dead, fails=never)
    await site.cluster.until(lambda: dead.leads)
    await site.roll("old", others, fails=never)
    await site.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("release", ["old", "declared"])
@at_site(state_check_interval=0)  # a digest would prevent the rejection, too
async def test_all_members_do_not_erase_a_write_that_fails_in_their_replay(
    site: Site, release: str
) -> None:
    nodes = await begin(site)
    await asyncio.sleep(2)  # for the durable notes
    for node in nodes:
        node.crash()
        site.start(node, release, fails=lambda _: True)
    await asyncio.sleep(20)
    (leader,) = (node for node in nodes if node.leads)
    assert site.versions() == [1, 1, 1]
    with pytest.raises(Rejected, match="so it counts"):
        await site.client.admin.reject_failed_entry(failed_index(leader), force=True)
    for node in nodes:
        await node.stop()
        site.start(node, "old")
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_a_removed_member_may_have_applied_the_entry(site: Site) -> None:
    dead, *others = await begin(site)
    dead.machine.fails = never
    assert await site.write(amount=5, prefix="bad")
    dead.crash()
    await paused_leader(site)
    await site.client.change_membership([node.id for node in others], timeout=30)
    await asyncio.sleep(10)
    assert "does not answer" in inside(await paused_leader(site)).pause


@pytest.mark.slow
@at_site()
async def test_the_leader_changes_during_the_decision(site: Site) -> None:
    leader, *_ = await begin(site)
    isolate_at_a_failure(site, leader)
    async with site.cluster.client(timeout=90) as client:
        failing = asyncio.create_task(fail(site, client))
        await asyncio.sleep(10)
        site.cluster.heal()
        await failing
    await site.assert_exact()


@pytest.mark.slow
@styles
@at_site()
async def test_a_clean_restart_during_the_decision_needs_no_operator(
    site: Site, style: str
) -> None:
    leader, *_ = await begin(site)
    isolate_at_a_failure(site, leader)
    async with site.cluster.client(timeout=90) as client:
        failing = asyncio.create_task(fail(site, client))
        await site.cluster.until(lambda: bool(failed_index(leader)))
        await leader.stop()
        await paused_leader(site)
        site.start(leader)
        site.cluster.heal()
        await failing
    await site.assert_exact()


# -- the operator ---------------------------------------------------------------------------


@pytest.mark.slow
@styles
@at_site()
async def test_the_operator_rejects_after_a_power_failure(site: Site, style: str) -> None:
    await begin(site)
    index = await crash_all_at_a_failure(site)
    await paused_leader(site)
    with pytest.raises(Rejected, match="does not wait"):
        await site.client.admin.reject_failed_entry(index + 1)
    await site.client.admin.reject_failed_entry(index)
    await site.client.admin.reject_failed_entry(index)
    await site.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("style", ["digest", "sqlite"])
@at_site(invariants=False)
async def test_a_member_that_has_applied_the_rejected_entry_loses_it(
    site: Site, style: str, has_snapshot: bool
) -> None:
    dead, *_ = await begin(site)
    dead.machine.fails = lambda _: site.cluster.network.isolate(dead.name)
    await dead.raft.propose(BAD)
    if has_snapshot:
        await dead.raft.admin.make_snapshot()
    dead.crash()
    await site.client.admin.reject_failed_entry(failed_index(await paused_leader(site)))
    site.results["bad"] = None
    site.cluster.heal()
    site.start(dead, fails=never)
    await site.assert_exact()


@pytest.mark.slow
@styles
@at_site()
async def test_a_member_that_has_missed_the_rejection_restarts_with_the_fix(
    site: Site, style: str
) -> None:
    """It knows that the entry is committed, but no leader has approved it."""
    leader, _, absent = await begin(site)
    leader.apply_latency = 0.5
    failing = asyncio.create_task(fail(site))
    await asyncio.sleep(0.02)
    inside(leader).part(ReadyLoopQueue).put_call(lambda raw: raw.ping())
    await asyncio.sleep(0.01)
    assert inside(absent).committed > inside(absent).applied
    site.cluster.network.isolate(absent.name)
    leader.apply_latency = 0
    await failing
    await site.stop(absent, crash=True)
    site.start(absent, fails=never)
    await asyncio.sleep(3)
    assert not any(key.startswith("bad") for key in absent.machine.rows())
    site.cluster.network.heal()
    await site.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("others_crash", [False, True])
@at_site()
async def test_the_operator_cannot_reject_an_entry_before_a_digest(
    site: Site, others_crash: bool
) -> None:
    """The correction has no new version, so only its digest shows that the entry has succeeded."""
    corrected, *others = await begin(site)
    await site.roll("old", [corrected], fails=never)
    await site.client.admin.transfer_leader(corrected.id)
    await apply_a_bad_call(site)
    await asyncio.sleep(CHECK_INTERVAL + 1)
    corrected.crash()
    for node in others * others_crash:
        node.crash()
        site.start(node)
    await site.cluster.until(lambda: any(node.leads and failed_index(node) for node in others))
    with pytest.raises(Rejected, match="so it counts"):
        await site.client.admin.reject_failed_entry(max(map(failed_index, others)), timeout=60)
    await site.roll("old", others, fails=never)
    site.start(corrected, fails=never)
    await site.assert_exact()


@pytest.mark.parametrize("others_crash", [False, True])
@at_site()
async def test_the_operator_cannot_reject_after_a_dead_member_had_another_release(
    site: Site, others_crash: bool
) -> None:
    upgraded, *others = await begin(site)
    await site.roll("declared", [upgraded], fails=never)
    await asyncio.sleep(1)
    await site.client.admin.transfer_leader(upgraded.id)
    await upgraded.raft.propose(BAD)
    upgraded.crash()
    for node in others * others_crash:
        node.crash()
        site.start(node)
    leader = await paused_leader(site)
    assert "--force" in inside(leader).pause
    with pytest.raises(Rejected, match="different releases"):
        await site.client.admin.reject_failed_entry(failed_index(leader))


@pytest.mark.slow
@at_site(state_check_interval=0)  # a digest would prevent the rejection, too
async def test_the_operator_cannot_reject_while_the_witness_of_a_release_is_silent(
    site: Site,
) -> None:
    upgraded, witness, absent = await begin(site)
    await absent.stop()
    await site.roll("declared", [upgraded], fails=never)
    await site.client.admin.transfer_leader(upgraded.id)
    await upgraded.raft.propose(BAD)
    upgraded.crash()
    site.start(absent)
    while await paused_leader(site) is not absent:
        await witness.stop()
        site.start(witness)
    await witness.stop()
    with pytest.raises(Rejected):
        await absent.raft.admin.reject_failed_entry(failed_index(absent))


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 3], ids=["less than a tick", "during the replay"])
@at_site(invariants=False)
async def test_the_operator_cannot_reject_after_a_short_contact_with_another_release(
    site: Site, seconds: int
) -> None:
    upgraded, witness, absent = await begin(site)
    for _ in range(10):
        assert await site.write(amount=5)
    await asyncio.sleep(1)
    await absent.stop()
    witness.crash(power_lost=False)
    await upgraded.stop()
    witness.apply_latency = 1.5
    site.start(upgraded, "declared", fails=never)
    site.start(witness)
    await site.cluster.until(lambda: upgraded.leads or witness.leads)
    await asyncio.sleep(seconds)
    await site.client.admin.transfer_leader(upgraded.id)
    await upgraded.raft.propose(BAD)
    upgraded.crash()
    witness.apply_latency = 0
    site.start(absent)
    leader = await paused_leader(site)
    with pytest.raises(Rejected, match="different releases"):
        await site.client.admin.reject_failed_entry(failed_index(leader))


@pytest.mark.slow
@at_site()
async def test_a_failure_after_its_rejection_is_no_obstacle(site: Site) -> None:
    """The rejection can be committed while the batch with its entry runs."""
    (node,) = await begin(site, 1)
    await fail(site)
    (index,) = inside(node).state.condition.rejected
    late = StateMachineError("late", index=index, operation="apply")
    inside(node).part(FailedEntries).on_failed(
        Failure(Entry(index=index), late, was_approved=False)
    )
    assert await site.write()


@pytest.mark.slow
@at_site()
async def test_the_operator_can_reject_an_entry_after_the_rollout(site: Site) -> None:
    await begin(site)
    await site.roll("declared")
    await asyncio.sleep(2)
    index = await crash_all_at_a_failure(site)
    await paused_leader(site)
    await site.client.admin.reject_failed_entry(index)
    await site.assert_exact()


# -- the undo -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("style", ["digest", "sqlite"])
@at_site()
async def test_a_crash_at_any_step_of_an_undo(site: Site, style: str, seed: int) -> None:
    _, node, _ = await begin(site)
    for _ in range(3):
        await site.restart(node, crash=True)
        assert await site.write()
    await site.client.admin.transfer_leader(node.id)
    node.apply_latency = 0.01
    await fail(site)
    await asyncio.sleep(seed * 0.012)
    assert await site.restart(node, crash=True)
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_no_read_sees_a_state_during_its_undo(site: Site) -> None:
    (node,) = await begin(site, 1)
    node.apply_latency = 0.05
    before = node.machine.euros()
    failing = asyncio.create_task(fail(site))
    while not failing.done():
        assert await node.raft.read(Ledger.euros, stale=True) == before
        await node.raft.read_index()
        assert node.machine.euros() == before or not inside(node).state.condition.is_undoing
    await failing


@pytest.mark.slow
@at_site()
async def test_an_undo_begins_with_the_snapshot_of_the_last_stop(site: Site) -> None:
    await begin(site)
    await site.roll("old", fails=lambda key: key.startswith(("k0", "bad")))
    await fail(site)
    await site.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["decode", "restore"])
@at_site()
async def test_a_member_whose_undo_fails_copies_the_state(site: Site, fault: str) -> None:
    def restore_once(_data: bytes) -> None:
        del node.machine.restore
        raise ValueError

    node, *_ = await begin(site)
    if fault == "decode":
        inside(node).part(StateMachineRunner)._decode = lambda data: Book.decode(
            data.replace(b'"k0"', b"0")
        )
    else:
        vars(node.machine)["restore"] = restore_once
    await fail(site, site.cluster.client(timeout=60))
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_a_member_whose_undo_fails_in_apply_pauses_alone(site: Site) -> None:
    node, leader, _ = await begin(site)
    node.machine.fails = lambda key: key.startswith(("k0", "bad"))
    await fail(site, site.cluster.client(timeout=60))
    await site.cluster.until(lambda: bool(inside(node).pause))
    assert await site.write()
    await site.client.admin.keep_state(leader.id)
    await site.assert_exact()


class Forgetful(CheckedLedger):
    def snapshot(self) -> bytes:
        return json.dumps({"in 1/1 euro": {}}).encode()


@pytest.mark.slow
@at_site(invariants=False)
async def test_an_undo_that_loses_data_is_reported_and_keeps_the_log(site: Site) -> None:
    site.cluster.make_machine = lambda: Forgetful("old")
    (node,) = await site.cluster.start(1)
    await node.raft.propose(Book("a", 5))
    index = await node.raft.admin.make_snapshot()
    await asyncio.sleep(1)
    with pytest.raises(ApplyFailed):
        await node.raft.propose(BAD)
    await asyncio.sleep(2 * CHECK_INTERVAL)
    assert [each.name for each in site.alarms()] == ["undo"]
    with pytest.raises(SnapshotTemporarilyUnavailable):
        await node.raft.admin.make_snapshot()
    await node.stop()
    assert node.view.disk.snapshot_index == index
    assert not any(name.endswith(".stop") for name in node.storage._folder.names)


@at_site()
async def test_a_slow_apply_causes_a_snapshot(site: Site) -> None:
    (node,) = await begin(site, 1)
    inside(node).part(StateMachineRunner).durations.apply = 2
    await site.cluster.until(lambda: node.view.disk.snapshot_index > 1)


@pytest.mark.slow
@at_site()
async def test_the_leader_stays_if_its_apply_is_the_first_to_need_a_snapshot(site: Site) -> None:
    nodes = await begin(site, 3)
    leader = await site.cluster.leader()
    term = leader.raft.metrics().term
    inside(leader).part(StateMachineRunner).durations.apply = 2
    await asyncio.sleep(5)
    for node in nodes:
        inside(node).part(StateMachineRunner).durations.apply = 2
    await site.cluster.until(lambda: all(node.view.disk.snapshot_index > 1 for node in nodes))
    assert leader.raft.metrics().term == term


@at_site()
async def test_a_backup_has_a_failed_entry_with_its_rejection(site: Site) -> None:
    (node,) = await begin(site, 1)
    await fail(site)
    backup = await download(node)
    assert backup.index(b'"bad') < backup.index(b"`apply` has raised")


# -- releases -------------------------------------------------------------------------------


@pytest.mark.slow
@styles
@at_site()
async def test_failures_during_and_after_a_rollout(site: Site, style: str) -> None:
    for node in await site.begin():
        await fail(site)
        assert await site.restart(node, "declared")
    await site.reach_version(2)
    await fail(site)  # its undo crosses the switch
    await site.assert_exact()
    assert site.versions() == [2, 2, 2]


@pytest.mark.slow
@styles
@pytest.mark.parametrize("release", ["declared", "harmless"])
@at_site()
async def test_writes_continue_after_a_bad_call_during_the_rollout_of_its_correction(
    site: Site, style: str, release: str
) -> None:
    first, *others = await site.begin()
    await site.roll(release, [first], fails=never)
    await site.client.admin.transfer_leader(first.id)
    await apply_a_bad_call(site)
    for node in others:
        await site.stop(node)
        assert await site.write()
        await site.roll(release, [node], fails=never)
    await site.assert_exact()


@pytest.mark.slow
@stored_styles
@at_site()
async def test_a_failure_after_the_code_of_the_snapshot_was_deleted(site: Site, style: str) -> None:
    await begin(site)
    await site.roll("declared")
    await site.reach_version(2)
    site.kinds = [Book2]
    await site.roll("cleanup")
    await site.reach_version(3)
    await asyncio.sleep(10)
    await fail(site)
    await site.assert_exact()


@pytest.mark.slow
@styles
@pytest.mark.parametrize("broken", [0, 2])
@at_site()
async def test_failures_directly_around_the_switch(site: Site, style: str, broken: int) -> None:
    def entries(*keys: str) -> list[Entry]:
        if style == "bytes":
            return [Entry(data=json.dumps([key, 5]).encode()) for key in keys]
        return [Entry(data=Book(key, 5).encode()) for key in keys]

    def surround(node: Node) -> None:
        propose = inside(node).raw.propose_batch

        def propose_more(batch: list[Entry]) -> tuple[int, int]:
            if batch[0].context[:1] != b"\x3a":  # the tag of `set_release`
                return propose(batch)
            propose(entries("x", "bad x"))
            position = propose(batch)
            propose(entries("bad y", "y"))
            return position

        vars(inside(node).raw)["propose_batch"] = propose_more

    *first, last = await begin(site)
    await site.roll("declared", first, broken_version=broken)
    await last.stop()
    site.start(last, "declared", broken_version=broken)
    for node in site.nodes:
        surround(node)
    await site.cluster.until(lambda: all("y" in node.machine.rows() for node in site.nodes))
    site.results |= {"bad x": None, "bad y": None}
    await site.assert_exact()
    assert site.versions() == [1 if broken else 2] * 3
    assert last.machine.euros()["x"] == 5
    assert last.machine.euros()["y"] == (5 if broken else 4)


@pytest.mark.slow
@styles
@pytest.mark.parametrize("next_release", ["old", "skipping"])
@at_site()
async def test_a_failing_migrate_leaves_the_old_version_in_force(
    site: Site, style: str, next_release: str
) -> None:
    nodes = await site.begin()
    await site.roll("skipping", broken_version=3)
    for node in nodes:
        await asyncio.sleep(2)
        await site.client.admin.transfer_leader(node.id)
    await asyncio.sleep(1)
    assert [node.machine.calls["migrate"] for node in nodes] == [2, 2, 2]
    assert [node.machine.cluster_version for node in nodes] == [1, 1, 1]
    problems = site.problems(ProblemKind.FAILED_ENTRY)
    assert [each.name for each in problems if not each.is_warning] == ["migrate"] * 3

    await site.roll(next_release)
    await site.reach_version(nodes[0].machine.machine_version)
    await site.assert_exact()
    assert site.problems(ProblemKind.FAILED_ENTRY) == []


@pytest.mark.slow
@at_site()
async def test_migrate_fails_on_one_member(site: Site) -> None:
    *others, broken = await site.begin()
    await site.roll("declared", [broken], broken_version=2)
    await site.roll("declared", others)
    await site.cluster.until(lambda: bool(inside(broken).pause))
    assert await site.write()
    await site.roll("declared", [broken])
    await site.assert_exact()
    assert site.versions() == [2, 2, 2]


async def crash_all_in_migrate(site: Site) -> int:
    """Return the index of a failed `SetRelease`, at which the members have paused."""
    *others, last = nodes = site.nodes
    await site.roll("declared", others, broken_version=2)
    await last.stop()
    site.start(last, "declared", broken_version=2)
    await site.cluster.until(lambda: any(map(failed_index, nodes)))
    for node in nodes:
        node.crash()
    for node in nodes:
        site.start(node, broken_version=2)
    return failed_index(await paused_leader(site))


@pytest.mark.slow
@at_site(invariants=False)
async def test_the_operator_cannot_reject_a_switch_after_which_a_member_has_led(site: Site) -> None:
    corrected, *_ = await begin(site)
    index = await crash_all_in_migrate(site)
    await corrected.stop()
    site.start(corrected, "skipping")
    await site.cluster.until(lambda: corrected.leads)
    assert await site.write()
    corrected.crash()
    site.start(corrected, "declared", broken_version=2)
    await asyncio.sleep(10)
    with pytest.raises(Rejected, match="so it counts"):
        await site.client.admin.reject_failed_entry(index)


@pytest.mark.slow
@pytest.mark.parametrize("third_release", ["declared", "old"])
@styles
@at_site()
async def test_the_power_fails_during_a_failing_migrate(
    site: Site, style: str, third_release: str
) -> None:
    """An old release pauses at the switch, and continues after its rejection."""
    nodes = await begin(site)
    index = await crash_all_in_migrate(site)
    if third_release == "old":
        nodes[2].crash(power_lost=False)
        await paused_leader(site)
    await site.client.admin.reject_failed_entry(index, force=True)
    if third_release == "old":
        site.start(nodes[2], "old")
    await site.assert_exact()
    assert site.versions() == [1, 1, 1]


@pytest.mark.slow
@at_site()
async def test_an_outdated_member_is_no_obstacle(site: Site) -> None:
    *_, outdated = await begin(site)
    await site.roll("declared")
    await site.reach_version(2)
    assert not await site.restart(outdated, "old")
    await fail(site)
    await site.roll("declared", [outdated])
    await site.assert_exact()


@pytest.mark.slow
@at_site()
async def test_the_leader_fails_while_both_followers_wait_for_a_copy(site: Site) -> None:
    leader, *followers = await begin(site)
    for node in followers:
        inside(node).part(StateMachineRunner)._decode = lambda data: Book.decode(
            data.replace(b'"odd', b"odd")
        )
    leader.apply_latency = 1.0
    async with site.cluster.client(timeout=20) as client:
        await asyncio.gather(site.write(prefix="odd", caller=client), fail(site, client))
    leader.apply_latency = 0
    await site.assert_exact()
