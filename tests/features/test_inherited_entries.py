"""A leader rejects an entry of an earlier term only when it knows that no leader has applied it."""

import asyncio
from copy import deepcopy

import pytest

from raftify import Rejected
from raftify.node.apply.runner import StateMachineRunner
from raftify.transport.run import FIRST_WINDOW
from tests.support.inspection import inside
from tests.support.releases.failures import (
    BAD,
    begin,
    crash_all_at_a_failure,
    fail,
    failed_index,
    isolate_at_a_failure,
    never,
    paused_leader,
    styles,
)
from tests.support.releases.ledger import AsyncLedger, Ledger
from tests.support.releases.site import at_site

pytestmark = pytest.mark.slow


def isolate_after_a_success(site, node):
    """Let `node` apply and acknowledge a bad entry, and tell no other member."""
    node.machine.fails = lambda _: site.cluster.network.isolate(node.name)


async def assert_no_rejection(site):
    await asyncio.sleep(30)
    assert not any(inside(node).state.condition.rejected for node in site.cluster.running())


@styles
@at_site()
async def test_no_operator_is_needed_after_all_processes_were_killed(site, style):
    await begin(site)
    await crash_all_at_a_failure(site, power_lost=False)
    await site.cluster.converge()
    assert await site.write()
    await site.assert_exact()


@pytest.mark.parametrize("power_lost", [False, True])
@at_site()
async def test_a_leader_that_crashes_after_the_acknowledgement_keeps_its_write(site, power_lost):
    """It returns with the bug, so the entry fails in its replay, too."""
    leader, *_ = await begin(site)
    isolate_after_a_success(site, leader)
    result = await leader.raft.propose(BAD)
    leader.crash(power_lost=power_lost)
    await paused_leader(site)
    site.cluster.heal()
    site.start(leader)
    await assert_no_rejection(site)
    (paused,) = (node for node in site.nodes if node.leads)
    assert ("so it counts" in inside(paused).pause) is not power_lost
    for node in site.nodes:
        await node.stop()
        site.start(node, fails=never)
    site.results["bad"] = result
    await site.assert_exact()


@pytest.mark.parametrize("last_to_return", range(3))
@at_site()
async def test_three_leaders_in_turn_inherit_one_entry(site, last_to_return):
    """Each of them can have applied it, so the fourth needs all their reports."""
    nodes = await begin(site, 7)
    for node in nodes:
        isolate_at_a_failure(site, node)
    writing = asyncio.create_task(site.write(amount=5, prefix="bad"))
    former = []

    def find_next():
        return [node for node in nodes if failed_index(node) and node not in former]

    for _ in range(3):
        await site.cluster.until(find_next)
        former += find_next()
    for node in nodes:
        node.machine.fails = lambda key: key.startswith("bad")
    await paused_leader(site)
    site.cluster.heal()
    site.cluster.network.isolate(former[last_to_return].name)
    await assert_no_rejection(site)
    site.cluster.heal()
    await writing
    await site.assert_exact()


@at_site()
async def test_a_deposed_leader_finishes_a_batch_in_which_its_successor_fails(site):
    old, *others = await begin(site)
    old.machine.fails = never
    old.apply_latency = 8
    call = asyncio.create_task(old.raft.propose(BAD, timeout=60))
    await asyncio.sleep(0.1)
    await site.client.admin.transfer_leader(others[0].id)
    await site.cluster.until(lambda: failed_index(others[0]))
    await assert_no_rejection(site)
    await asyncio.gather(call, return_exceptions=True)
    assert "bad" in old.machine.rows()
    old.apply_latency = 0
    # A slow call that has begun would outlast the wait for a restarted member.
    await site.cluster.until(lambda: inside(old).part(StateMachineRunner).calls.running is None)
    await site.roll("old", others, fails=never)
    assert all("bad" in node.machine.rows() for node in site.nodes)


@pytest.mark.parametrize("seed", range(6))
@at_site()
async def test_a_power_failure_hits_the_note_of_a_stop(site, seed):
    """Whichever note survives, it must not close the term without the acknowledged entry."""
    leader, *_ = await begin(site)
    isolate_after_a_success(site, leader)
    await leader.raft.propose(BAD)
    leader.crash_in_write(seed * 2)
    stopping = asyncio.create_task(leader.stop())
    await paused_leader(site)
    await stopping
    leader.storage.crash()
    site.cluster.heal()
    site.start(leader)
    await assert_no_rejection(site)


@at_site()
async def test_a_power_failure_long_after_the_own_term_needs_no_operator(site):
    """The durable note has closed that term, although the entry had no decision yet."""
    first, second, *_ = await begin(site, 5)
    isolate_at_a_failure(site, first)
    writing = asyncio.create_task(site.write(amount=5, prefix="bad"))
    await paused_leader(site)
    await asyncio.sleep(30)  # each other member has led, and has tried the entry
    assert not second.leads
    second.crash()
    site.start(second)
    site.cluster.heal()
    await writing
    await site.cluster.converge()
    await site.assert_exact()


@at_site()
async def test_a_restarted_member_has_all_its_writes_without_a_leader(site):
    nodes = await begin(site)
    for _ in range(5):
        assert await site.write(amount=5)
    await site.cluster.converge()
    await site.stop(nodes[1])
    site.start(nodes[1])
    await site.cluster.converge()
    for node in nodes:
        node.crash(power_lost=False)
    site.start(nodes[1])
    assert len(await nodes[1].raft.read(lambda ledger: ledger.rows(), stale=True)) == 6


@at_site(state_check_interval=0)
async def test_the_operator_rejects_during_a_rollout_in_which_both_releases_have_the_bug(site):
    *_, upgraded = await begin(site)
    await site.roll("declared", [upgraded])
    index = await crash_all_at_a_failure(site)
    await asyncio.sleep(30)
    assert all(map(failed_index, site.nodes)), "each release has tried the entry"
    leader = await paused_leader(site)
    assert f"reject ADDR {index} --force" in inside(leader).pause
    with pytest.raises(Rejected):
        await site.client.admin.reject_failed_entry(index)
    await site.client.admin.reject_failed_entry(index, force=True)
    assert await site.write()
    await site.assert_exact()


@at_site()
async def test_the_command_waits_until_the_leader_has_tried_the_entry(site):
    first, *others = await begin(site)
    for node in others:
        node.apply_latency = 0.5
    isolate_at_a_failure(site, first)
    writing = asyncio.create_task(site.write(amount=5, prefix="bad"))
    await site.cluster.until(lambda: any(node.leads for node in others))
    index = failed_index(first)
    first.crash()
    (leader,) = (node for node in others if node.leads)
    await leader.raft.admin.reject_failed_entry(index)
    await writing
    assert await site.write(caller=leader.raft)


@at_site()
async def test_a_call_fails_while_a_dead_member_is_removed(site):
    leader, follower, dead = await begin(site)
    dead.crash()
    await asyncio.sleep(2)
    removal = leader.raft.change_config(remove=[dead.id])
    await asyncio.gather(fail(site, follower.raft), removal)
    assert await site.write()


@pytest.fixture
def slow_entries(monkeypatch):
    """With the style "no digest", `apply` takes 2 s for a key that begins with "slow"."""

    async def apply(self, entry):
        await asyncio.sleep(2 * entry.key.startswith("slow"))
        return Ledger.apply(self, entry)

    monkeypatch.setattr(AsyncLedger, "apply", apply)


@pytest.mark.usefixtures("slow_entries")
@pytest.mark.parametrize("style", ["no digest"])
@pytest.mark.parametrize("departure", ["stop", "leave", "removal"])
@at_site(state_check_interval=0)
async def test_a_leader_reports_its_term_before_its_planned_departure(site, style, departure):
    leader, *others = await begin(site)
    calls = [asyncio.create_task(site.write(amount=5, prefix=each)) for each in ("slow", "bad")]
    await asyncio.sleep(0.01)
    if departure == "removal":
        await site.client.change_config(remove=[leader.id], timeout=10)
    else:
        await getattr(leader, departure)()
    await asyncio.gather(*calls, asyncio.sleep(10))  # the next leader undoes both entries
    assert await site.write(caller=others[0].raft), site.last_error


@pytest.mark.usefixtures("slow_entries")
@pytest.mark.parametrize("style", ["no digest"])
@at_site(state_check_interval=0)
async def test_a_term_stays_closed_after_a_stop_with_a_backlog_and_a_kill(site, style):
    (node,) = await begin(site, 1)
    prefixes = ["slow"] * (FIRST_WINDOW - 1) + ["bad"]
    calls = [site.write(amount=5, prefix=each, caller=node.raft) for each in prefixes]
    writing = asyncio.gather(*calls)
    await asyncio.sleep(0.3)
    await node.stop()
    await writing
    site.start(node)
    await asyncio.sleep(20)
    assert not failed_index(node)
    node.crash(power_lost=False)
    site.start(node)
    await asyncio.sleep(60)
    assert await site.write()
    assert inside(node).state.condition.rejected


@at_site(state_check_interval=0, invariants=False)
async def test_the_live_note_does_not_commit_the_log_of_an_older_disk(site):
    """That log has a rejection of an entry that the next leader has applied."""
    first, *others = await begin(site)
    for node in others:
        node.machine.fails = never
    isolate_at_a_failure(site, first)
    client = site.cluster.client(timeout=60)
    writing = asyncio.create_task(site.write(amount=5, prefix="bad", caller=client))
    await site.cluster.until(lambda: failed_index(first))
    lost = asyncio.gather(*(site.write(caller=first.raft) for _ in range(5)))
    await asyncio.sleep(0.2)
    first.crash(power_lost=False)
    disk = first.storage
    older = deepcopy((disk._tables, disk._folder))
    await asyncio.gather(writing, lost, asyncio.sleep(5))
    site.cluster.heal()
    site.start(first, fails=never)
    await site.cluster.converge()

    first.crash(power_lost=False)
    disk._tables, disk._folder = older
    disk.durable = type(disk.durable)(disk._tables)
    [follower] = (node for node in others if not node.leads)
    await follower.raft.admin.transfer_leader(follower.id)
    site.start(first, fails=never)
    await asyncio.sleep(5)
    assert await site.write()
    await site.assert_exact()


@at_site(state_check_interval=0)
async def test_a_follower_without_its_notes_applies_no_unapproved_entry(site):
    leader, follower, _ = await begin(site)
    leader.stall(disk=False)
    calls = [asyncio.create_task(site.write(amount=5, prefix="bad"))]
    await asyncio.sleep(0.2)
    for _ in range(2):  # the follower stores a commit index after the bad entry
        calls.append(asyncio.create_task(site.write()))
        await asyncio.sleep(0.1)
    folder = inside(follower).storage.restart_files()._directory
    [note] = (name for name in folder.names() if name.startswith("approved-"))
    folder.remove(note)
    follower.crash(power_lost=False)
    site.cluster.network.isolate(follower.name)
    site.start(follower, fails=never)
    await asyncio.sleep(0.3)
    assert not [key for key in follower.machine.rows() if key.startswith("bad")]
    leader.unstall()
    site.cluster.heal()
    await asyncio.gather(*calls)
    await site.assert_exact()
