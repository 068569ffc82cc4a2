"""Timers as records and steps."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from typing import Annotated, Any

import pytest

from addons.objects.tests.support.stepper import START, Notes, Stepper
from raftify import QueryFailed
from raftify.errors import ConfigError
from raftify_objects import EffectFailure, StoredAs, command, context, effect, query
from raftify_objects.errors import CommandFailed
from raftify_objects.jobs.attempts import MAX_FAILURES
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.steps import EndEffect, Survived
from raftify_objects.store.jobs import RECORDS, JobRecord, Jobs, JobState, decode_job
from raftify_objects.store.memory import MemoryRecords


@effect(attempts=2)
def ring_bell() -> None: ...


@effect
def knock() -> None: ...


class Timers(Notes):
    @command
    def count_down(self, number: int) -> None:
        self.note(number)
        if number:
            later(1, Timers.count_down, number - 1).named("a")

    @command
    def hoard(self) -> None:
        self.note("x" * 2000)

    @command(raises=(KeyError,))
    def fail(self) -> None:
        self.note("undone")
        later(1, Timers.note, "undone")
        raise KeyError("missing")

    @command
    def cancel(self, name: str) -> None:
        self.note(context().cancel(name))

    @command
    def rung(self, outcome: EffectFailure | None) -> None: ...

    @command
    def invite(self, name: str) -> None: ...

    @query
    def look(self) -> None:
        context().cancel("a")


def later(seconds: float | None, target: Any, *args: object) -> Any:
    return context().schedule(None if seconds is None else timedelta(0, seconds), target, *args)


def with_timer(seconds: float | None, target: object, *args: object) -> Stepper:
    leader = Stepper(Timers)
    leader.run(lambda: later(seconds, target, *args).named("a"))
    return leader


def test_many_timers_for_now_do_not_delay_a_timer_with_a_time() -> None:
    leader = with_timer(0, Timers.note, "x")
    leader.run(lambda: [later(None, Timers.note, "now") for _ in range(100)])
    assert "a" in [job.name for job in leader.claim().jobs]


def test_a_timer_runs_once_and_not_early_and_leaves_no_record() -> None:
    leader = with_timer(10, Timers.note, "x")
    before = leader.stored(b"")
    assert leader.wait(9.999).next_time == START + 10
    assert leader.stored(b"") == before
    leader.now = START + 10
    (job,) = leader.claim().jobs
    for _ in range(2):
        leader.run_timer(job)
    assert (leader.notes, leader.stored(b"\0")) == (["x"], {})


def test_a_backlog_runs_in_the_order_of_its_records_so_that_it_changes_few_pages() -> None:
    leader = Stepper(Timers)
    for _ in range(3):
        leader.run(lambda: [later(0, Timers.note, "x") for _ in range(20)])
    claimed = [RECORDS + job.name.encode() for job in leader.claim().jobs]
    assert claimed == list(leader.stored(RECORDS))


def test_a_failed_command_neither_schedules_nor_cancels() -> None:
    leader = with_timer(10, Timers.note, "x")
    before = leader.stored(b"")
    with pytest.raises(IndexError):
        leader.run(lambda: (context().cancel("a"), later(1, Timers.note, "y"), [0].pop(1)))
    assert leader.stored(b"") == before


def test_equal_times_keep_their_order_whatever_the_names_are() -> None:
    leader = Stepper(Timers)
    for part in range(70), range(70, 140):  # more than one claim takes

        def schedule(part: range = part) -> None:
            for number in part:
                later(5, Timers.note, number).named(f"{-number}")

        leader.run(schedule)
    leader.run(lambda: context().schedule(datetime.min.replace(tzinfo=UTC), Timers.note, -1))
    leader.run(lambda: context().schedule(timedelta.max, Timers.note, "never"))
    leader.wait(5)
    assert leader.notes == [*range(-1, 140)]


def test_a_claimed_timer_can_still_be_replaced_or_cancelled() -> None:
    leader = with_timer(1, Timers.cancel, "b")
    leader.run(lambda: [later(1, Timers.note, name).named(name) for name in "bc"])
    leader.now += 1
    claimed = leader.claim().jobs
    leader.run(lambda: later(0, Timers.note, "new").named("c"))
    leader.claim()  # the new job has the same name, state and attempt
    for job in claimed:
        leader.run_timer(job)
    assert leader.notes == [True]


def test_a_timer_can_schedule_its_own_name_and_cannot_cancel_itself() -> None:
    leader = with_timer(1, Timers.count_down, 2)
    for _ in range(3):
        leader.wait(1)
    leader.run(lambda: later(None, Timers.cancel, "a").named("a"))
    leader.wait()
    assert (leader.notes, leader.stored(b"\0")) == ([2, 1, 0, False], {})


def test_a_failing_timer_backs_off_and_becomes_a_dead_letter() -> None:
    leader = with_timer(0, Timers.fail)
    delays = []
    while (due := leader.wait().next_elapsed) < math.inf:
        delays.append(due - leader.elapsed)
        leader.elapsed = due
    job = leader.job("a")
    assert delays == [2**n for n in range(9)]
    assert (job.state, job.attempts, leader.jobs.counts()) == (JobState.DEAD, 10, (0, 1))
    assert "KeyError" in job.error
    assert leader.notes == []


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_only_force_deletes_the_dead_letter_of_an_effect(is_cancelled: bool) -> None:
    leader = with_timer(0, ring_bell)
    (job,) = leader.claim().jobs
    leader.step(EndEffect(job.name, job.key, job.attempts, error="no bell", is_fatal=True))
    leader.run(lambda: (context().cancel("a", force=is_cancelled), later(5, ring_bell).named("a")))
    assert (leader.jobs.counts(), leader.job("a").error) == ((1, 0 if is_cancelled else 1), "")
    if not is_cancelled:
        leader.step(Operate("retry", f"replaced:{job.key}"))
        assert [each.key for each in leader.claim().jobs] == [job.key]


def test_a_job_that_is_named_like_the_key_of_a_dead_letter_does_not_replace_it() -> None:
    leader = Stepper(Timers)
    leader.run(lambda: later(0, ring_bell))
    (job,) = leader.claim().jobs
    leader.step(EndEffect(job.name, job.key, job.attempts, error="no bell", is_fatal=True))
    leader.run(lambda: later(5, ring_bell).named(job.key))
    assert (leader.jobs.counts(), leader.job(f"replaced:{job.key}").error) == ((1, 1), "no bell")


@pytest.mark.parametrize("target", [Timers.fail, knock])
def test_an_attempt_whose_end_the_log_has_refused_does_not_count(target: object) -> None:
    leader = with_timer(0, target)
    for _ in range(2 * MAX_FAILURES):
        leader.elapsed += 600
        assert [job.lost for job in leader.claim().jobs] == [()]


@pytest.mark.parametrize("how", ["transfer", "crash", "refused end"])
def test_an_effect_starts_at_most_as_often_as_its_attempts_say(how: str) -> None:
    leader = with_timer(0, ring_bell)
    starts = 0
    for _ in range(5):
        leader.elapsed += 600
        starts += len(leader.claim().jobs)
        if how == "transfer":
            leader.step(Survived(leader.term))
        leader.term += how != "refused end"
    assert (starts, leader.job("a").state) == (2, JobState.DEAD)


def test_an_interrupted_attempt_counts_if_the_next_one_fails() -> None:
    leader = with_timer(0, ring_bell)
    leader.claim()
    leader.step(Survived(leader.term))
    leader.term += 1
    (job,) = leader.wait(1).jobs
    leader.step(EndEffect(job.name, job.key, job.attempts, error="no bell"))
    assert (leader.job("a").state, leader.job("a").error) == (JobState.DEAD, "no bell")


@pytest.mark.parametrize(("is_stop", "expected"), [(False, 20), (True, 15)])
def test_only_ten_clean_stops_are_excused(is_stop: bool, expected: int) -> None:
    leader = with_timer(0, Timers.note, "x")
    starts = 0
    for leader.term in range(1, 21):
        leader.elapsed += 600
        starts += len(leader.claim().jobs)
        leader.step(Survived(leader.term, is_stop))
    assert starts == expected
    assert (leader.job("a").state is JobState.DEAD) == is_stop
    assert ("stopped cleanly" in leader.job("a").error) == is_stop


def test_a_late_report_of_a_former_leader_saves_a_job() -> None:
    leader = with_timer(0, Timers.note, "x")
    for leader.term in range(1, 7):
        leader.elapsed += 600
        leader.claim()
    leader.step(Survived(5))
    leader.wait(10)
    assert leader.notes == ["x"]


def test_a_timer_that_stops_its_leaders_ends_early_and_spares_the_next_one() -> None:
    leader = with_timer(0, Timers.note, "fatal")
    leader.run(lambda: later(0, Timers.note, "harmless"))
    attempts = 0
    for _ in range(8):
        leader.elapsed += 600
        leader.term += 1
        for job in leader.claim().jobs:
            if job.name == "a":
                attempts += 1
                break
            leader.run_timer(job)
    assert (attempts, leader.job("a").state, leader.notes) == (5, JobState.DEAD, ["harmless"])


def test_a_full_quota_delays_only_the_timers_that_enlarge_the_data() -> None:
    leader = with_timer(0, Timers.hoard)
    leader.run(lambda: later(0, Timers.invite, "ann"))
    leader.available_bytes = 0
    leader.wait()
    for _ in range(2 * MAX_FAILURES):
        leader.wait(600)
    assert "quota" in leader.job("a").error
    assert (leader.jobs.counts(), leader.notes) == ((1, 0), [])
    leader.available_bytes = math.inf
    leader.wait(600)
    assert len(leader.notes) == 1


def test_a_claim_takes_few_large_jobs() -> None:
    leader = Stepper(Timers)
    leader.run(lambda: [later(0, Timers.invite, "x" * 200_000) for _ in range(3)])
    claimed = leader.claim()
    assert (len(claimed.jobs), claimed.next_time) == (2, 0)
    with pytest.raises(CommandFailed, match="exceed 2 MiB"):
        leader.run(lambda: [later(0, Timers.invite, "x" * 200_000) for _ in range(11)])


def test_a_delay_starts_from_now_after_a_wrong_clock() -> None:
    leader = Stepper(Timers, START + 30)
    leader.run(lambda: later(None, Timers.note, "at once"))
    leader.now = START
    leader.run(lambda: later(10, Timers.note, context().now.second))
    leader.wait(39)
    assert leader.notes == ["at once"]
    leader.now += 1  # without elapsed time
    leader.wait()
    assert leader.notes == ["at once", 30]


def test_a_claimed_timer_waits_again_if_the_clock_goes_back() -> None:
    leader = with_timer(10, Timers.note, "x")
    waiting = leader.job("a")
    leader.now += 10
    (job,) = leader.claim().jobs
    leader.now -= 5
    leader.run_timer(job)
    assert (leader.notes, leader.job("a").attempts) == ([], 0)
    assert leader.wait(4).next_time == waiting.time
    leader.wait(1)
    assert leader.notes == ["x"]


def test_a_waiting_timer_gets_the_aliases_and_defaults_of_the_next_release() -> None:
    class Renamed(Notes):
        @command
        def invite(self, word: str = "hi", guest: Annotated[str, StoredAs("name")] = "") -> None:
            self.note(f"{word} {guest}")

    class Incompatible(Notes):
        @command
        def invite(self, guest: str) -> None: ...

    leader = with_timer(0, Timers.invite, "ann")
    leader.kind = Incompatible
    leader.wait()
    assert "has arguments that `invite` does not accept" in leader.job("a").error
    leader.kind = Renamed
    leader.term += 1
    leader.wait(1)
    assert leader.notes == ["hi ann"]


def define_sender() -> Any:
    @effect
    def send_to_one_host() -> None: ...

    return send_to_one_host


REPLACED, _ = define_sender(), define_sender()


def use_after_cancel() -> None:
    job = later(1, ring_bell).named("a")
    context().cancel("a")
    job.then(Timers.rung)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: context().schedule(5, Timers.fail), "needs a timedelta"),  # type: ignore[call-overload]
        (lambda: context().schedule(context().now.replace(tzinfo=None), Timers.fail), "zone"),
        (lambda: later(1, Timers.look), "a method of this class with @command"),
        (lambda: later(1, print), "or a function with @effect"),
        (lambda: later(1, []), "without parentheses"),
        (lambda: later(1, Timers.invite), "invalid call of Timers.invite: missing"),
        (lambda: later(1, Timers.invite, 5), "invalid argument `name` of Timers.invite"),
        (lambda: later(1, ring_bell, 5), "invalid call of ring_bell"),
        (lambda: later(1, Timers.fail).named("a").named("b"), "has the name 'a' already"),
        (lambda: later(1, ring_bell).then(Timers.fail), "needs a first parameter"),
        (lambda: later(1, ring_bell).then(ring_bell), "needs a method of this class"),
        (lambda: later(1, ring_bell).then(Timers.rung).then(Timers.rung), "only one `then`"),
        (use_after_cancel, "was replaced or cancelled"),
        (ring_bell, r"use context\(\).schedule\(None, ring_bell"),
        (lambda: later(1, define_sender()), "imported or defined inside a method"),
        (lambda: later(1, REPLACED), "another effect send_to_one_host"),
        (lambda: context().key, "only an effect has"),
    ],
)
def test_a_mistake_in_a_command_is_explained(mistake: Callable[[], object], message: str) -> None:
    with pytest.raises(CommandFailed, match=f"had no effect: .*{message}"):
        Stepper(Timers).run(mistake)


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda: later(1, Timers.invite, "x" * 270_000), "a job allows 256 KiB"),
        (lambda: later(1, Timers.fail).named(""), "1 to 200 bytes"),
        (lambda: later(1, Timers.fail).named("é" * 101), "1 to 200 bytes"),
        (lambda: later(1, Timers.fail).named("periodic:a"), "belong to periodic commands"),
        (lambda: later(1, Timers.fail).named("replaced:a"), "belong to replaced jobs"),
        (lambda: context().cancel("\ud800"), "not valid Unicode"),
    ],
)
def test_a_command_can_catch_an_error_of_its_data(
    action: Callable[[], object], message: str
) -> None:
    def script() -> None:
        with pytest.raises(ConfigError) as caught:
            action()
        errors.append(caught)

    errors: list[pytest.ExceptionInfo[ConfigError]] = []
    Stepper(Timers).run(script)
    assert errors[0].match(message)


def test_only_a_running_command_changes_jobs() -> None:
    kept: list[Any] = []
    Stepper(Timers).run(lambda: kept.extend([context(), later(1, Timers.fail)]))
    with pytest.raises(QueryFailed, match="only a running command can cancel"):
        Timers().look()
    with pytest.raises(ConfigError, match="only a running command can cancel"):
        kept[0].cancel("a")
    with pytest.raises(ConfigError, match="its command has ended"):
        kept[1].named("a")


def change_a_job(random: Random, model: dict[str, int], number: int) -> None:
    name, delay = random.choice("bcd"), random.choice([None, 0, 5])
    if (kind := random.randrange(6)) != 1:
        model.pop(name, None)
    match kind:
        case 0:
            context().cancel(name)
        case 1:
            later(delay, Timers.count_down, 0 if number % 2 else 2).named("a")
        case 2:
            later(delay, ring_bell).named(name).then(Timers.rung)
        case 3:
            later(delay, random.choice([ring_bell, Timers.fail])).named(name)
        case _:
            later(delay, Timers.note, number).named(name)
            model[name] = number


@pytest.mark.parametrize("seed", range(2))
def test_queues_and_counts_match_the_jobs_after_any_steps(seed: int) -> None:
    random, leader = Random(seed), Stepper(Timers)
    claimed: list[JobRecord] = []
    #: The number that the timer with each name will note.
    model: dict[str, int] = {}

    def change_two(number: int) -> None:
        change_a_job(random, model, number)
        change_a_job(random, model, number + 1)

    def end(job: JobRecord) -> None:
        step, before = EndEffect(job.name, job.key, job.attempts), leader.notes
        if job.effect:
            step.call, step.error = random.choice([(job.call, ""), (b"", "failed")])
            leader.step(step)
            return
        leader.run_timer(job, random.choice(["", "", "too slow"]))
        if job.command == "note" and leader.notes != before:
            assert leader.notes == [*before, model.pop(job.name)]

    for number in range(0, 400, 2):
        if (choice := random.random()) < 0.15:
            leader.run(partial(change_two, number))
        elif choice < 0.5:
            leader.now += random.choice([-3, 0, 6])
            leader.elapsed += random.choice([0, 600])
            leader.term += random.choice([0, 1])
            claimed += leader.claim().jobs
        elif choice < 0.55:
            leader.step(Operate("retry", random.choice("abcd")))
        elif claimed:
            end(random.choice(claimed[-3:]))
        rebuilt = Jobs(MemoryRecords().reader())
        for data in leader.stored(RECORDS).values():
            rebuilt.replace(None, decode_job(data))
        if (clock := leader.jobs.delay_clock()) is not None:
            rebuilt.set_delay_clock(clock)
        if (pauses := leader.jobs.pauses()).backoffs:
            rebuilt.set_pauses(pauses)
        assert leader.stored(b"\0") == rebuilt.records
        assert all(leader.job(name).command == "note" for name in model)
