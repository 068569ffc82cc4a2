"""The fault runs of replicated objects pass, and find each wrong design."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import chain
from pathlib import Path

import pytest

from addons.objects.tests.robustness.simulation import release_run, variants
from addons.objects.tests.robustness.simulation.cluster_run import (
    _Caller,
    paused_jobs,
    read_on_deposed_leader,
    refused_appends,
    run_seed,
    stale_leader,
    wrong_wall_clock,
)
from addons.objects.tests.robustness.simulation.depot import Depot
from addons.objects.tests.robustness.simulation.lease_users import Worker
from addons.objects.tests.robustness.simulation.step_run import run_steps
from addons.objects.tests.robustness.simulation.variants import Variant
from addons.objects.tests.support.replicas import free_in_small_steps
from addons.objects.tests.support.states import SimulatedClient
from raftify.errors import Overloaded
from raftify.testing.errors import CheckFailed
from raftify.testing.fault_injection import Actor
from raftify.testing.fault_injection.faults import slow_disk
from raftify.testing.simulation import SimulatedNode
from raftify_objects.leader import executor, watchdog
from raftify_objects.store.replica import Replica


def test_a_cluster_run_passes() -> None:
    counts = run_seed("short 0", seconds=6, size=3).observations
    assert counts["transactions"]


@pytest.mark.parametrize("size", [1, 3])
def test_a_release_run_passes(size: int) -> None:
    counts = release_run.run_seed(0, seconds=8, size=size).observations
    for case in ("steps", "rewarded"):
        assert counts[case], case


def test_cluster_runs_repeat_a_command_after_its_session_has_expired() -> None:
    """A caller gets SessionExpired only for a repetition. A first attempt opens a new session."""
    reports = (run_seed(seed, seconds=6, size=1) for seed in range(7, 17))
    assert any(report.operations["SessionExpired"] for report in reports)


def test_a_cluster_run_is_repeatable_and_reaches_the_rare_cases() -> None:
    """Each change of the timing changes the runs, so further seeds can add a missing case."""
    faults = [[refused_appends] * 9]
    first, second = (run_seed(7, seconds=3, size=1, faults=faults) for _ in "12")
    assert first.digest == second.digest
    missing = {"entries with a wrong base", "duplicates", "time limits", "refused: QUOTA"}
    missing |= {"timers", "periods", "repeated effects", "replaced jobs", "results with a key"}
    further = (run_seed(seed, seconds=3, size=1, faults=faults) for seed in range(8, 12))
    for report in chain([first], further):
        missing = {case for case in missing if not report.observations[case]}
        if not missing:
            break
    assert not missing


def test_a_cluster_run_with_workers_and_locks_is_repeatable_and_reaches_their_losses() -> None:
    first, second = (run_seed(0, seconds=6, size=1, faults=[], has_leases=True) for _ in "12")
    assert first.digest == second.digest
    for case in ("fenced writes", "expired locks", "writes that the fence has refused"):
        assert first.observations[case], case
    for case in ("expired leases of workers", "jobs taken again", "lost answers to workers"):
        assert first.observations[case], case


def test_workers_leave_room_for_the_final_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader of this run admits four requests. The workers try to fill that limit."""
    work, check_calls = Worker.main, _Caller.check
    is_checking = asyncio.Event()

    async def check(caller: _Caller, members: list[SimulatedNode]) -> None:
        is_checking.set()
        await check_calls(caller, members)
        is_checking.clear()

    async def flood(worker: Worker, client: SimulatedClient[Depot]) -> None:
        await is_checking.wait()
        while is_checking.is_set():
            await client.call(Depot.deposit, worker._audit.start_call(), "a", 3)

    async def main(worker: Worker, client: SimulatedClient[Depot]) -> None:
        floods = [flood(worker, client) for _ in range(8)]
        await asyncio.gather(work(worker, client), *floods)

    monkeypatch.setattr(Worker, "main", main)
    monkeypatch.setattr(_Caller, "check", check)
    run_seed(1, seconds=1, size=3, faults=[], has_leases=True)
    monkeypatch.setattr(Worker, "after_faults", Actor.after_faults)
    is_checking = asyncio.Event()  # each run has its own event loop
    with pytest.raises(Overloaded):
        run_seed(1, seconds=1, size=3, faults=[], has_leases=True)


def test_a_cluster_run_reads_on_a_deposed_leader() -> None:
    report = run_seed(0, seconds=4, size=3, faults=[[read_on_deposed_leader] * 9])
    assert report.observations["reads on a deposed leader"]


def test_a_cluster_run_reaches_the_pauses_of_jobs() -> None:
    report = run_seed(0, seconds=3, size=1, faults=[[paused_jobs] * 9])
    for case in ("trials", "released timers"):
        assert report.observations[case], case


def test_a_cluster_run_reaches_the_rules_for_wrong_clocks() -> None:
    report = run_seed(0, seconds=4, size=1, faults=[[wrong_wall_clock] * 9])
    for case in ("steps back", "corrected delays", "unset clocks"):
        assert report.observations[case], case


@pytest.mark.parametrize("size", [1, 3])
def test_a_cluster_run_with_clock_entries_passes(
    monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    """The leader of a run is never idle for 10 s, so this test shortens the intervals."""
    monkeypatch.setattr(watchdog, "_INTERVAL", 0.1)
    monkeypatch.setattr(watchdog, "_PROBE_SECONDS", 0.0)
    monkeypatch.setattr(executor, "_CLOCK_ENTRY_SECONDS", 0.0)
    assert run_seed(0, seconds=4, size=size).observations["clock entries"] > 10


@pytest.mark.parametrize("seed", [1, 0])
def test_a_cluster_run_with_stale_leaders_passes(seed: int) -> None:
    """With seed 1, the stale member has the turn for a snapshot when it needs the leader's."""
    report = run_seed(seed, seconds=3, size=3, faults=[[stale_leader] * 9])
    assert report.observations["stale leaders"]


def test_cluster_runs_find_a_leader_that_does_not_compare_its_position(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Replica, "position", b"")
    with pytest.raises(CheckFailed, match=r"stale|disagree|another state|precedes|revision"):
        run_all(lambda seed: run_seed(seed, seconds=3, size=3, faults=[[stale_leader] * 9]))


@pytest.mark.parametrize(
    "seeds", [range(15), pytest.param(range(15, 300), marks=pytest.mark.release)]
)
def test_step_runs_pass(seeds: range) -> None:
    counts = sum((run_steps(seed) for seed in seeds), Counter[str]())
    for case in ("entries with a wrong base", "duplicates", "refused: QUOTA"):
        assert counts[case] > len(seeds), case


@pytest.mark.parametrize("seeds", [range(3), range(3, 15)])
def test_step_runs_pass_with_files_that_free_each_range_in_steps(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, seeds: range
) -> None:
    free_in_small_steps(monkeypatch, records=1)
    monkeypatch.setattr("raftify_objects.store.lmdb.file._AT_ONCE_BYTES", 0)
    monkeypatch.setattr("raftify_objects.store.lmdb.file._FREED_PER_WRITTEN", 0)
    counts = sum((run_steps(seed, tmp_path / str(seed)) for seed in seeds), Counter[str]())
    assert counts["readers with pending ranges"] > len(seeds)


def run_all(run: Callable[[int], object]) -> None:
    for seed in range(20):
        run(seed)


@pytest.mark.parametrize(
    ("variant", "is_orderly"),
    [
        (variants.no_check_of_base, False),
        (variants.no_check_of_base, True),
        (variants.id_is_position, True),
        (variants.id_is_term_and_position, True),
        (variants.failures_are_not_stored, True),
        (variants.duplicates_are_answered_from_the_overlay, True),
        (variants.overlay_ignores_deleted_ranges, True),
    ],
)
def test_step_runs_find(
    monkeypatch: pytest.MonkeyPatch, variant: Variant, is_orderly: bool
) -> None:
    variant(monkeypatch)
    with pytest.raises(CheckFailed, match=r"^(call|entry) \d+ "):
        run_all(lambda seed: run_steps(seed, is_orderly=is_orderly))


@pytest.mark.parametrize(
    ("variant", "size", "problem"),
    [
        (variants.no_check_of_base, 1, "members disagree"),
        (variants.failures_are_not_stored, 1, "two transactions"),
        (variants.duplicates_are_answered_from_the_overlay, 1, "a result, but no transaction"),
        (variants.reads_do_not_ask_the_leader, 3, "a read is stale"),
    ],
)
def test_cluster_runs_find(
    monkeypatch: pytest.MonkeyPatch, variant: Variant, size: int, problem: str
) -> None:
    """They cannot find a wrong id: `Pipeline` reuses no position while an entry is on its way."""
    variant(monkeypatch)
    faults = [[refused_appends] * 9, [slow_disk] * 9]
    with pytest.raises(CheckFailed, match=problem):
        run_all(lambda seed: run_seed(seed, seconds=3, size=size, faults=faults))


@pytest.mark.parametrize(
    ("variant", "problem"),
    [
        (variants.due_times_use_the_clock_that_never_goes_back, "before its time|too early"),
        (variants.each_attempt_has_a_new_key, "has two keys"),
        (variants.jobs_start_before_their_entry_is_applied, "before its commit"),
        (variants.keys_are_not_stored, "has taken effect twice"),
    ],
)
def test_cluster_runs_find_wrong_jobs(
    monkeypatch: pytest.MonkeyPatch, variant: Variant, problem: str
) -> None:
    variant(monkeypatch)
    with pytest.raises(CheckFailed, match=problem):
        run_all(lambda seed: run_seed(seed, seconds=3, size=1, faults=[[wrong_wall_clock] * 9]))
