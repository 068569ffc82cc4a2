"""Wrong designs of replicated objects, as patches of the real code."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec import msgpack, structs

from raftify.sessions import OPEN_ENTRY
from raftify_objects.api.caller import StateCaller
from raftify_objects.host.service_calls import Leadership
from raftify_objects.jobs import idempotency
from raftify_objects.jobs.effect_runs import EffectRuns
from raftify_objects.jobs.steps import EndEffect, JobStep, StepTransaction
from raftify_objects.leader import executor
from raftify_objects.leader.executor import Batch, Executor, ExecutorJob
from raftify_objects.leader.pipeline import Pipeline
from raftify_objects.leader.sessions import Sessions
from raftify_objects.state.context import Context
from raftify_objects.state.transaction import CommandOutcome
from raftify_objects.store.jobs import JobRecord
from raftify_objects.store.overlay import Overlay
from raftify_objects.store.records import ChangeEntry, Changes, Head
from raftify_objects.store.replica import Replica
from raftify_objects.values.methods import is_failure

Variant = Callable[[pytest.MonkeyPatch], None]

_apply, _execute, _record = Replica.apply, Executor._execute, Sessions.record
_read = StateCaller.read
_run_step, _attempt, _append = StepTransaction.run, EffectRuns.attempt, Pipeline._append


def no_check_of_base(patch: pytest.MonkeyPatch) -> None:
    def apply(self: Replica, data: bytes) -> bytes:
        if self.entry_is_from_leader:
            entry = msgpack.decode(data, type=ChangeEntry)
            data = msgpack.encode(structs.replace(entry, base=self.head.id))
        return _apply(self, data)

    patch.setattr(Replica, "apply", apply)


def id_is_position(patch: pytest.MonkeyPatch, *, with_term: bool = False) -> None:
    def execute(self: Executor, job: ExecutorJob, head: Head, *rest: Any) -> ChangeEntry | None:
        new_id = job.id[0] * with_term, head.id[1] + 1
        return _execute(self, structs.replace(job, id=new_id), head, *rest)

    patch.setattr(Executor, "_execute", execute)


def id_is_term_and_position(patch: pytest.MonkeyPatch) -> None:
    id_is_position(patch, with_term=True)


def failures_are_not_stored(patch: pytest.MonkeyPatch) -> None:
    def record(self: Sessions, name: bytes, number: int, result: bytes) -> None:
        if not is_failure(result):
            _record(self, name, number, result)

    patch.setattr(Sessions, "record", record)


def duplicates_are_answered_from_the_overlay(patch: pytest.MonkeyPatch) -> None:
    def execute(
        self: Executor, job: ExecutorJob, head: Head, view: Overlay, batch: Batch
    ) -> ChangeEntry | None:
        entry = _execute(self, job, head, view, batch)
        opens = any(request.data == OPEN_ENTRY for request in job.requests)
        return entry if opens or (entry and entry.head.revision > head.revision) else None

    patch.setattr(Executor, "_execute", execute)


def overlay_ignores_deleted_ranges(patch: pytest.MonkeyPatch) -> None:
    class WrongOverlay(Overlay):
        def update(self, changes: Changes) -> None:
            super().update(Changes(changes.records))

    patch.setattr(executor, "Overlay", WrongOverlay)


def reads_do_not_ask_the_leader(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StateCaller, "read", lambda self, f: _read(self.with_options(stale=True), f))


def due_times_use_the_clock_that_never_goes_back(patch: pytest.MonkeyPatch) -> None:
    def run(self: StepTransaction, step: JobStep, failure: str = "") -> CommandOutcome:
        self._attempts.now = self._context._timestamp
        return _run_step(self, step, failure)

    patch.setattr(StepTransaction, "run", run)


def each_attempt_has_a_new_key(patch: pytest.MonkeyPatch) -> None:
    async def attempt(self: EffectRuns, job: JobRecord, context: Context) -> EndEffect:
        context._key += str(job.attempts - 1 or "")
        return await _attempt(self, job, context)

    patch.setattr(EffectRuns, "attempt", attempt)


def jobs_start_before_their_entry_is_applied(patch: pytest.MonkeyPatch) -> None:
    def append(self: Pipeline, leadership: Leadership, batch: Batch, calls: list[Any]) -> None:
        _append(self, leadership, batch, calls)
        for (future, request), result in zip(calls, batch.results, strict=True):
            if request.is_step and not future.done():
                future.set_result(result)

    patch.setattr(Pipeline, "_append", append)


def keys_are_not_stored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(idempotency, "KEY_SECONDS", 0.0)
