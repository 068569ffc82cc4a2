"""Checks the timers, effects and idempotency keys of a run.

Each execution of a command notes what it does. Only the notes of the transactions in the log count.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import msgpack

from raftify.concurrency.wall_clock import FIRST_SET_TIME, MAX_SKEW
from raftify.testing.errors import CheckFailed
from raftify_objects import EffectFailure
from raftify_objects.store.jobs import (
    PERIODIC_PREFIX,
    RECORDS,
    JobRecord,
    Jobs,
    JobState,
    Pauses,
    decode_job,
)
from raftify_objects.store.records import FRAMEWORK, Changes, Reader, after_prefix
from raftify_objects.values.methods import split_call

#: A method of `JobAudit`, and its arguments.
Note = tuple[Callable[..., None], tuple[object, ...]]
_TICK = PERIODIC_PREFIX + "tick"
#: Jobs store their times with this precision, in seconds.
_PRECISION = 2e-6


def check(holds: object, problem: str) -> None:
    if not holds:
        raise CheckFailed(problem)


class Clocks(NamedTuple):
    """The leader's wall clock, `context().now` and `context().elapsed` of one transaction."""

    wall: float
    now: float
    elapsed: float


@dataclass
class _Job:
    #: The end of its delay, on the wall clock and in elapsed time.
    due: float
    due_elapsed: float
    #: The revisions that have scheduled it, and that have run, replaced or cancelled it.
    first: int
    last: float = math.inf
    #: It was replaced, or cancelled without `force`, so its effect must not run at all.
    is_withdrawn: bool = False
    #: Of the runs of an effect.
    key: str = ""
    results: list[int] = field(default_factory=list)


class JobAudit:
    """Follows the jobs by their tokens. Its checks raise CheckFailed.

    Attributes:
        notes: of the execution that runs now.
        ticks: the runs of the periodic command.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self.notes: list[Note] = []
        self.ticks = 0
        self._counts = counts
        self._jobs: dict[int, _Job] = {}
        self._names: dict[str, _Job] = {}
        self._periods: set[float] = set()
        self._results_of_keys: dict[int, int] = {}
        #: The token, key, revision and result. An exception in an effect would only fail it.
        self._effect_runs: list[tuple[int, str, int, int]] = []
        self._keys: dict[str, _Job] = {}
        self._numbers = itertools.count()
        #: By revision.
        self._times: dict[int, Clocks] = {}
        self._revision = 0

    def note(self, method: Callable[..., None], *args: object) -> None:
        self.notes.append((method, args))

    def on_effect(self, token: int, key: str, revision: int) -> int:
        """An effect runs, and `revision` has begun this attempt. Return a unique result."""
        is_committed = token in self._jobs and revision in self._times
        self._effect_runs.append(
            (token, key, revision * is_committed, number := next(self._numbers))
        )
        return number

    def on_commit(
        self, revision: int, time: Clocks, notes: list[Note], before: Reader, changes: Changes
    ) -> None:
        self._check_effect_runs()
        self._check_clocks(self._times.get(self._revision, time), time)
        self._revision, self._times[revision], self._before = revision, time, before
        self._check_pauses(time.elapsed, changes, notes)
        if not all(key.startswith(FRAMEWORK) for key in changes.records):
            for method, args in notes:
                method(self, *args)

    def on_keyed_result(self, key: int, result: object) -> None:
        check(self._results_of_keys.get(key) == result, f"key {key} has a result of no entry")
        self._counts["results with a key"] += 1

    def _check_clocks(self, last: Clocks, new: Clocks) -> None:
        check(new.elapsed >= last.elapsed, "the elapsed time has gone back")
        is_unset = new.wall < FIRST_SET_TIME <= new.now
        check(is_unset or 0 <= new.now - new.wall <= MAX_SKEW, "`now` is far from the clock")
        check(new.now >= min(last.now, FIRST_SET_TIME), "`now` has followed an unset clock")
        self._counts["unset clocks"] += is_unset
        self._counts["steps back"] += new.now < last.now

    def _check_pauses(self, elapsed: float, changes: Changes, notes: list[Note]) -> None:
        """No attempt of a paused job begins, and no paused timer runs, except one trial."""
        before = Jobs(self._before)
        pauses = before.pauses()
        if pauses == Pauses():
            return
        for key, data in changes.records.items():
            old = before.get(key[len(RECORDS) :].decode()) if key.startswith(RECORDS) else None
            new = decode_job(data) if old is not None and data else None
            if old is None or (new is not None and new.key != old.key):
                continue
            is_stopped = pauses.of_all or (old.effect or old.command) in pauses.functions
            backoff = None if old.effect else pauses.backoffs.get(old.command)
            waits = backoff is not None and backoff.trial != old.key
            if new is None:
                if _has_run(old, notes):
                    check(not is_stopped and not waits, f"job {old.name!r} has run in a pause")
                    self._counts["successful trials"] += backoff is not None
            elif new.attempts > old.attempts:
                is_early = backoff is not None and elapsed < backoff.until - _PRECISION
                check(not is_stopped and not is_early, f"job {old.name!r} was claimed in a pause")
                self._counts["trials"] += backoff is not None
            elif new.attempts < old.attempts:
                self._counts["released timers"] += 1
            elif new.failures > old.failures:
                check(not waits, f"job {old.name!r} has run in a pause")

    def _check_due(self, token: int, revision: int) -> None:
        """A delay ends on the wall clock. After a large step back, it ends in elapsed time."""
        job = self._jobs[token]
        clocks = self._times[revision]
        if clocks.wall < job.due:
            since = (each for number, each in self._times.items() if job.first < number <= revision)
            lowest = min(each.wall - each.elapsed for each in since)
            is_corrected = job.due - job.due_elapsed > lowest + MAX_SKEW
            has_ended = is_corrected and clocks.elapsed >= job.due_elapsed
            check(has_ended, f"job {token} has run before its time")
            self._counts["corrected delays"] += 1

    def _check_effect_runs(self) -> None:
        for token, key, revision, result in self._effect_runs:
            check(revision, f"job {token} has run before its commit")
            job = self._jobs[token]
            check(job.first < revision < job.last, f"job {token} has begun after its end")
            check(not job.is_withdrawn, f"job {token} has run although it was withdrawn")
            self._check_due(token, revision)
            check(job.key in ("", key), f"job {token} has two keys")
            check(self._keys.setdefault(key, job) is job, f"job {token} has the key of another one")
            self._counts["repeated effects" if job.key else "effects"] += 1
            job.key = key
            job.results.append(result)
        self._effect_runs.clear()

    # -- notes ------------------------------------------------------------------------------

    def scheduled(self, token: int, name: str, delay: float | None) -> None:
        clocks = self._times[self._revision]
        length = -math.inf if delay is None else delay - _PRECISION
        job = self._jobs[token] = _Job(
            clocks.wall + length, clocks.elapsed + length, self._revision
        )
        if name:
            old, stored = self._names.get(name), Jobs(self._before).get(name)
            stays = stored is not None and (stored.has_begun or stored.state is JobState.DEAD)
            if not (stays and old is not None and old.first < self._revision):
                self._counts["replaced jobs"] += self._end(name, force=False)
            self._names[name] = job

    def cancelled(self, name: str, force: bool, result: bool) -> None:
        stored = Jobs(self._before).get(name)
        is_too_late = stored is not None and stored.has_begun and not force
        has_ended = not is_too_late and self._end(name, force=force)
        check(has_ended == result, f"job {name!r} has another state than `cancel` reports")
        self._counts["cancelled jobs"] += result

    def _end(self, name: str, *, force: bool) -> bool:
        job = self._names.pop(name, None)
        if job is None or job.last < math.inf:
            return False
        check(force or not job.results, f"job {name!r} was withdrawn after its effect had run")
        job.last = self._revision
        job.is_withdrawn = not force
        return True

    def ran(self, token: int, outcome: int | EffectFailure | None) -> None:
        """A timer, or the `then` of an effect with its `outcome`, has taken effect."""
        check(token in self._jobs, f"job {token} has run before its commit")
        job = self._jobs[token]
        check(job.last == math.inf, f"job {token} has taken effect after its end")
        job.last = self._revision
        if outcome is None:
            self._check_due(token, self._revision)
        elif isinstance(outcome, EffectFailure):
            check(job.key in ("", outcome.key), f"job {token} has two keys")
        else:
            check(outcome in job.results, f"job {token} has a result of no run")
        self._counts["timers" if outcome is None else "outcomes of effects"] += 1

    def ticked(self) -> None:
        job = Jobs(self._before).get(_TICK)
        assert job is not None
        check(job.time not in self._periods, "a period has run twice")
        wall_clock = self._times[self._revision].wall
        check(wall_clock >= job.time - _PRECISION, "a period has run too early")
        self._periods.add(job.time)
        self.ticks += 1
        self._counts["periods"] += 1

    def used_key(self, key: int, result: int) -> None:
        check(key not in self._results_of_keys, f"key {key} has taken effect twice")
        self._results_of_keys[key] = result
        self._counts["keys"] += 1

    # -- the end of a run -------------------------------------------------------------------

    def have_ended(self, records: Reader) -> bool:
        return all(job.state is JobState.DEAD for job in _stored_jobs(records))

    def has_ticked(self, records: Reader) -> bool:
        """Return True if the periodic command continues, or pauses after crashes of leaders."""
        job = Jobs(records).get(_TICK)
        return self.ticks >= 2 or (job is not None and job.state is JobState.DEAD)

    def finish(self, records: Reader) -> None:
        """Check that exactly the jobs without an end are stored."""
        self._check_effect_runs()
        stored = _stored_jobs(records)
        tokens = [_token_of(job) for job in stored]
        expected = [token for token, job in self._jobs.items() if job.last == math.inf]
        check(sorted(tokens) == sorted(expected), "the stored jobs differ from the log")
        self._counts["dead letters"] += sum(job.state is JobState.DEAD for job in stored)


def _has_run(job: JobRecord, notes: list[Note]) -> bool:
    """Return True if these are the notes of the timer `job`, and not of its cancellation."""
    if job.name == _TICK:
        return (JobAudit.ticked, ()) in notes
    return any(method is JobAudit.ran and args[0] == _token_of(job) for method, args in notes)


def _token_of(job: JobRecord) -> int:
    return int(msgpack.decode(split_call(job.call)[1])["token"])


def _stored_jobs(records: Reader) -> list[JobRecord]:
    jobs = (decode_job(data) for _, data in records.scan(RECORDS, after_prefix(RECORDS)))
    return [job for job in jobs if job.name != _TICK]
