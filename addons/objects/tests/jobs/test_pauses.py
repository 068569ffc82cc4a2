"""The steps that pause, resume and drop jobs, and the pause after a timer that hangs."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from msgspec import msgpack

from addons.objects.tests.support.stepper import Notes, Stepper
from raftify_objects import EffectFailure, command, context, effect
from raftify_objects.jobs import interventions
from raftify_objects.jobs.claims import Claim, decode_claimed
from raftify_objects.jobs.interventions import DropResult, Operate
from raftify_objects.jobs.steps import EndEffect
from raftify_objects.store import jobs as stored
from raftify_objects.store.jobs import JobRecord, JobState, Pauses
from raftify_objects.store.records import Changes
from raftify_objects.values.methods import failure_message

TOO_SLOW = "it has exceeded its time limit"


@effect
def call_supplier() -> int:
    return 1


class Kitchen(Notes):
    @command
    def boil(self, value: Any) -> None:
        self.note(value)

    @command
    def bake(self, value: Any) -> None:
        self.note(value)

    @command
    def supplied(self, outcome: int | EffectFailure) -> None:
        self.note(outcome if isinstance(outcome, int) else outcome.error)


class Cleaning(Kitchen):
    @command(every=timedelta(seconds=10))
    def clean(self) -> None:
        self.note("clean")


@pytest.fixture
def leader() -> Stepper:
    return Stepper(Kitchen)


def plan(leader: Stepper, function: Any, *names: str, delay: float | None = 0) -> None:
    when = None if delay is None else timedelta(seconds=delay)
    leader.run(lambda: [context().schedule(when, function, name).named(name) for name in names])


def hang(leader: Stepper) -> list[JobRecord]:
    """Claim timers, and let the first one exceed its limit. Return the others."""
    first, *others = leader.claim().jobs
    leader.run_timer(first, TOO_SLOW)
    return others


def drop(leader: Stepper, name: str = "", **values: Any) -> DropResult:
    return msgpack.decode(leader.step(Operate("drop", name, **values)), type=DropResult)


def test_timers_of_different_commands_run_in_the_order_of_their_times(leader: Stepper) -> None:
    for number, function in enumerate([Kitchen.boil, Kitchen.bake, Kitchen.boil, Kitchen.bake]):
        plan(leader, function, str(number), delay=(1, 2, 2, 1)[number])
    leader.wait(2)
    assert leader.notes == ["0", "3", "1", "2"]


@pytest.mark.parametrize("delay", [None, 0])
def test_claimed_timers_wait_after_one_of_their_command_has_hung(
    leader: Stepper, delay: float | None
) -> None:
    plan(leader, Kitchen.boil, "hangs", "a", "b", delay=delay)
    plan(leader, Kitchen.bake, "healthy", delay=delay)
    others = hang(leader)
    leader.elapsed += 60  # they were claimed before the failure, so the time does not matter
    for job in others:
        leader.run_timer(job)
    assert leader.notes == ["healthy"]
    assert [leader.job(name).attempts for name in ("hangs", "a", "b")] == [1, 0, 0]
    (trial,) = leader.claim().jobs
    leader.run_timer(trial)
    assert leader.jobs.pauses() == Pauses()
    leader.wait()
    assert [name for name in leader.notes if name != "hangs"] == ["healthy", "a", "b"]
    assert not leader.stored(stored.PAUSES)


def test_the_pause_grows_to_ten_minutes_also_with_new_leaders(leader: Stepper) -> None:
    plan(leader, Kitchen.boil, *"abcdefgh")
    for job in hang(leader):
        leader.run_timer(job)
    for seconds in 1, 4, 16, 64, 256, 600, 600:
        leader.term += 1
        end = leader.elapsed + seconds
        assert leader.wait(seconds - 0.5).next_elapsed == end
        leader.elapsed = end
        assert hang(leader) == []
    assert leader.notes == []


def test_a_hung_timer_pauses_the_others_also_if_it_was_cancelled(leader: Stepper) -> None:
    plan(leader, Kitchen.boil, "a", "b")
    first, second = leader.claim().jobs
    leader.run(lambda: context().cancel("a"))
    leader.run_timer(first, TOO_SLOW)
    leader.run_timer(second)
    assert leader.notes == []


def test_the_pause_of_a_command_without_further_timers_ends(leader: Stepper) -> None:
    plan(leader, Kitchen.boil, "a")
    hang(leader)
    drop(leader, "a")
    assert leader.wait(600).next_elapsed == 601
    leader.wait(1)
    assert leader.jobs.pauses() == Pauses()


def test_trials_and_healthy_timers_have_priority_in_turn(leader: Stepper) -> None:
    for function in Kitchen.boil, Kitchen.bake:
        plan(leader, function, function.__name__)
        hang(leader)
        leader.elapsed += 0.1
    leader.elapsed += 1
    plan(leader, Kitchen.note, *map(str, range(200)))
    commands = [
        {job.command for job in decode_claimed(leader.step(Claim(prefers_trial=prefers))).jobs}
        for prefers in (False, True, False, True)
    ]
    assert commands == [{"note"}, {"boil"}, {"note"}, {"bake"}]


def test_a_claim_reads_no_job_of_a_paused_function(
    leader: Stepper, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan(leader, Kitchen.boil, *map(str, range(100)))
    plan(leader, Kitchen.bake, "healthy")
    leader.step(Operate("pause", function="boil"))
    scanned: list[bytes] = []
    positions = stored.Jobs._positions

    def record(jobs: stored.Jobs, prefix: bytes, low: bytes) -> Any:
        return (scanned.append(each) or each for each in positions(jobs, prefix, low))  # type: ignore[func-returns-value]

    monkeypatch.setattr(stored.Jobs, "_positions", record)
    assert [job.name for job in leader.claim().jobs] == ["healthy"]
    assert len(scanned) == 1


def test_the_pauses_of_all_jobs_and_of_a_function_end_independently(leader: Stepper) -> None:
    plan(leader, Kitchen.boil, "boil")
    plan(leader, Kitchen.bake, "bake")
    claimed = leader.claim().jobs
    leader.run(lambda: context().schedule(None, call_supplier))
    for function in "", "boil", "call_supplier":
        assert leader.step(Operate("pause", function=function)) == b""
    for job in claimed:
        leader.run_timer(job)
    assert (leader.wait(100).jobs, leader.notes) == ([], [])
    leader.step(Operate("resume"))
    assert (leader.wait().jobs, leader.notes) == ([], ["bake"])
    assert leader.job("boil").attempts == 0
    leader.step(Operate("resume", function="boil"))
    assert (leader.wait().jobs, leader.notes) == ([], ["bake", "boil"])
    leader.step(Operate("resume", function="call_supplier"))
    assert [job.effect for job in leader.claim().jobs] == ["call_supplier"]


def test_an_operator_ends_the_pause_after_a_failure(leader: Stepper) -> None:
    plan(leader, Kitchen.boil, "a")
    hang(leader)
    plan(leader, Kitchen.boil, "b")
    leader.step(Operate("resume", function="boil"))
    leader.wait()
    assert leader.notes == ["b"]


def test_a_restore_keeps_the_pauses_of_functions(leader: Stepper) -> None:
    leader.step(Operate("pause", function="boil"))
    leader.records.write(stored.pause_after_restore(leader.records.reader(), "id") or Changes())
    leader.step(Operate("pause"))
    assert leader.jobs.pauses() == Pauses(stored.PauseCause.RESTORE, ["boil"])


@pytest.mark.parametrize("action", ["pause", "resume", "drop"])
def test_an_unknown_function_is_an_error(leader: Stepper, action: Any) -> None:
    plan(leader, Kitchen.boil, "a")
    before = leader.stored(b"")
    message = failure_message(leader.step(Operate(action, function="Kitchen.boil")))
    assert "no command or effect with the name 'Kitchen.boil'" in message
    assert "The jobs use: boil" in message
    assert leader.stored(b"") == before
    leader.kind = Notes  # a release that lacks the command
    assert b"no command" not in leader.step(Operate(action, function="boil"))


def test_a_dropped_job_does_not_run_or_report(leader: Stepper) -> None:
    plan(leader, Kitchen.boil, "claimed")
    plan(leader, Kitchen.boil, "waiting", delay=5)
    leader.run(lambda: context().schedule(None, call_supplier).named("running"))
    timer, running = leader.claim().jobs
    assert b"new job has taken the name" in leader.step(Operate("drop", "waiting", key="other"))
    for name in "claimed", "waiting", "running":
        assert drop(leader, name) == DropResult(1)
    leader.run_timer(timer)
    leader.step(EndEffect(running.name, running.key, 1, error="too late"))
    assert (leader.wait(10).jobs, leader.notes, leader.jobs.counts()) == ([], [], (0, 0))
    assert b"there is no job" in leader.step(Operate("drop", "waiting"))


def test_the_then_of_a_dropped_effect_gets_one_failure(leader: Stepper) -> None:
    leader.run(lambda: context().schedule(None, call_supplier).then(Kitchen.supplied).named("a"))
    (job,) = leader.claim().jobs
    assert drop(leader, function="call_supplier") == DropResult(1, failures=1)
    leader.step(EndEffect(job.name, job.key, 1, job.call))
    leader.wait()
    assert leader.notes == ["an operator has dropped the job"]


def test_a_periodic_command_continues_after_a_drop_but_not_during_a_pause() -> None:
    leader = Stepper(Cleaning)
    leader.wait()
    assert b"jobs pause --function" in leader.step(Operate("drop", "periodic:clean"))
    leader.step(Operate("pause", function="clean"))
    leader.wait(10)
    drop(leader, "periodic:clean")
    leader.wait(10)
    leader.wait(10)
    assert leader.notes == []
    leader.step(Operate("resume", function="clean"))
    leader.wait()
    assert leader.notes == ["clean"]


def test_all_jobs_of_a_function_are_dropped_in_limited_steps(
    leader: Stepper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interventions, "_DROP_JOBS", 3)
    plan(leader, Kitchen.boil, *"abcd", delay=5)
    plan(leader, Kitchen.boil, "e", delay=None)
    plan(leader, Kitchen.bake, "other", delay=5)
    hang(leader)
    jobs = leader.jobs
    for name in "fghijklm":
        function = "boil" if name in "fm" else "bake"
        jobs.replace(None, JobRecord(name, name, (0, 0), 0.0, function, state=JobState.DEAD))
    leader.records.write(Changes(jobs.records))
    steps = [drop(leader, function="boil")]
    while steps[-1].position is not None:
        steps.append(drop(leader, steps[-1].position, function="boil", has_dropped=True))
    assert [step.count for step in steps] == [3, 3, 0, 0, 1]
    assert (leader.jobs.counts(), leader.jobs.commands()) == ((1, 6), {"bake": 1})
    assert leader.jobs.pauses() == Pauses()
