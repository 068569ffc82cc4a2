"""The transactions for the requests of workers, and the checks of their leases."""

from __future__ import annotations

import contextvars
import math
import re
import sys
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Annotated, Any

import pytest
from msgspec import Meta, msgpack, structs

from addons.objects.tests.support.stepper import Notes, Stepper
from raftify.errors import ConfigError, Rejected
from raftify_objects import EffectFailure, command, context, effect
from raftify_objects.api.worker import decode_answer, decode_taken
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.steps import EndEffect
from raftify_objects.jobs.workers.requests import (
    JobRequest,
    RenewJob,
    ReportJob,
    ReturnJob,
    TakeJobs,
    UndoTake,
    WorkAnswer,
    decode_work_request,
    encode_work_request,
)
from raftify_objects.jobs.workers.transaction import WorkTransaction
from raftify_objects.state.definition import definition_of
from raftify_objects.state.transaction import CommandOutcome
from raftify_objects.store.jobs import JobRecord, JobState, QueueStarts
from raftify_objects.store.records import Changes
from raftify_objects.testing import Clock
from raftify_objects.values.forms.classes import DIFFERENCES

ANN = b"a" * 16
BOB = b"b" * 16


@effect(workers=True, timeout=100)
def print_page(number: int) -> str:
    return str(number)


@effect(workers=True, attempts=1)
def print_once(number: int) -> str:
    return str(number)


@effect
def print_on_leader(number: int) -> str:
    return str(number)


@dataclass
class Proof:
    pages: int
    reader: str = ""

    def __post_init__(self) -> None:
        if self.pages < 0:
            raise ValueError("negative")
        if self.reader == "rude":
            sys.exit(1)


@effect(workers=True)
def read_proof() -> Proof:
    return Proof(1)


class Printer(Notes):
    @command
    def printed(self, text: Annotated[str, Meta(min_length=1)], user: str) -> None:
        self.notes.append((text, user))

    @command
    def ended(self, outcome: str | EffectFailure) -> None:
        self.notes.append(outcome if isinstance(outcome, str) else outcome.error)

    @command
    def proofread(self) -> None:
        context().schedule(None, read_proof).then(Printer.proofed)

    @command
    def proofed(self, proof: Proof) -> None:
        self.notes.append(proof.pages)


class Leader(Stepper):
    """A `Stepper` that also answers workers."""

    def __init__(self) -> None:
        super().__init__(Printer)
        self.was_idle = False

    def add(self, *names: str, target: Any = print_page, then: Any = Printer.printed) -> None:
        def script() -> None:
            for number, name in enumerate(names):
                job = context().schedule(None, target, number).named(name)
                job.then(then, *(["ann"] if then is Printer.printed else []))

        self.run(script)

    def work(
        self, request: TakeJobs | UndoTake | JobRequest, owner: bytes = b"", failure: str = ""
    ) -> bytes:
        view = self.records.reader()
        transaction = WorkTransaction(
            definition_of(self.kind), view, self.context(), self.term, self.available_bytes
        )
        outcome = transaction.run(decode_work_request(encode_work_request(request)), owner, failure)
        self.was_idle = transaction.is_idle
        return self._store(outcome)

    def take(self, token: bytes = ANN, name: str = "print_page", **options: Any) -> list[JobRecord]:
        commands = [*definition_of(Printer).commands]
        defaults: dict[str, Any] = {"limit": 16, "ttl": 10, "commands": commands}
        request = TakeJobs(name, token, worker="w1", **defaults | options)
        return decode_taken(self.work(request)).jobs

    def renew(self, job: JobRecord, token: bytes = ANN, owner: bytes = b"") -> WorkAnswer:
        return decode_answer(self.work(RenewJob(job.name, job.key, token), owner))

    def report(self, job: JobRecord, token: bytes = ANN, **arguments: object) -> WorkAnswer:
        call = msgpack.encode([job.command, arguments or {"text": "done"}])
        return decode_answer(self.work(ReportJob(job.name, job.key, token, call)))

    def pass_time(self, seconds: float) -> None:
        """Move the clocks, with each claim that a scheduler would submit."""
        end = self.elapsed + seconds
        while (next_claim := self.wait().next_elapsed) < end:
            self.wait(next_claim - self.elapsed)
        self.wait(end - self.elapsed)


def names(jobs: list[JobRecord]) -> str:
    return " ".join(job.name for job in jobs)


def test_only_workers_take_the_jobs_in_their_order_and_at_their_time() -> None:
    leader = Leader()
    leader.run(lambda: context().schedule(timedelta(seconds=5), print_page, 9).named("later"))
    leader.add("a", "b", "c")
    assert leader.wait().jobs == []
    assert names(leader.take(limit=2)) == "a b"
    assert names(leader.take(BOB)) == "c"
    assert leader.take() == []
    assert leader.was_idle
    leader.wait(5)
    assert names(leader.take()) == "later"


@pytest.mark.parametrize("name", ["print_on_leader", "note", "unknown"])
def test_a_client_cannot_take_a_timer_or_an_effect_of_the_leader(name: str) -> None:
    leader = Leader()
    leader.add("effect", target=print_on_leader)
    leader.run(lambda: context().schedule(None, Printer.note, 1).named("timer"))
    with pytest.raises(Rejected, match=r"has no effect .* with `workers=True`"):
        leader.take(name=name)
    for job in leader.claim().jobs:
        assert leader.report(job) is leader.renew(job) is WorkAnswer.LOST
        assert leader.job(job.name) == job


def test_a_worker_sees_no_argument_of_then_and_its_result_takes_effect_once() -> None:
    leader = Leader()
    leader.add("a")
    (job,) = leader.take()
    assert b"ann" not in msgpack.encode(job)
    assert ANN not in msgpack.encode(leader.job("a"))
    assert leader.report(job) is WorkAnswer.ACCEPTED
    assert leader.report(job, text="again") is WorkAnswer.LOST
    assert not leader.was_idle
    leader.wait()
    assert leader.notes == [("done", "ann")]
    assert leader.jobs.counts() == (0, 0)


@pytest.mark.parametrize(
    ("then", "arguments"),
    [
        (Printer.printed, {"text": "done", "user": "eve"}),
        (Printer.printed, {"user": "eve"}),
        (Printer.printed, {"text": 5}),
        (Printer.printed, {"text": ""}),
        (Printer.printed, {"text": "x" * (256 << 10)}),
        (Printer.proofed, {"proof": {"pages": -1}}),
    ],
)
def test_a_forged_or_invalid_result_makes_a_dead_letter(then: Any, arguments: Any) -> None:
    leader = Leader()
    leader.add("a", then=then)
    leader.report(leader.take()[0], **arguments)
    leader.wait()
    assert leader.notes == []
    assert leader.job("a").state is JobState.DEAD
    assert re.search("its result is invalid: (invalid|the) argument", leader.job("a").error)


def test_a_validator_that_exits_fails_only_its_job() -> None:
    leader = Leader()
    leader.add("a", then=Printer.proofed)
    leader.report(leader.take()[0], proof={"pages": 1, "reader": "rude"})
    assert leader.job("a").error == "it has run, but its result is invalid: SystemExit: 1"


def test_the_check_of_a_result_has_the_environment_of_a_command() -> None:
    """A name that one worker's release has must not remain for the result of the next worker."""
    leader = Leader()
    leader.add("a", then=Printer.proofed)
    (job,) = leader.take()
    variables = contextvars.Context()
    variables.run(leader.report, job, proof={"pages": 1})
    leader.wait()
    assert leader.notes == [1]
    assert variables.get(DIFFERENCES) is None


def test_the_test_clock_validates_a_result_like_a_leader() -> None:
    printer = Printer()
    clock = Clock(printer)
    printer.proofread()
    proof = clock.effects[0].call()
    proof.pages = -1
    with pytest.raises(ConfigError, match="invalid argument `proof`"):
        clock.effects[0].succeed(proof)
    clock.effects[0].succeed(Proof(2))
    assert printer.notes == [2]


def test_a_result_whose_check_has_hung_is_not_checked_again() -> None:
    leader = Leader()
    leader.add("a")
    (job,) = leader.take()
    leader.work(ReportJob(job.name, job.key, ANN, b"invalid"), failure="too slow")
    assert leader.job("a").error.endswith("the check of its result has failed: too slow")


def test_only_the_holder_of_a_job_can_change_it() -> None:
    leader = Leader()
    leader.add("a")
    (job,) = leader.take()
    stored = leader.job("a")
    leader.elapsed += 3
    assert leader.renew(job, BOB) is leader.report(job, BOB) is WorkAnswer.LOST
    assert leader.renew(job, ANN, owner=b"other") is WorkAnswer.LOST
    assert decode_answer(leader.work(ReturnJob(job.name, job.key, BOB))) is WorkAnswer.LOST
    assert decode_answer(leader.work(UndoTake(job.effect, BOB))) is WorkAnswer.LOST
    assert leader.job("a") == stored


def test_a_late_success_counts_until_another_worker_takes_the_job() -> None:
    leader = Leader()
    leader.add("a", "b")
    first, second = leader.take()
    leader.pass_time(9.9)
    assert leader.job("a").state is JobState.TAKEN
    leader.pass_time(1.2)
    assert "the worker w1 has not renewed it for 10 s" in leader.job("a").error
    assert leader.renew(first) is WorkAnswer.LOST
    assert names(leader.take(BOB, running=[first.key])) == "b"
    assert leader.report(first, text="late") is WorkAnswer.ACCEPTED
    assert leader.report(second, text="frozen") is WorkAnswer.LOST
    assert leader.report(second, BOB, text="second") is WorkAnswer.ACCEPTED
    leader.wait()
    assert leader.notes == [("late", "ann"), ("second", "ann")]


@pytest.mark.parametrize("ttl", [1, 10, 3600])
def test_no_worker_keeps_a_job_beyond_its_timeout(ttl: float) -> None:
    leader = Leader()
    leader.add("a")
    (job,) = leader.take(ttl=ttl)
    while leader.renew(job) is WorkAnswer.ACCEPTED:
        leader.pass_time(min(ttl / 2, 2))
        assert leader.elapsed < 108
    assert leader.elapsed > 100
    assert "no outcome within the timeout" in leader.job("a").error


def test_frequent_renewals_write_nothing() -> None:
    leader = Leader()
    leader.add("a")
    (job,) = leader.take()
    leader.wait(1)
    assert leader.renew(job) is WorkAnswer.ACCEPTED
    assert leader.was_idle
    leader.wait(1)
    leader.renew(job)
    assert not leader.was_idle


@pytest.mark.parametrize(("silence", "terms"), [(0, 0), (0, 1), (6, 1)])
@pytest.mark.parametrize("outage", [60, 1000])
def test_the_time_in_which_no_request_is_executed_ends_no_lease(
    silence: float, terms: int, outage: float
) -> None:
    """The cause is a command that hangs, or an election or an upgrade, which have a new term."""
    leader = Leader()
    leader.add("a")
    (job,) = leader.take()
    leader.pass_time(silence)
    leader.term += terms
    leader.wait(outage)
    leader.pass_time(4)
    assert leader.take(BOB) == []
    assert leader.job("a").state is JobState.TAKEN
    assert leader.report(job) is WorkAnswer.ACCEPTED


def test_a_job_that_kills_each_worker_becomes_a_dead_letter_alone() -> None:
    leader = Leader()
    leader.add("a", "poison", "b")
    crashes = 0
    while leader.jobs.counts()[0]:
        jobs = leader.take()
        if "poison" in names(jobs):
            crashes += 1
        else:
            for job in jobs:
                leader.report(job)
        leader.pass_time(200)
    assert crashes == 5
    assert leader.job("poison").state is JobState.DEAD
    assert len(leader.notes) == 2


def test_each_lost_lease_doubles_the_ttl_of_the_job() -> None:
    leader = Leader()
    leader.add("a")
    leader.take()
    leader.pass_time(15)
    (job,) = leader.take()
    leader.pass_time(15)
    assert leader.renew(job) is WorkAnswer.ACCEPTED


def test_a_single_attempt_ends_with_its_lease_also_without_another_worker() -> None:
    leader = Leader()
    leader.add("a", target=print_once, then=Printer.ended)
    leader.take(name="print_once")
    leader.pass_time(11)
    assert "has not renewed it" in leader.notes[0]


@pytest.mark.parametrize(
    ("target", "has_begun", "notes"),
    [
        (print_page, True, []),
        (print_once, False, []),
        (print_once, True, ["its worker has stopped during the attempt"]),
    ],
)
def test_a_returned_job_uses_an_attempt_only_for_an_explicit_limit(
    target: Any, has_begun: bool, notes: list[str]
) -> None:
    leader = Leader()
    leader.add("a", "b", target=target, then=Printer.ended)
    (job,) = leader.take(name=target.name, limit=1)
    leader.work(ReturnJob(job.name, job.key, ANN, has_begun))
    leader.wait()
    assert leader.notes == notes
    (again,) = leader.take(name=target.name, limit=1)
    assert (again.name, again.attempts) == ("b" if notes else "a", 1)


def test_a_worker_takes_no_job_whose_then_it_lacks() -> None:
    leader = Leader()
    leader.add("new")
    leader.add("old", then=Printer.ended)
    assert names(leader.take(commands=["ended"])) == "old"
    assert leader.job("new").attempts == 0


def test_a_worker_finds_its_job_behind_many_that_it_cannot_take() -> None:
    leader = Leader()
    leader.add(*map(str, range(150)))
    leader.add("old", then=Printer.ended)
    assert names(leader.take(commands=["ended"])) == "old"


@pytest.mark.parametrize("state", [JobState.WAITING, JobState.DELAYED, JobState.HELD])
@pytest.mark.parametrize(("limit", "value"), [("_READ_JOBS", 8), ("_READ_BYTES", 2000)])
def test_a_search_continues_after_each_limit_and_ends(
    state: JobState, limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{WorkTransaction.__module__}.{limit}", value)
    leader = Leader()
    others = [*map(str, range(40))]
    leader.add(*others)
    leader.add("old", then=Printer.ended)
    jobs = leader.jobs
    for job in map(leader.job, [*others, "old"]):
        jobs.replace(job, structs.replace(job, state=state))
    leader._store(CommandOutcome(b"", "", changes=Changes(jobs.records)))
    assert leader.job("old").state is state
    request = TakeJobs("print_page", ANN, 16, 10, commands=["ended"])
    answers = [decode_taken(leader.work(request))]
    while start := answers[-1].next_start:
        answers.append(decode_taken(leader.work(structs.replace(request, start=start))))
        assert len(answers) < 20
    assert not answers[0].jobs
    assert names([job for answer in answers for job in answer.jobs]) == "old"


def test_a_large_result_waits_for_the_quota_without_a_repetition() -> None:
    leader = Leader()
    leader.add("large", "small")
    large, small = leader.take()
    leader.available_bytes = 0
    assert leader.report(small) is WorkAnswer.ACCEPTED
    while leader.elapsed < 120:
        assert leader.report(large, text="x" * 2000) is WorkAnswer.NO_SPACE
        leader.pass_time(4)
    leader.available_bytes = math.inf
    assert leader.job("large").attempts == 1
    assert leader.report(large, text="x" * 2000) is WorkAnswer.ACCEPTED


@pytest.mark.parametrize("function", ["", "print_page"])
def test_an_operator_pauses_and_drops_the_jobs_of_workers(function: str) -> None:
    leader = Leader()
    leader.add("a", "b")
    (job,) = leader.take(limit=1)
    leader.step(Operate("pause", function=function))
    assert leader.take() == []
    assert leader.renew(job) is WorkAnswer.ACCEPTED
    leader.step(Operate("drop", function="print_page"))
    assert leader.renew(job) is WorkAnswer.LOST
    assert leader.jobs.counts() == (0, 0)


def test_each_job_ends_once_if_a_release_changes_the_place_of_its_effect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def deploy(*, workers: bool) -> None:
        monkeypatch.setattr(print_page, "_limits", replace(print_page._limits, workers=workers))
        leader.term += 1

    leader = Leader()
    leader.add("reported", "abandoned", "waiting")
    reported, _ = leader.take(limit=2)
    deploy(workers=False)
    assert names(leader.wait().jobs) == "waiting"
    assert leader.report(reported, text="worker") is WorkAnswer.ACCEPTED
    deploy(workers=True)
    leader.pass_time(20)
    interrupted, abandoned = leader.take(BOB)
    assert leader.report(interrupted, BOB, text="moved") is WorkAnswer.ACCEPTED
    deploy(workers=False)
    while "abandoned" not in names(claimed := leader.wait(5).jobs):
        assert claimed == []
    call = definition_of(Printer).commands["printed"].with_first(claimed[0].call, "leader")
    leader.step(EndEffect(abandoned.name, abandoned.key, claimed[0].attempts, call))
    assert leader.report(abandoned, BOB) is WorkAnswer.LOST
    leader.wait()
    assert [text for text, _ in leader.notes] == ["worker", "moved", "leader"]
    assert leader.jobs.counts() == (0, 0)


@pytest.mark.parametrize(
    "request_",
    [
        TakeJobs("print_page", b"short", 1, 10),
        TakeJobs("print_page", ANN, 65, 10),
        TakeJobs("print_page", ANN, 1, math.nan),
        TakeJobs("print_page", ANN, 1, 0.01),
        TakeJobs("print_page", ANN, 1, 10, running=["k"] * 257),
        TakeJobs("print_page", ANN, 1, 10, start=QueueStarts(bytes(21))),
        RenewJob("ä" * 101, "key", ANN),
        ReportJob("a", "key", ANN, bytes(300 << 10)),
    ],
)
def test_each_part_of_a_request_has_a_limit(request_: TakeJobs | JobRequest) -> None:
    with pytest.raises(Rejected):
        decode_work_request(encode_work_request(request_))
