"""The transactions with which the leader begins and ends the attempts of jobs.

An attempt is committed before its code runs. So a timer that stops its leader uses up its attempts,
and cannot stop one leader after the other forever.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, Literal

from msgspec import Struct, msgpack, structs

from raftify.errors import RaftifyError, Rejected
from raftify.errors.text import short_line
from raftify.objects.jobs.idempotency import expire_keys
from raftify.objects.state.context import Context
from raftify.objects.state.definition import Definition
from raftify.objects.state.effects import EFFECTS, EffectFailure, EffectLimits
from raftify.objects.state.overlay import Overlay
from raftify.objects.state.periods import Cron, next_time, period_start
from raftify.objects.state.transaction import CommandOutcome, run_command
from raftify.objects.store.jobs import (
    PAUSED,
    PERIODIC_PREFIX,
    JobRecord,
    Jobs,
    JobState,
    Period,
)
from raftify.objects.store.records import Changes, Reader
from raftify.objects.values.methods import encode_failure, failure_message, is_failure

#: The attempts of a timer. With their delays, they outlast a rolling release of eight minutes.
TIMER_ATTEMPTS: Final = 10
#: A timer also ends after this number of unfinished attempts, because each stops all commands.
MAX_UNFINISHED: Final = 3
#: Seconds before the second attempt, and before later ones at most.
_FIRST_DELAY: Final = 1.0
_MAX_DELAY: Final = 600.0
#: One `Claim` changes about this number of jobs for each queue, and these bytes for all.
_CLAIM_JOBS: Final = 64
_CLAIM_BYTES: Final = 256 << 10
#: About the bytes of a job's records without its calls.
_JOB_BYTES: Final = 512
_LOST: Final = "its leader stopped or lost its role during the attempt"


class Claim(Struct, array_like=True, tag=True):
    """Begins an attempt of some jobs that are due. Its result is `Claimed`.

    Attributes:
        busy: for each effect, the number of its calls that have not ended on this member.
        running: the keys of the effects whose attempts this leader will end.
    """

    busy: dict[str, int] = {}
    running: set[str] = set()


class Claimed(Struct, array_like=True):
    """The jobs whose attempts have begun, and the wall clock and elapsed time for the next `Claim`.

    Attributes:
        context: the revision, the time and the elapsed time for the effects.
    """

    jobs: list[JobRecord] = []
    next_time: float = math.inf
    next_elapsed: float = math.inf
    context: tuple[int, float, float] = (0, 0.0, 0.0)


class RunTimer(Struct, array_like=True, tag=True):
    """Runs the command of a claimed timer, and deletes the timer in the same transaction."""

    name: str
    key: str
    attempt: int
    command: str


class EndEffect(Struct, array_like=True, tag=True):
    """Ends an attempt of an effect.

    Attributes:
        call: after a success, the call of its `then` with the result.
        error: after a failure, the cause.
        is_fatal: another attempt would not help, so the job becomes a dead letter.
    """

    name: str
    key: str
    attempt: int
    call: bytes = b""
    error: str = ""
    is_fatal: bool = False

    @property
    def is_final(self) -> bool:
        return self.is_fatal or not self.error


class Operate(Struct, array_like=True, tag=True):
    """The command of an operator. Its result is empty, or a failure."""

    action: Literal["retry", "drop", "resume"]
    name: str = ""


JobStep = Claim | RunTimer | EndEffect | Operate
decode_step: Final = msgpack.Decoder(JobStep).decode
decode_claimed: Final = msgpack.Decoder(Claimed).decode


def limits_of(effect: str) -> EffectLimits:
    """An unknown effect has the default limits. Its attempts fail, until a leader has it."""
    return EFFECTS[effect]._limits if effect in EFFECTS else EffectLimits()


class StepTransaction:
    """Computes the changes of one step.

    Args:
        available_bytes: what the quota admits for the command of a timer.
    """

    def __init__(
        self, definition: Definition, view: Reader, context: Context, available_bytes: float
    ) -> None:
        self._definition = definition
        self._view = Overlay(view)
        self._context = context
        self._origin = origin = context._origin
        self._now = origin.wall_clock
        self._elapsed = origin.elapsed
        self._available_bytes = available_bytes
        self._jobs = Jobs(self._view)
        self._outcome = CommandOutcome(b"", "")
        self._claimed_bytes = 0

    def run(self, step: JobStep, failure: str = "") -> CommandOutcome:
        """Return the outcome of `step`.

        Args:
            failure: why the command of a `RunTimer` has not ended. It then does not run again.

        Raises:
            Interrupted, StorageError: as for `run_command`.
        """
        if isinstance(step, Claim):
            self._outcome.result = msgpack.encode(self._claim(step))
        elif isinstance(step, Operate):
            self._operate(step)
        elif (job := self._jobs.get(step.name)) is not None and job.key == step.key:
            is_current = job.state is JobState.RUNNING and job.attempts == step.attempt
            if isinstance(step, RunTimer) and is_current:
                self._run_timer(job, failure)
            # An earlier attempt can still report that the effect has happened.
            elif isinstance(step, EndEffect) and job.effect and (is_current or step.is_final):
                self._end_effect(job, step)
        self._flush()
        return self._outcome

    def _flush(self) -> None:
        """Move the changes of the jobs to the outcome, and show them to later scans."""
        if records := self._jobs.records:
            self._view.update(Changes(records))
            self._outcome.add_records(records)
            self._jobs.records = {}

    def _change(self, job: JobRecord, **values: object) -> JobRecord:
        if values.get("state") is JobState.DEAD:
            values["failed_at"] = self._now
        changed = structs.replace(job, **values)
        self._jobs.replace(job, changed)
        if changed.state is JobState.DEAD:
            self._outcome.job_failure = (
                f"the job {job.name!r} of `{job.effect or job.command}` has become a dead letter "
                f"in attempt {job.attempts}: {changed.error}"
            )
        return changed

    def _retry_at(self, attempts: int) -> float:
        delay = min(_FIRST_DELAY * 2.0 ** min(attempts - 1, 32), _MAX_DELAY)
        return round(self._elapsed + delay, 6)

    # -- the start of attempts --------------------------------------------------------------

    def _claim(self, step: Claim) -> Claimed:
        context = self._context
        claimed = Claimed(context=(context.revision, context._timestamp, context.elapsed))
        expired, claimed.next_elapsed = expire_keys(self._view, self._elapsed)
        self._jobs.records |= expired.records
        if self._jobs.is_paused():
            return claimed
        periods = self._jobs.periods()
        for number, command in enumerate(self._definition.periods):
            period = self._start_period(command, number, periods.pop(command, None))
            self._jobs.set_period(command, period)
            claimed.next_time = min(claimed.next_time, period.end)
        for command, period in periods.items():  # the next leader can have the command again
            self._jobs.set_period(command, structs.replace(period, end=0.0))
        self._flush()
        for effect in ("", *self._jobs.effects()):
            free = limits_of(effect).concurrency - step.busy.get(effect, 0) if effect else math.inf
            if free > 0:  # otherwise the end of a call causes the next `Claim`
                self._claim_from_queue(effect, min(free, _CLAIM_JOBS), step.running, claimed)
        return claimed

    def _start_period(self, command: str, number: int, last: Period | None) -> Period:
        """Create the job of a periodic command if it is due. Return the current period."""
        every, now = self._definition.periods[command], self._now
        # A nightly command that moves from 02:00 to 03:00 must not run at its deployment at noon.
        cron = f"{every.expression} {every.zone}" if isinstance(every, Cron) else ""
        if last is not None and last.cron != cron:
            last = None
        start = now if last is None else last.start
        name = PERIODIC_PREFIX + command
        # A clock that was wrong must not stop it for years. A small skew must not repeat a period.
        if last is None or (start > now and start > next_time(every, next_time(every, now))):
            start, old = now, self._jobs.get(name)
            if old is not None and old.time > now and old.state is not JobState.DEAD:
                self._jobs.replace(old, None)  # later periods would wait for it
        elif (due := next_time(every, start)) <= now:
            start, old = period_start(every, due, now), self._jobs.get(name)
            if old is None or (old.state is JobState.DEAD and old.unfinished < MAX_UNFINISHED):
                call = self._definition.commands[command].encode_call((), {})
                job = self._origin.new_job(number, due)
                self._jobs.replace(old, structs.replace(job, name=name, command=command, call=call))
        interval = 0.0 if isinstance(every, Cron) else every.total_seconds()
        return Period(start, next_time(every, start), cron, interval)

    def _claim_from_queue(
        self, effect: str, free: float, running: set[str], claimed: Claimed
    ) -> None:
        taken = 0.0
        for job in self._due_jobs(effect, running, claimed):
            # Any timer of the lost batch can have stopped the leader. Alone, it harms no other one.
            is_suspect = not effect and job.state is JobState.RUNNING
            if taken >= free or self._claimed_bytes > _CLAIM_BYTES or (is_suspect and taken):
                claimed.next_time = 0.0
                return
            taken += free if is_suspect else 1
            self._claimed_bytes += len(job.call) + len(job.effect_call) + _JOB_BYTES
            if (begun := self._begin_attempt(job)) is not None:
                claimed.jobs.append(begun)
            else:
                claimed.next_time = 0.0

    def _due_jobs(self, effect: str, running: set[str], claimed: Claimed) -> Iterator[JobRecord]:
        """Yield the due jobs of a queue. At its end, note the time of the next one."""
        retries = 0
        for time, name in self._jobs.queue(effect, is_retry=True):
            if time > self._elapsed:
                claimed.next_elapsed = min(claimed.next_elapsed, time)
                break
            if (job := self._jobs.get(name)) is not None and job.key not in running:
                yield job
                # Timers that schedule each other for now must leave room for those with a time.
                if (retries := retries + 1) == _CLAIM_JOBS // 2:
                    claimed.next_time = 0.0
                    break
        for time, name in self._jobs.queue(effect, is_retry=False):
            if time > self._now:
                claimed.next_time = min(claimed.next_time, time)
                break
            if (job := self._jobs.get(name)) is not None:
                yield job

    def _begin_attempt(self, job: JobRecord) -> JobRecord | None:
        if job.state is JobState.RUNNING:
            job = self._fail(job, _LOST, is_unfinished=True)
            if job.state is not JobState.DELAYED:
                return None
        if job.time > self._now:  # an earlier attempt had another clock
            self._change(job, state=JobState.WAITING)
            return None
        attempts = job.attempts + 1
        return self._change(
            job, state=JobState.RUNNING, attempts=attempts, retry_at=self._retry_at(attempts)
        )

    # -- the end of attempts ----------------------------------------------------------------

    def _run_timer(self, job: JobRecord, failure: str) -> None:
        if failure:
            self._fail(job, failure, is_unfinished=True)
            return
        if job.time > self._now:  # the clock has gone back
            self._change(job, state=JobState.WAITING, attempts=job.attempts - 1)
            return
        # The command can schedule a job with the same name, so it sees this one deleted.
        deletion, view = Jobs(self._view), Overlay(self._view)
        deletion.replace(job, None)
        view.update(Changes(deletion.records))
        definition = self._definition
        outcome = run_command(
            definition, view, job.call, self._context, definition.on_timer_error, is_job=True
        )
        outcome.growth += deletion.growth
        if is_failure(outcome.result):
            self._fail(job, failure_message(outcome.result))
        elif outcome.growth > 0 and outcome.size > self._available_bytes:
            self._fail(job, f"`{job.command}` would exceed the storage quota")
        else:
            own = outcome.changes.records if outcome.changes else {}
            outcome.add_records({k: v for k, v in deletion.records.items() if k not in own})
            outcome.result = b""
            self._outcome = outcome

    def _end_effect(self, job: JobRecord, step: EndEffect) -> None:
        if step.is_fatal:
            self._change(job, state=JobState.DEAD, error=short_line(step.error))
        elif step.error:
            self._fail(job, step.error)
        elif job.command:
            self._pass_outcome(job, step.call)
        else:
            self._jobs.replace(job, None)

    def _fail(self, job: JobRecord, error: str, *, is_unfinished: bool = False) -> JobRecord:
        """End a failed attempt. Return the job that is stored then."""
        error = short_line(error)
        unfinished = job.unfinished + (is_unfinished and not job.effect)
        limit = limits_of(job.effect).attempts if job.effect else TIMER_ATTEMPTS
        is_last = job.attempts >= limit or unfinished >= MAX_UNFINISHED
        method = self._definition.commands.get(job.command)
        failure = EffectFailure(error, job.key)
        if is_last and job.effect and method is not None and method.accepts_first(failure):
            try:
                call = method.with_first(job.call, failure)
                self._outcome.job_failure = self._outcome.job_failure or (
                    f"the job {job.name!r} of `{job.effect}` has failed in its last attempt, so "
                    f"`{job.command}` gets an EffectFailure: {error}"
                )
                return self._pass_outcome(job, call)
            except RaftifyError as other:
                error = short_line(f"{error}; {other}")
        state = JobState.DEAD if is_last else JobState.DELAYED
        retry_at = self._retry_at(job.attempts)
        return self._change(job, state=state, retry_at=retry_at, unfinished=unfinished, error=error)

    def _pass_outcome(self, job: JobRecord, call: bytes) -> JobRecord:
        """Replace an effect by a timer. If the command fails, the effect does not run again."""
        timer = JobRecord(
            job.name, job.key, job.order, 0.0, job.command, call,
            state=JobState.DELAYED, retry_at=self._elapsed,
        )  # fmt: skip
        self._jobs.replace(job, timer)
        return timer

    # -- operators --------------------------------------------------------------------------

    def _operate(self, step: Operate) -> None:
        self._outcome.next_job = 0.0
        if step.action == "resume":
            self._jobs.records[PAUSED] = None
        elif (job := self._jobs.get(step.name)) is None or job.state is not JobState.DEAD:
            problem = f"there is no dead letter with the name {step.name!r:.220}"
            if job is not None:
                problem += f": this job has not failed finally, after {job.attempts} attempts"
            self._outcome.result = encode_failure(Rejected(problem))
        elif step.action == "drop":
            self._jobs.replace(job, None)
        else:
            now = {"state": JobState.DELAYED, "time": 0.0, "retry_at": self._elapsed}
            self._change(job, **now, attempts=0, unfinished=0)
