"""Periodic commands after outages, wrong clocks and new releases."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from addons.objects.tests.support.stepper import START, Notes, Stepper
from raftify.errors import ConfigError
from raftify_objects import Cron, command, context
from raftify_objects.jobs.claims import Claim, decode_claimed
from raftify_objects.store.jobs import JobState
from raftify_objects.testing import Clock

MINUTE = timedelta(minutes=1)
JOB = "periodic:tick"


def periodic(every: timedelta | Cron, *, fails: bool = False) -> type[Notes]:
    class Periodic(Notes):
        @command(every=every)
        def tick(self) -> None:
            self.note(context().now.timestamp() // (not fails) - START)

    return Periodic


def started(every: timedelta | Cron, *, fails: bool = False) -> Stepper:
    leader = Stepper(periodic(every, fails=fails))
    leader.wait()
    return leader


@pytest.mark.parametrize("every", [MINUTE, Cron("* * * * *", "UTC")])
def test_missed_periods_run_once_and_late_runs_cause_no_drift(every: timedelta | Cron) -> None:
    leader = started(every)
    assert [leader.wait(s).next_time - START for s in (59, 8, 600, 53)] == [60, 120, 720, 780]
    assert leader.notes == [67, 667, 720]


def test_a_short_interval_has_no_rounding_error() -> None:
    clock = Clock(state := periodic(timedelta(seconds=0.1))())
    clock.advance(9.999_999)
    assert len(state.notes) == 99
    clock.advance(0.000_001)
    assert len(state.notes) == 100


@pytest.mark.parametrize(("minutes", "due"), [(1, 3720), (120, 10_800)])
def test_a_new_interval_counts_from_the_last_run(minutes: int, due: int) -> None:
    leader = started(60 * MINUTE)
    leader.wait(3600)
    leader.kind = periodic(minutes * MINUTE)
    assert leader.wait(90).next_time == START + due
    assert len(leader.notes) == (2 if minutes == 1 else 1)


def test_a_new_cron_does_not_run_at_its_deployment() -> None:
    leader = started(Cron("0 2 * * *", "UTC"))
    leader.wait(2 * 3600)
    leader.kind = periodic(Cron("0 3 * * *", "UTC"))
    assert leader.wait(10 * 3600).next_time == START + 27 * 3600
    leader.wait(15 * 3600)
    assert leader.notes == [2 * 3600, 27 * 3600]


def test_a_small_skew_repeats_no_period() -> None:
    leader = started(Cron("* * * * *", "UTC"))
    leader.wait(60)
    leader.now -= 5
    assert [leader.wait(5 * n).next_time for n in range(3)] == [START + 120] * 3
    assert len(leader.notes) == 1


@pytest.mark.parametrize("is_finished", [True, False])
@pytest.mark.parametrize("every", [MINUTE, Cron("* * * * *", "UTC")])
def test_periods_continue_after_a_leader_with_a_clock_in_the_future(
    every: timedelta | Cron, is_finished: bool
) -> None:
    leader = started(every)
    leader.now += 365 * 86_400
    leader.wait()
    leader.now += 60
    (job,) = leader.claim().jobs
    if is_finished:
        leader.run_timer(job)
    leader.now = START
    for seconds in 0, 60, 60:
        leader.wait(seconds)
    assert len(leader.notes) == 3 + is_finished


def test_a_failing_period_is_one_job_and_the_next_period_replaces_its_dead_letter() -> None:
    leader = started(MINUTE, fails=True)
    for attempt in range(1, 11):
        leader.wait(600)
        assert (leader.job(JOB).attempts, sum(leader.jobs.counts())) == (attempt, 1)
    assert leader.job(JOB).state is JobState.DEAD
    leader.kind = periodic(MINUTE)
    leader.wait(60)
    assert (len(leader.notes), leader.jobs.counts()) == (1, (0, 0))


def test_the_next_period_replaces_a_job_with_arguments_of_another_release() -> None:
    class Earlier(Notes):
        @command(every=MINUTE)
        def tick(self, age: int = 10) -> None:
            raise ValueError("the cause of the next release")

    class Later(Notes):
        @command(every=MINUTE)
        def tick(self, age: timedelta = MINUTE) -> None:
            self.note(context().now.timestamp() - START)

    leader = Stepper(Earlier)
    leader.wait()
    leader.wait(60)
    leader.kind = Later
    leader.term += 1
    for _ in range(3):
        leader.wait(30)
    assert (leader.notes, leader.jobs.counts()) == ([120], (0, 0))


def test_a_later_period_also_waits_for_a_spare_voter() -> None:
    def claims_job(*, lacks_spare_voter: bool) -> bool:
        leader.now += 600
        leader.elapsed += 600
        leader.term += 1
        step = Claim(term=leader.term, has_threads=True, lacks_spare_voter=lacks_spare_voter)
        return bool(decode_claimed(leader.step(step)).jobs)

    leader = started(MINUTE)
    assert sum(claims_job(lacks_spare_voter=False) for _ in range(7)) == 5
    assert leader.job(JOB).state is JobState.DEAD
    assert not any(claims_job(lacks_spare_voter=True) for _ in range(3))
    assert "start the missing members" in leader.job(JOB).error
    assert claims_job(lacks_spare_voter=False)


def test_a_job_that_waits_for_a_spare_voter_after_a_failure_shows_the_cause() -> None:
    leader = started(MINUTE, fails=True)
    for _ in range(3):
        leader.now += 600
        leader.elapsed += 600
        leader.term += 1
        (job,) = leader.claim().jobs
    leader.run_timer(job)
    leader.elapsed += 600
    leader.step(Claim(term=leader.term, has_threads=True, lacks_spare_voter=True))
    assert "start the missing members" in leader.job(JOB).error


def test_a_period_that_stops_its_leaders_gets_further_attempts_after_growing_pauses() -> None:
    leader, minutes = started(MINUTE), []
    for minute in range(1, 32):
        leader.now += 60
        leader.elapsed += 60
        if leader.claim().jobs:
            minutes.append(minute)
            leader.term += 1
    # Each further attempt follows after the wait for a report, and a pause of 1, 2, 4, 8 minutes.
    assert minutes == [1, 2, 3, 4, 5, 8, 12, 18, 28]
    for _ in range(2):
        leader.wait(3600)
    assert (len(leader.notes), leader.jobs.counts()) == (2, (0, 0))


@pytest.mark.parametrize(
    ("expression", "day", "times"),
    [
        ("30 2 * * *", "03-31", "03:00+02"),
        ("30 2 * * *", "10-27", "02:30+02"),
        ("30 * * * *", "03-31", "01:30+01 03:30+02 04:30+02 05:30+02"),
        ("30 * * * *", "10-27", "01:30+02 02:30+02 02:30+01 03:30+01"),
        ("*/30 2 * * *", "03-31", ""),
        ("*/30 2 * * *", "10-27", "02:00+02 02:30+02 02:00+01 02:30+01"),
    ],
)
def test_daylight_saving_time_changes(expression: str, day: str, times: str) -> None:
    clock = Clock(state := periodic(Cron(expression, "Europe/Berlin"))())
    clock.now = datetime.fromisoformat(f"2030-{day}T01:00").replace(
        tzinfo=ZoneInfo("Europe/Berlin")
    )
    clock.advance(timedelta(hours=4))
    expected = [datetime.fromisoformat(f"2030-{day}T{time}") for time in times.split()]
    assert state.notes == [time.timestamp() - START for time in expected]


def test_a_run_that_is_late_in_the_repeated_hour_is_not_repeated() -> None:
    first = datetime.fromisoformat("2030-10-27T02:00+02").timestamp()
    leader = Stepper(periodic(Cron("30 2 * * *", "Europe/Berlin")), first)
    leader.wait()
    assert leader.wait(70 * 60).next_time == first + 25.5 * 3600
    assert len(leader.notes) == 1


def needs_argument(self: object, number: int) -> None: ...


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: Cron("* * * * * *", "UTC"), "does not have five fields"),
        (lambda: Cron("61 * * * *", "UTC"), "invalid cron expression .*: Bad minute"),
        (lambda: Cron("0 0 30 2 *", "UTC"), "invalid cron expression"),
        (lambda: Cron("* * * * *", "Berlin"), "unknown time zone 'Berlin'"),
        (lambda: Cron("* * * * *", "Europe"), "unknown time zone"),
        (lambda: Cron("* * * * *", "../UTC"), "unknown time zone"),
        (lambda: periodic(60), "every must be a timedelta"),  # type: ignore[arg-type]
        (lambda: periodic(MINUTE / 1000), "at least 0.1 s"),
        (lambda: command(every=MINUTE)(needs_argument), "give them defaults"),
    ],
)
def test_an_invalid_period_is_explained(mistake: Callable[[], Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        mistake()


def test_a_zone_must_be_a_string() -> None:
    with pytest.raises(TypeError, match="zone must be a string"):
        Cron("* * * * *", ZoneInfo("UTC"))  # type: ignore[arg-type]


def test_the_stored_period_has_the_next_run_of_the_leaders_release() -> None:
    def release(seconds: int) -> type[Notes]:
        def tick(self: Notes) -> None: ...

        return type("Release", (Notes,), {"tick": command(every=timedelta(0, seconds))(tick)})

    leader, ends = Stepper(Notes), []
    for kind in release(60), release(90), Notes, release(60):
        leader.kind = kind
        leader.wait(1)
        ends.append(leader.jobs.periods()["tick"].end)
    assert ends == [START + 61, START + 91, 0, START + 61]
