"""Wrong designs of replicated objects, as patches of the real code."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec import msgpack, structs

from raftify.objects.caller import StateCaller
from raftify.objects.leader import executor
from raftify.objects.leader.executor import Batch, Executor, ExecutorJob
from raftify.objects.leader.sessions import Sessions
from raftify.objects.state.overlay import Overlay
from raftify.objects.store.records import ChangeEntry, Changes, Head
from raftify.objects.store.replica import Replica
from raftify.objects.values.methods import is_failure
from raftify.raft.sessions import OPEN_ENTRY

Variant = Callable[[pytest.MonkeyPatch], None]

_apply, _execute, _record = Replica.apply, Executor._execute, Sessions.record
_read = StateCaller.read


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
    def record(self: Sessions, session_id: int, number: int, result: bytes) -> None:
        if not is_failure(result):
            _record(self, session_id, number, result)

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
