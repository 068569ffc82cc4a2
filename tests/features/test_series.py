"""Many entries meet one bug in `apply`: they share their undos, and need at most one operator."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raftify import AbstractStateMachine, ApplyFailed, EntryDiscarded, Raft, ResultLost
from raftify.node.apply.applier import Applier
from raftify.node.apply.entries import state_command
from tests.support.inspection import inside
from tests.support.ports import free_address
from tests.support.releases.failures import failed_index
from tests.support.series import MIXED, Calls, Rows, SqlRows, rows_with
from tests.support.simulation import simulated


async def propose_beside_another_caller(cluster, kinds):
    calls = Calls(cluster)
    client = await calls.client()
    async with calls.beside_another_caller():
        await calls.propose(client, kinds)
    await calls.assert_exact()
    return calls


def rejections(node):
    return list(inside(node).state.condition.rejected.values())


# -- short series ---------------------------------------------------------------------------


@simulated(machine=rows_with(dirty_state="fails"))
async def test_one_bad_entry_harms_no_other_call(cluster):
    calls = await propose_beside_another_caller(cluster, ["bad"] + ["good"] * 100)
    assert calls.errors("") == {ApplyFailed: 1}


@simulated(machine=rows_with(dirty_state="fails", restore_seconds=0.005))
async def test_a_few_quick_undos_harm_no_other_call(cluster):
    calls = await propose_beside_another_caller(cluster, MIXED[:10])
    assert calls.errors("") == calls.errors("bad") == {ApplyFailed: 5}


# -- trials ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("kinds", [["bad"] * 200, MIXED], ids=["only bad", "mixed"])
@simulated(machine=Rows)
async def test_a_trial_discards_only_the_bad_entries(cluster, kinds):
    calls = await propose_beside_another_caller(cluster, kinds)
    assert calls.longest_stop < 2
    assert calls.errors("") == calls.errors("bad")
    assert calls.errors("bad") == {ApplyFailed: 2, EntryDiscarded: kinds.count("bad") - 2}


@pytest.mark.slow
@simulated(machine=rows_with(restore_seconds=3))
async def test_a_slow_restore_costs_no_good_entry(cluster):
    calls = await propose_beside_another_caller(cluster, MIXED)
    assert calls.longest_stop < 8
    assert not calls.errors("good")


@pytest.mark.slow
@simulated(machine=Rows)
async def test_many_callers_with_one_bad_entry_each(cluster):
    calls = Calls(cluster)
    clients = [cluster.client() for _ in range(60)]
    await asyncio.gather(*(client.read_index() for client in clients))
    async with calls.beside_another_caller():
        await asyncio.gather(*(calls.propose(client, ["bad"]) for client in clients))
    assert calls.longest_stop < 4  # the log takes them in several windows
    assert calls.errors("bad").keys() == {ApplyFailed, EntryDiscarded}
    await calls.assert_exact()


@pytest.mark.slow
@simulated(machine=Rows)
async def test_a_stream_in_which_each_fifth_entry_is_bad(cluster):
    calls = Calls(cluster)
    client = cluster.client()
    async with calls.beside_another_caller(), asyncio.TaskGroup() as group:
        for number in range(300):
            group.create_task(calls.propose(client, ["good" if number % 5 else "bad"]))
            await asyncio.sleep(0.02)
    assert calls.longest_stop < 5
    assert calls.errors("") == calls.errors("bad")
    await calls.assert_exact()


@simulated(machine=rows_with(dirty_state="slows"))
async def test_a_slow_trial_ends_early_and_discards_no_untried_entry(cluster):
    calls = Calls(cluster)
    client = await calls.client()
    leader = await cluster.leader()
    start = cluster.now
    writing = asyncio.create_task(calls.propose(client, ["bad"] * 2 + ["good"] * 60))
    await cluster.until(lambda: len(rejections(leader)) == 2)
    assert cluster.now - start < 2.5
    await writing
    assert calls.errors("") == {ApplyFailed: 2}


@pytest.mark.slow
@simulated(machine=rows_with(dirty_state="fails"))
async def test_a_good_entry_that_fails_in_a_trial_can_be_repeated(cluster):
    calls = await propose_beside_another_caller(cluster, MIXED)
    assert calls.errors("good") == {EntryDiscarded: 99}
    assert await calls.can_write()


@pytest.mark.slow
@simulated(machine=rows_with(dirty_state="hides"))
async def test_a_series_ends_although_the_dirty_state_hides_the_bug(cluster):
    calls = await propose_beside_another_caller(cluster, MIXED)
    assert calls.longest_stop < 5
    assert calls.errors("good").keys() == {EntryDiscarded}


@simulated(machine=rows_with(dirty_state="hangs"))
async def test_a_trial_that_hangs_is_cancelled_and_not_repeated(cluster):
    calls = Calls(cluster)
    client = await calls.client()
    async with calls.beside_another_caller():
        await calls.propose(client, MIXED)
    assert calls.longest_stop < 5
    assert calls.errors("bad") == {ApplyFailed: 2, EntryDiscarded: 98}
    await calls.assert_exact()


class StoredRows(Rows):
    """The test copies its rows and its index to the next process, as if they were in a file."""

    apply_seconds = 0.01
    stored_index = 0

    def applied_index(self):
        return self.stored_index

    async def apply(self, data):
        result = await super().apply(data)
        self.stored_index = self.entry_index
        return result

    async def restore(self, data):
        await super().restore(data)
        self.stored_index = self.entry_index


@pytest.mark.slow
@simulated(1, machine=StoredRows)
async def test_a_start_undoes_a_trial_that_the_state_machine_has_stored(cluster):
    calls = Calls(cluster)
    (node,) = cluster.running()
    killed = node.machine
    writing = asyncio.create_task(calls.propose(cluster.client(), ["bad", "bad"] + ["good"] * 9))
    await cluster.until(lambda: "half" in killed.table[:-3])
    node.crash(power_lost=False)
    restarted = StoredRows()
    restarted.table = list(killed.table)
    restarted.stored_index = killed.stored_index
    cluster.make_machine = lambda: restarted
    node.start()
    await writing
    assert calls.errors("bad") == {ApplyFailed: 2}
    assert restarted.table == [entry for entry in calls.outcomes if entry.startswith("good")]


class Locking(AbstractStateMachine):
    """After its second failure, `apply` blocks its thread until `unlocked` is set."""

    def __init__(self):
        self.failures = 0
        self.unlocked = threading.Event()

    def apply(self, data):
        if self.failures == 2:
            self.unlocked.wait(30)
        if data == b"bad":
            self.failures += 1
            raise KeyError
        return data

    async def snapshot(self):
        return b""

    async def restore(self, data):
        await asyncio.sleep(0.3)


@pytest.mark.slow
@pytest.mark.real
async def test_a_trial_that_blocks_its_thread_does_not_delay_the_rejection(tmp_path):
    machine, me = Locking(), free_address()
    async with Raft.open(machine, address=me, cluster=me, data_dir=tmp_path) as raft:
        await raft.ready()
        entries = [b"bad", b"bad", b"good"]
        writing = asyncio.create_task(raft.propose_many(entries, return_exceptions=True))
        try:
            await inside(raft).state.wait_until(
                lambda: len(rejections(raft)) == 2, timeout=8, what="the second rejection"
            )
        finally:
            machine.unlocked.set()
        assert [*map(type, await writing)] == [ApplyFailed, ApplyFailed, EntryDiscarded]
        assert await raft.propose(b"good") == b"good"


# -- after the series -----------------------------------------------------------------------


@pytest.mark.slow
@simulated(machine=rows_with(dirty_state="fails"))
async def test_a_replay_and_a_new_member_skip_the_discarded_entries(cluster):
    calls = await propose_beside_another_caller(cluster, MIXED)
    for node in cluster.running():
        node.crash(power_lost=True)
        node.start()
    await cluster.join()
    assert await calls.can_write()
    await calls.assert_exact()


@simulated(machine=rows_with(dirty_state="fails"), snapshot_entries=50, snapshot_keep_entries=500)
async def test_a_repetition_after_a_restart_learns_that_its_entry_is_discarded(cluster):
    """ResultLost would tell the caller that its entry has taken effect."""
    calls = Calls(cluster)
    client = await calls.client(timeout=60, name="caller")
    leader = await cluster.leader()
    last_index = inside(leader).last_index
    writing = asyncio.create_task(calls.propose(client, MIXED[:10]))
    await cluster.until(lambda: inside(leader).last_index > last_index)
    cluster.network.isolate("caller")
    await asyncio.sleep(3)
    for node in cluster.running():
        await node.stop()
        node.start()
    cluster.heal()
    await writing
    # Only the first good entry is before the second failure, and has taken effect.
    assert calls.errors("good") == {ResultLost: 1, EntryDiscarded: 4}


# -- atomic `apply` -------------------------------------------------------------------------


async def begin_long_atomic_series(cluster):
    """Send 100 bad and 100 good entries. One commit for each would take over 10 s."""
    calls = Calls(cluster)
    client = await calls.client(timeout=60)
    for node in cluster.running():
        node.disk_latency = 0.05
    kinds = ["bad", "good", "bad-value", "good"] * 50
    return calls, asyncio.create_task(calls.propose(client, kinds))


async def leader_that_is_ahead(cluster, writing):
    leader = await cluster.leader()
    applier = inside(leader).part(Applier)
    await cluster.until(lambda: applier.is_ahead or writing.done())
    assert applier.is_ahead
    return leader


@pytest.mark.slow
@simulated(machine=SqlRows)
async def test_sqlite_needs_no_undo_and_loses_no_good_entry(cluster):
    calls, writing = await begin_long_atomic_series(cluster)
    restores = [node.machine.restores for node in cluster.running()]
    async with calls.beside_another_caller():
        await writing
    assert calls.longest_stop < 2
    assert calls.errors("") == calls.errors("bad") == {ApplyFailed: 100}
    for entry, outcome in calls.outcomes.items():
        assert ("ValueError" in str(outcome)) == entry.startswith("bad-value")
    await calls.assert_exact()
    assert [node.machine.restores for node in cluster.running()] == restores


@simulated(machine=rows_with(has_atomic_apply=True))
async def test_no_read_sees_a_look_ahead_before_its_rejection(cluster):
    _, writing = await begin_long_atomic_series(cluster)
    leader = await leader_that_is_ahead(cluster, writing)
    index = failed_index(leader)
    condition = inside(leader).state.condition
    assert await leader.raft.read(lambda _: index in condition.rejected, stale=True)
    await writing


@simulated(machine=rows_with(has_atomic_apply=True))
async def test_the_rejection_of_a_look_ahead_does_not_wait(cluster):
    """Its leader applies the later entries at once, so its term must stay open for them."""
    _, writing = await begin_long_atomic_series(cluster)
    leader = await cluster.leader()
    await writing
    indexes = [each.rejection_index for each in rejections(leader) if each.later]
    entries = [inside(leader).storage.entries(index, index + 1, 1 << 20)[0] for index in indexes]
    assert {state_command(entry).waits for entry in entries} == {False}


@simulated(1, machine=SqlRows)
async def test_a_kill_during_a_look_ahead_needs_no_operator(cluster):
    calls, writing = await begin_long_atomic_series(cluster)
    node = await leader_that_is_ahead(cluster, writing)
    node.crash(power_lost=False)
    node.start()
    await writing
    assert calls.errors("bad") == {ApplyFailed: 100}
    # As after each kill, the results up to the stored index are lost.
    assert calls.errors("good").keys() == {ResultLost}
    assert node.machine.rows() == [entry for entry in calls.outcomes if entry.startswith("good")]
    await calls.assert_exact()


@pytest.mark.parametrize("fault", ["isolation", "kill", "transfer"])
@simulated(machine=SqlRows, state_check_interval=0)  # a comparison would end the batch
async def test_a_look_ahead_is_undone_if_its_rejection_is_lost(cluster, fault, monkeypatch):
    """The next leader has a correction, so entries count that have failed on the first one."""
    calls, writing = await begin_long_atomic_series(cluster)
    leader = await cluster.leader()

    def lose_the_rejection(machine, data):
        previous = machine.entry_index - 1
        is_ahead = rejections(leader) and previous > rejections(leader)[-1].entry_index
        if machine is leader.machine and data.startswith(b"good") and is_ahead:
            monkeypatch.setattr(SqlRows, "before_apply", lambda *_: None)
            if fault == "transfer":
                inside(leader).raw.transfer_leader(leader.id % 3 + 1)
            else:
                cluster.network.isolate(leader.name)

    monkeypatch.setattr(SqlRows, "before_apply", lose_the_rejection)
    await leader_that_is_ahead(cluster, writing)
    # This stored index tells the next process that the state needs an undo.
    first = rejections(leader)[0]
    assert first.entry_index < leader.machine.applied_index() < first.rejection_index
    # After the transfer, the next leader rejects the same entry, but no other one.
    monkeypatch.setattr(SqlRows, "corrected_from", failed_index(leader) + (fault == "transfer"))
    if fault == "kill":
        leader.crash(power_lost=False)
        leader.start()
    await writing
    cluster.heal()
    await cluster.converge()
    await leader.raft.read_index(timeout=30)
    acknowledged = [entry for entry, each in calls.outcomes.items() if isinstance(each, bytes)]
    assert sum(entry.startswith("bad") for entry in acknowledged) > 90
    assert [node.machine.rows() for node in cluster.running()] == [acknowledged] * 3


# -- power failures -------------------------------------------------------------------------


def lose_power(cluster):
    for node in cluster.running():
        node.crash(power_lost=True)
    for node in cluster.nodes.values():
        node.start()


class ComparedRows(Rows):
    """The leader can begin a comparison of the states at any time, also during an undo."""

    restore_seconds = 2

    def digest(self):
        return repr(self.table).encode()


@pytest.mark.parametrize("undo", [1, 2])
@simulated(machine=ComparedRows, state_check_interval=0.2)
async def test_a_power_failure_during_an_undo_needs_no_operator(cluster, undo):
    calls = Calls(cluster)
    leader = await cluster.leader()
    restores = leader.machine.restores
    kinds = ["bad", "bad", "good", "bad"]
    writing = asyncio.create_task(calls.propose(cluster.client(), kinds))
    await cluster.until(lambda: leader.machine.restores == restores + undo)
    await asyncio.sleep(1)
    lose_power(cluster)
    await writing
    assert await calls.can_write()
    assert not calls.errors("good").keys() & {ApplyFailed, EntryDiscarded}
    await calls.assert_exact()


@pytest.mark.slow
@pytest.mark.parametrize("is_atomic", [False, True])
@simulated(machine=rows_with(apply_seconds=0.05))
async def test_one_reject_is_sufficient(cluster, is_atomic, monkeypatch):
    monkeypatch.setattr(Rows, "has_atomic_apply", is_atomic)
    calls = Calls(cluster)
    client = cluster.client(timeout=60)
    leader = await cluster.leader()
    await calls.propose(client, ["good"])
    index = inside(leader).last_index + 1
    writing = asyncio.create_task(calls.propose(client, MIXED[:20]))
    await cluster.until(lambda: inside(leader).committed >= index)
    lose_power(cluster)
    assert not await calls.can_write()
    await client.admin.reject_failed_entry(index)
    await writing
    assert await calls.can_write()
    assert not calls.errors("good")
    await calls.assert_exact()


@simulated(1, machine=rows_with(restore_seconds=0))
async def test_the_entries_behind_a_rejection_do_not_wait_for_a_tick(cluster):
    leader = await cluster.leader()
    start = cluster.now
    await Calls(cluster).propose(leader.raft, ["bad", "good"] * 3)
    assert len(rejections(leader)) == 3
    assert cluster.now - start < 0.05
