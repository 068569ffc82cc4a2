"""A job that the leader's release cannot run waits for another release."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from datetime import timedelta

import pytest

from addons.objects.tests.support.states import Members, replicated
from addons.objects.tests.support.stepper import Notes, Stepper
from raftify_objects import Scheduled, StoredAs, Table, command, context, effect
from raftify_objects.jobs.interventions import Operate
from raftify_objects.state.jobs.effects import EFFECTS
from raftify_objects.store.jobs import JobState


@effect
def send_reminder(user: str, channel: str = "") -> str:
    return user


@effect
def send_old_reminder(user: str) -> str:
    return user


class Old(Notes):
    users: Table[str, int]

    @command
    def remind(self, user: str) -> None:
        self.note(user)


class New(Notes):
    users: Table[str, int]
    guests: Table[str, int]

    @command
    def remind(self, user: str, channel: str = "mail") -> None:
        self.note(f"{user} {channel}")

    @command
    def invite(self, user: str) -> None:
        self.note(user)

    @command
    def plan(self, case: str, count: int = 1) -> None:
        self.users["ann"] = 1
        self.guests["ann"] = 1
        schedule = context().schedule
        for_each = context().for_each
        soon = timedelta(seconds=1)
        cases: dict[str, Callable[[], Scheduled]] = {
            "command": lambda: schedule(soon, New.invite, "ann"),
            "argument": lambda: schedule(soon, New.remind, "ann", "sms"),
            "default": lambda: schedule(soon, New.remind, "ann"),
            "effect": lambda: schedule(soon, send_reminder, "ann", "sms"),
            "then": lambda: schedule(soon, send_reminder, "ann").then(New.invite),
            "argument of then": lambda: schedule(soon, send_reminder, "ann").then(New.remind, "a"),
            "table": lambda: for_each(self.guests, New.note),
            "argument of for_each": lambda: for_each(self.users, New.remind, "sms"),
            "then of for_each": lambda: for_each(self.users, New.note).then(New.invite, "end"),
        }
        for number in range(count):
            cases[case]().named(str(number))
        schedule(soon, New.note, "other")


def rolled_back(case: str, count: int = 1) -> Stepper:
    leader = Stepper(New)
    leader.call(New.plan, case, count)
    install(leader, Old)
    return leader


def install(leader: Stepper, kind: type[Notes]) -> None:
    leader.kind = kind
    leader.term += 1


def check_held(leader: Stepper, cause: str) -> None:
    """Check that the job waits without an attempt, and without further claims or changes."""
    for _ in range(2):
        assert not leader.wait(2).jobs
        stored = leader.stored(b"")
        claimed = leader.claim()
        assert (claimed.next_time, claimed.next_elapsed) == (math.inf, math.inf)
        assert leader.stored(b"") == stored
        leader.term += 1
    job = leader.job("0")
    assert (job.state, job.attempts, job.has_begun) == (JobState.HELD, 0, False)
    assert cause in job.error
    assert leader.notes == ["other"]


@pytest.mark.parametrize(
    ("case", "cause", "notes"),
    [
        ("command", "the command `invite`", ["ann"]),
        ("argument", "channel", ["ann sms"]),
        ("table", "the table `guests`", ["ann"]),
        ("argument of for_each", "channel", ["ann sms"]),
        ("then of for_each", "the command `invite`", ["ann", "end"]),
    ],
)
def test_a_timer_runs_after_the_next_upgrade(case: str, cause: str, notes: list[str]) -> None:
    leader = rolled_back(case)
    check_held(leader, cause)
    install(leader, New)
    leader.wait()
    assert (leader.notes[1:], leader.jobs.counts(), leader.jobs.count_held()) == (notes, (0, 0), 0)


@pytest.mark.parametrize(
    ("case", "cause"),
    [
        ("effect", "the effect `send_reminder`"),
        ("effect", "channel"),
        ("then", "the command `invite`"),
        ("argument of then", "channel"),
    ],
)
def test_an_effect_begins_after_the_next_upgrade(case: str, cause: str) -> None:
    leader = rolled_back(case)
    scheduled = leader.job("0")
    with pytest.MonkeyPatch.context() as patch:
        if cause.startswith("the effect"):
            patch.delitem(EFFECTS, "send_reminder")
        elif case == "effect":
            patch.setitem(EFFECTS, "send_reminder", send_old_reminder)
        check_held(leader, cause)
    install(leader, New)
    (job,) = leader.claim().jobs
    assert (job.effect_call, job.call, job.error) == (scheduled.effect_call, scheduled.call, "")


def test_an_unknown_argument_with_its_default_holds_no_timer() -> None:
    leader = rolled_back("default")
    leader.wait(2)
    assert leader.notes == ["ann", "other"]


def test_many_jobs_of_a_missing_command_delay_no_timer_and_can_be_dropped() -> None:
    leader = rolled_back("command", 100)
    leader.now += 2
    assert [job.command for job in leader.claim().jobs] == ["note"]
    leader.wait()
    assert leader.jobs.count_held() == 100
    leader.step(Operate("drop", function="invite"))
    assert (leader.jobs.count_held(), leader.jobs.counts()) == (0, (1, 0))


@StoredAs("New")
class Rolled(Old):
    """The shape of `New` with the commands of `Old`."""

    guests: Table[str, int]


@pytest.mark.slow
@replicated(New)
async def test_a_rollback_meets_a_timer_of_the_newer_release(members: Members) -> None:
    nodes = await members.roles()
    await members.call(nodes[0], New.plan, "argument")
    for node in nodes:
        node.crash()
    for node in nodes:
        await members.restart(node, Rolled)
    await asyncio.sleep(8)
    (problem,) = (await members.cluster.leader()).raft.metrics().problems
    assert "this release lacks code for jobs that are due (held: 1)" in problem.text
    for node in nodes:
        await members.restart(node, New)
    await asyncio.sleep(5)
    assert await members.agreed(lambda state: state.notes) == ["other", "ann sms"]
