"""`for_each`: its steps, its failures, and its way through a cluster and the test tools."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, SimulatedClient, replicated, spend
from addons.objects.tests.support.stepper import Notes, Stepper
from raftify_objects import CommandFailed, Migration, StoredAs, Table, command, context
from raftify_objects.cli.jobs.command import _described, _print_job
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.timers import sweeps
from raftify_objects.state.definition import definition_of
from raftify_objects.state.transaction import run_function
from raftify_objects.store.jobs import (
    Jobs,
    JobState,
    Pauses,
    Sweep,
    decode_job,
    pause_after_restore,
)
from raftify_objects.store.pages import PageRequest, RecordPage, answer_page_query
from raftify_objects.testing import Clock, MemoryCluster
from raftify_objects.watch import history
from tests.support.simulation import FEW_HEARTBEATS

#: A test puts code here that each visit runs first.
hooks: list[Callable[[Any, int], object]] = []


class Stock(Notes):
    counts: Table[int, int]
    by_revision: Table[int, int]
    blobs: Table[int, bytes]

    @command
    def fill(self, stop: int, step: int = 1) -> None:
        self.counts.update(dict.fromkeys(range(0, stop, step), 0))

    @command
    def start(self) -> None:
        context().for_each(self.counts, Stock.add, 2).named("add").then(Stock.note, "done")

    @command(raises=(LookupError,), time_limit=1)
    def add(self, key: int, amount: int) -> None:
        self.counts[key] += amount
        for hook in hooks:
            hook(self, key)

    @command
    def start_idle(self) -> None:
        context().for_each(self.counts, Stock.idle)

    @command
    def idle(self, key: int) -> None: ...

    @command
    def misuse(self, case: str) -> None:
        for_each: Any = context().for_each
        if case == "dict":
            for_each({1: 1}, Stock.add, 2)
        elif case == "key":
            for_each(self.counts, Stock.misuse)
        elif case == "argument":
            for_each(self.counts, Stock.add, "2")
        else:
            for_each(self.counts, Stock.add, 2).then(Stock.start).then(Stock.start)


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeps, "STEP_RECORDS", 4)
    hooks.clear()


def started(count: int) -> Stepper:
    leader = Stepper(Stock)
    leader.call(Stock.fill, count)
    leader.call(Stock.start)
    return leader


def counts(leader: Stepper) -> list[int]:
    view = leader.records.reader()
    return run_function(
        definition_of(Stock), view, lambda stock: [*stock.counts.values()], leader.context()
    )


def run_step(leader: Stepper) -> None:
    (job,) = leader.claim().jobs
    leader.run_timer(job)


def sweep_of(leader: Stepper) -> Sweep:
    sweep = leader.job("add").sweep
    assert sweep is not None
    return sweep


def fail_at(bad: int) -> None:
    hooks[:] = [lambda stock, key: key == bad and stock.counts[-1]]


def test_each_visit_is_a_call_with_its_own_revision_and_jobs() -> None:
    def visit(stock: Stock, key: int) -> None:
        stock.by_revision[context().revision] = key
        context().schedule(None, Stock.note, key)

    hooks.append(visit)
    stock = Stock()
    clock = Clock(stock)
    stock.fill(10)
    stock.start()
    clock.advance(0)
    assert [*stock.counts.values()] == [2] * 10
    assert [*stock.by_revision.values()] == [*range(10)]
    assert sorted(stock.notes, key=str) == [*range(10), "done"]


async def test_a_memory_cluster_ends_a_sweep_without_a_move_of_its_clock() -> None:
    hooks.append(lambda stock, key: stock.by_revision.update({context().revision: key}))
    with MemoryCluster() as cluster:
        node = cluster.node(Stock)
        await node.call(Stock.fill, 10)
        await node.call(Stock.start)
        cluster.clock.advance(0)
        assert await node.read(lambda stock: [len(stock.by_revision), *stock.notes]) == [10, "done"]


def test_the_clock_raises_the_exception_of_a_visit_with_its_key() -> None:
    stock = Stock()
    clock = Clock(stock)
    stock.fill(4)
    stock.start()
    for bad in (0, 2):
        fail_at(bad)
        with pytest.raises(KeyError, match=f"at the key {bad}"):
            clock.advance(2)
    assert [*stock.counts.values()] == [2, 2, 0, 0]


def test_an_empty_table_only_runs_then() -> None:
    leader = started(0)
    leader.call(Stock.fill, 1)
    leader.wait()
    assert (counts(leader), leader.notes, leader.jobs.commands()) == ([0], ["done"], {})


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ("dict", "needs a Table"),
        ("key", "passes the keys of `counts`"),
        ("argument", "invalid argument `amount`"),
        ("then", "only one `then`"),
    ],
)
def test_a_wrong_call_fails_its_command(case: str, text: str) -> None:
    with pytest.raises(CommandFailed, match=text):
        started(1).call(Stock.misuse, case)


def test_a_visit_sees_the_deletions_of_the_earlier_ones() -> None:
    hooks.append(lambda stock, key: stock.counts.pop(key + 1))
    leader = started(6)
    leader.wait()
    assert counts(leader) == [2, 2, 2]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda table: table.update({21: 0}), [*range(0, 22, 2), 21, *range(22, 40, 2)]),
        (lambda table: table.pop(22), [*range(0, 22, 2), *range(24, 40, 2)]),
        (lambda table: table.delete_range(20, 26), [*range(0, 20, 2), *range(26, 40, 2)]),
        (lambda table: table.update({17: 0}), [*range(0, 40, 2)]),
    ],
)
def test_a_step_follows_a_change_among_the_keys_that_it_has_read_in_advance(
    monkeypatch: pytest.MonkeyPatch, change: Callable[[Any], object], expected: list[int]
) -> None:
    monkeypatch.setattr(sweeps, "STEP_RECORDS", 100)
    leader = Stepper(Stock)
    leader.call(Stock.fill, 40, 2)
    leader.call(Stock.start)
    hooks.append(Stock.note)
    hooks.append(lambda stock, key: key == 18 and change(stock.counts))
    leader.wait()
    assert leader.notes[:-1] == expected


def test_a_visit_can_cancel_its_sweep() -> None:
    hooks.append(lambda _, key: key == 1 and context().cancel("add"))
    leader = started(3)
    leader.wait()
    assert (counts(leader), leader.notes, leader.jobs.counts()) == ([2, 2, 0], [], (0, 0))


def test_only_the_failing_record_becomes_a_dead_letter_and_continues_after_a_retry() -> None:
    fail_at(25)
    hooks.append(lambda stock, key: stock.blobs.update({key: bytes(300_000)}))
    leader = started(28)
    for _ in range(10):
        leader.wait(600)
    job = leader.job("add")
    assert (job.state, job.attempts, sweep_of(leader).visited) == (JobState.DEAD, 10, 25)
    assert job.error.startswith("at the key 25: Stock.add raised KeyError")
    assert (counts(leader), leader.notes) == ([2] * 25 + [0] * 3, [])
    hooks.clear()
    leader.step(Operate("retry", "add"))
    leader.wait()
    assert (counts(leader), leader.notes) == ([2] * 28, ["done"])


def test_each_record_has_all_attempts() -> None:
    leader = started(3)
    for bad in range(3):
        fail_at(bad)
        for _ in range(9):
            leader.wait(600)
        assert (leader.job("add").state, leader.job("add").failures) == (JobState.DELAYED, 9)


def test_a_step_ends_after_its_bytes_or_its_time_and_then_waits_as_long() -> None:
    hooks.append(lambda stock, key: stock.blobs.update({key: bytes(200_000)}))
    leader = started(20)
    run_step(leader)
    assert sweep_of(leader).visited == 2
    seconds: list[float] = []
    hooks[:] = [lambda _, key: seconds.append(0.015)]
    leader.clock = lambda: sum(seconds)
    run_step(leader)
    assert sweep_of(leader).visited == 4
    assert leader.claim().next_elapsed == pytest.approx(2 * 0.03)


def test_at_the_quota_a_sweep_can_delete_and_otherwise_waits_for_space() -> None:
    hooks.append(lambda stock, key: stock.blobs.update({key: b"x"} if key > 1 else {}))
    hooks.append(lambda stock, key: key < 2 and stock.counts.pop(key))
    leader = started(4)
    leader.available_bytes = 0
    for _ in range(12):
        leader.wait(600)
    assert (counts(leader), leader.job("add").failures) == ([0, 0], 0)
    leader.available_bytes = 10_000
    leader.wait(600)
    assert (counts(leader), leader.notes) == ([2, 2], ["done"])


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_pause_stops_a_sweep_between_two_steps(is_restored: bool) -> None:
    leader = started(6)
    run_step(leader)
    if is_restored:
        leader.claim()  # the backup has a running step
        changes = pause_after_restore(leader.records.reader(), "restore")
        assert changes is not None
        leader.records.write(changes)
        leader.term += 1
    else:
        leader.step(Operate("pause", function="add"))
    leader.wait(1)
    assert counts(leader) == [2] * 4 + [0] * 2
    leader.step(Operate("resume", function="" if is_restored else "add"))
    leader.wait()
    assert counts(leader) == [2] * 6


def test_a_lost_leader_stays_counted_for_the_records_of_its_step() -> None:
    leader = started(12)
    leader.claim()
    leader.term += 1
    leader.clock = itertools.count(0, 0.01).__next__
    lost = []
    for _ in range(3):
        leader.elapsed += 1
        run_step(leader)
        lost.append(leader.job("add").lost)
    assert lost == [(1,), (), ()]


def test_the_list_has_the_progress_and_hides_the_keys(capsys: pytest.CaptureFixture[str]) -> None:
    leader = started(6)
    run_step(leader)
    assert leader.jobs.commands() == {"add": 1, "note": 1}  # for the warning about missing code
    _print_job(_described(leader.job("add"), Pauses()), raw=False)
    lines = [line.strip() for line in capsys.readouterr().out.splitlines()]
    assert lines[2:] == ["for_each: counts (visited: 4)", 'then: note {"value": "done"}']
    page = answer_page_query(leader.records.reader(), PageRequest(has_jobs=True).encode())
    ((_, data),) = RecordPage.decode(page).records
    assert decode_job(data).sweep == Sweep("counts", b"", b"", 4, "note")


@pytest.mark.slow
@replicated(Stock)
async def test_a_sweep_of_a_growing_table_visits_each_record_once_after_a_failover(
    members: Members,
) -> None:
    def visit(stock: Stock, key: int) -> None:
        stock.counts[100 + key] = -1
        stock.by_revision[context().revision] = key
        spend(0.02)

    hooks.append(visit)
    leader, follower, _ = await members.roles()
    await members.call(follower, Stock.fill, 20)
    await members.call(follower, Stock.start)
    await asyncio.sleep(0.3)
    assert 0 < await members.read(follower, lambda stock: len(stock.by_revision)) <= 9
    leader.crash()
    await members.restart(leader)
    await asyncio.sleep(10)
    assert await members.agreed(lambda stock: [*stock.counts.values()]) == [2] * 20 + [-1] * 20
    assert await members.agreed(lambda stock: (len(stock.by_revision), stock.notes)) == (
        20,
        ["done"],
    )


@pytest.mark.slow
@replicated(Stock)
async def test_groups_visit_each_record_once_after_a_failover(members: Members) -> None:
    hooks.append(lambda _, key: spend(0.005))
    leader, follower, _ = await members.roles()
    await members.call(follower, Stock.fill, 80)
    await members.call(follower, Stock.start)
    await asyncio.sleep(0.3)
    assert await members.read(follower, lambda stock: {*stock.counts.values()}) == {0, 2}
    leader.crash()
    await members.restart(leader)
    await asyncio.sleep(10)
    assert await members.agreed(lambda stock: [*stock.counts.values()]) == [2] * 80


@pytest.mark.slow
@replicated(Stock, 1)
async def test_the_records_of_the_framework_displace_no_change_of_a_watch(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_BYTES", 5000)
    (node,) = await members.roles()
    client = SimulatedClient(Stock, members.cluster)
    revision = node.machine.head.revision
    await client.call(Stock.fill, 160)
    await client.call(Stock.start_idle)
    await asyncio.sleep(2)
    assert node.machine.head.revision > revision + 150
    watch = await client.watch(after=revision)
    assert (await anext(watch)).revision == revision + 1
    await watch.aclose()
    await client.client.close()


@pytest.mark.slow
@replicated(Stock, invariants=False, raft_config=FEW_HEARTBEATS)
async def test_the_time_limit_names_its_record_and_keeps_the_earlier_ones(members: Members) -> None:
    hooks.append(lambda _, key: spend(1e6 if key == 2 else 0))
    leader, *_ = await members.roles()
    await members.call(leader, Stock.fill, 4)
    await members.call(leader, Stock.start)
    await asyncio.sleep(4)
    with closing(leader.machine.reader()) as reader:
        job = Jobs(reader).get("add")
    assert job is not None
    assert job.error.startswith("at the key 2: Stock.add has exceeded its time limit of 1 s")
    assert job.unfinished == 1
    hooks.clear()
    await asyncio.sleep(5)
    assert await members.agreed(lambda stock: [*stock.counts.values()]) == [2] * 4


class DropCounts(Migration, version=2, drops=("counts",)):
    pass


@StoredAs("Stock")
class Emptied(Stock, version=2, migrations=[DropCounts]):
    pass


@replicated(Stock, 1)
async def test_a_higher_version_is_refused_while_a_sweep_is_on_a_table_that_it_replaces(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = await members.roles()
    await members.call(node, Stock.fill, 3)
    fail_at(1)
    await members.call(node, Stock.start)
    await members.restart(node, Emptied)
    await asyncio.sleep(3)
    assert "the job 'add' is a `for_each` on `counts`, which this release converts" in caplog.text
    hooks.clear()
    await members.restart(node, Stock)
    await asyncio.sleep(5)
    assert await members.agreed(lambda stock: [*stock.counts.values()]) == [2] * 3
