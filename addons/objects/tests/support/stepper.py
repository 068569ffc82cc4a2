"""Runs commands and steps on records in memory, with clocks that the test sets."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import datetime
from typing import Any

from raftify.concurrency.wall_clock import time_after
from raftify_objects import State, command
from raftify_objects.jobs.claims import Claim, Claimed, decode_claimed
from raftify_objects.jobs.idempotency import key_header, run_with_key
from raftify_objects.jobs.steps import JobStep, RunTimer, StepTransaction
from raftify_objects.prefixes import KEY_PREFIX
from raftify_objects.state.context import Context
from raftify_objects.state.definition import definition_of
from raftify_objects.state.transaction import CommandOutcome, run_command, run_function
from raftify_objects.store.jobs import JobRecord, Jobs
from raftify_objects.store.memory import MemoryRecords
from raftify_objects.store.records import END

START = datetime.fromisoformat("2030-01-01T00:00Z").timestamp()
_SCRIPT: list[Callable[[], object]] = []


class Notes(State):
    notes: list[Any] = []  # noqa: RUF012 - a default is copied

    @command
    def note(self, value: Any) -> int:
        self.notes.append(value)
        return len(self.notes)

    @command(raises=(LookupError,))
    def script(self) -> None:
        _SCRIPT[0]()


class Stepper:
    """A leader without a log and without a scheduler. Set `kind` for another release."""

    def __init__(self, kind: type[Notes], now: float = START) -> None:
        self.kind, self.now, self.elapsed = kind, now, 0.0
        self.available_bytes = math.inf
        self.term = 1
        #: Measures the duration of the step of a sweep.
        self.clock: Callable[[], float] = lambda: 0.0
        self.records = MemoryRecords()
        self._revision, self._latest = 0, now

    @property
    def jobs(self) -> Jobs:
        return Jobs(self.records.reader())

    @property
    def notes(self) -> list[Any]:
        view = self.records.reader()
        return run_function(definition_of(self.kind), view, lambda s: s.notes, self.context())

    def job(self, name: str) -> JobRecord:
        job = self.jobs.get(name)
        assert job is not None
        return job

    def stored(self, prefix: bytes) -> dict[bytes, bytes]:
        return {k: v for k, v in self.records.reader().scan(b"", END) if k.startswith(prefix)}

    def context(self) -> Context:
        self._revision += 1
        self._latest = time_after(self._latest, self.now)
        return Context(self._revision, self._latest, self.elapsed, None, self.now, "uid")

    def call(self, function: Any, *args: object, key: str = "", **kwargs: object) -> Any:
        """`function` can belong to another release."""
        owner = next(k for k in _releases(Notes) if function in vars(k).values())
        method = definition_of(owner).commands[function.__name__]
        call = method.encode_call(args, kwargs)
        return method.decode_result(self.send(key_header(key) + call if key else call))

    def send(self, data: bytes) -> bytes:
        run = run_with_key if data.startswith(KEY_PREFIX) else run_command
        definition = definition_of(self.kind)
        return self._store(run(definition, self.records.reader(), data, self.context()))

    def run(self, script: Callable[[], object]) -> None:
        """Run `script` as a command."""
        _SCRIPT[:] = [script]
        self.call(Notes.script)

    def step(self, step: JobStep, failure: str = "") -> bytes:
        arguments = definition_of(self.kind), self.records.reader(), self.context()
        transaction = StepTransaction(*arguments, self.available_bytes, self.clock)
        outcome = transaction.run(step, failure)
        for visit in transaction.visits:
            self._store(visit)
            self._revision += 1
        return self._store(outcome)

    def claim(self) -> Claimed:
        return decode_claimed(self.step(Claim(term=self.term)))

    def run_timer(self, job: JobRecord, failure: str = "") -> None:
        self.step(RunTimer(job.name, job.key, job.attempts, job.command), failure)

    def wait(self, seconds: float = 0) -> Claimed:
        """Move both clocks in one step, and run the due timers. Return the first claim without."""
        self.now, self.elapsed = self.now + seconds, self.elapsed + seconds
        for _ in range(100):
            claimed = self.claim()
            timers = [job for job in claimed.jobs if not job.effect]
            if not timers and claimed.next_time:
                return claimed
            for job in timers:
                self.run_timer(job)
        raise AssertionError("the claims do not end")

    def _store(self, outcome: CommandOutcome) -> bytes:
        if outcome.changes is not None:
            self.records.write(outcome.changes)
        return outcome.result


def _releases(kind: type[Notes]) -> list[type[Notes]]:
    return [kind, *(found for child in kind.__subclasses__() for found in _releases(child))]
