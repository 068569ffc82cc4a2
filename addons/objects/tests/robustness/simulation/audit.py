"""Checks a run against its log: the accepted entries define the state and all results.

No second implementation of the commands is needed, so they can use random values. A transaction
is correct if all that it has read equals the state after the transaction before it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, cast

from msgspec import msgpack

from addons.objects.tests.robustness.simulation.depot import DEPOT, Depot, Outside, Overdrawn
from addons.objects.tests.robustness.simulation.job_audit import Clocks, JobAudit, Note, check
from addons.objects.tests.robustness.simulation.lease_audit import LockAudit, WorkerAudit
from addons.objects.tests.support.states import all_records
from raftify_objects.errors import CommandFailed, LeaseLost
from raftify_objects.host.service import split_request
from raftify_objects.jobs.workers.requests import WorkRequest, decode_work_request
from raftify_objects.leader.calls.fences import split_fence
from raftify_objects.leader.executor import Batch, Executor, ExecutorJob, Request
from raftify_objects.leader.sessions import Refusal
from raftify_objects.prefixes import KEY_PREFIX, WORK_PREFIX
from raftify_objects.state.bases.locks import LOCK_COMMANDS
from raftify_objects.state.context import Context
from raftify_objects.state.definition import Definition
from raftify_objects.state.transaction import run_function
from raftify_objects.store.overlay import Overlay
from raftify_objects.store.records import (
    HEAD,
    SESSIONS,
    ChangeEntry,
    Changes,
    EntryId,
    StoreReader,
    read_head,
)
from raftify_objects.store.replica import Replica
from raftify_objects.values.methods import Method, split_call

#: The exceptions that are the result of a transaction.
FAILURES = (Overdrawn, CommandFailed, LeaseLost)


class Records(dict[bytes, bytes]):
    """The state after one transaction. It shares no code with the store or the overlay."""

    def scan(
        self, low: bytes, high: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return iter(sorted((r for r in self.items() if low <= r[0] < high), reverse=reverse))

    def after(self, changes: Changes) -> Records:
        kept = Records(self)
        for low, high in changes.ranges:
            kept = Records({key: value for key, value in kept.items() if not low <= key < high})
        for key, value in changes.records.items():
            if value is None:
                kept.pop(key, None)
            else:
                kept[key] = value
        return kept


@dataclass
class _RecordingView:
    """Records what one command reads. A scan that has reached its end has a last item None."""

    view: Overlay
    gets: list[tuple[bytes, bytes | None]] = field(default_factory=list)
    scans: list[tuple[bytes, bytes, bool, list[object]]] = field(default_factory=list)
    #: The stored head is older than the entries in replication. Only its `paused` must be current.
    pauses: set[float] = field(default_factory=set)

    def get(self, key: bytes) -> bytes | None:
        value = self.view.get(key)
        if key == HEAD:
            self.pauses.add(read_head(self.view).paused)
        else:
            self.gets.append((key, value))
        return value

    def scan(
        self, low: bytes, high: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        seen: list[object] = []
        self.scans.append((low, high, reverse, seen))
        for record in self.view.scan(low, high, reverse=reverse):
            seen.append(record)
            yield record
        seen.append(None)

    def update(self, changes: Changes) -> None:
        self.view.update(changes)

    def matches(self, records: Records) -> bool:
        return all(records.get(key) == value for key, value in self.gets) and all(
            seen == [*records.scan(low, high, reverse=reverse), None][: len(seen)]
            for low, high, reverse, seen in self.scans
        )


@dataclass
class _Execution:
    revision: int
    reads: _RecordingView
    clocks: Clocks
    notes: list[Note]
    is_step: bool
    #: Is set for the request of a worker.
    work: WorkRequest | None = None
    #: The name of the command, unless the call has a key.
    command: str = ""
    #: Only a call of a command of `Depot` has one, unless it has a key: several callers make that.
    number: int | None = None
    #: The decoded result, or the exception.
    outcome: object = None

    def note_call(self, call: bytes, result: bytes) -> None:
        self.command, arguments = split_call(call)
        if self.command not in LOCK_COMMANDS:
            method = DEPOT.commands[self.command]
            self.number = cast("int", method.decode_arguments(arguments)[0][0])
            self.outcome = outcome_of(method, result)


def outcome_of(method: Method, result: bytes) -> object:
    try:
        return method.decode_result(result)
    except FAILURES as error:
        return error


class AuditedExecutor(Executor):
    """Tells `audit` the executions of each entry that it computes."""

    def __init__(
        self,
        audit: Audit,
        open_reader: Callable[[], StoreReader],
        clock: Callable[[], float],
        definition: Definition = DEPOT,
    ) -> None:
        super().__init__(definition, open_reader, clock)
        self._audit = audit
        self._executions: list[_Execution] = []

    def run(self, job: ExecutorJob) -> Batch:
        self._executions = []
        batch = super().run(job)
        self._audit.executions[batch.entry] = self._executions
        if job.is_probe and batch.entry:
            self._audit.counts["clock entries"] += 1
        self._audit.counts["executions"] += len(self._executions)
        return batch

    def _answer(self, draft: Any, request: Request) -> bytes | Refusal:
        revision, reads = draft.revision, _RecordingView(draft.view)
        draft.view = reads
        notes = self._audit.jobs.notes = []
        result = super()._answer(draft, request)
        draft.view = reads.view
        session, _, _, call = split_request(request.data) or (0, 0, 0, b"")
        if isinstance(result, Refusal):
            self._audit.counts[f"refused: {result.name}"] += 1
        elif draft.revision > revision:
            clocks = Clocks(request.time, draft.time, draft.elapsed)
            execution = _Execution(draft.revision, reads, clocks, notes, request.is_step)
            self._executions.append(execution)
            if not request.is_step and request.data.startswith(WORK_PREFIX):
                execution.work = decode_work_request(request.data)
            elif not request.is_step and not call.startswith(KEY_PREFIX):
                execution.note_call(split_fence(call)[1], result)
            self._audit.counts["time limits"] += bool(request.failure)
        elif session:
            self._audit.counts["duplicates"] += 1
        return result


class Audit:
    """Follows the log and the callers of one run. Its methods raise CheckFailed.

    Attributes:
        executions: by the bytes of their entry, also if it was never appended.
        finished: the highest revision that a call or read has returned.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self.counts = counts
        self.jobs = Outside.audit = JobAudit(counts)
        self.executions: dict[bytes, list[_Execution]] = {}
        self.finished = 0
        self._locks = LockAudit(counts)
        self._workers = WorkerAudit(counts)
        self._is_accepted: dict[int, bool] = {}
        #: The id of the last accepted entry, and the highest revision that a member has applied.
        self._head_id: EntryId = (0, 0)
        self._applied_revision = 0
        #: By the index of each accepted entry: its last revision.
        self._revisions: dict[int, int] = {}
        #: By revision.
        self._states = [Records()]
        #: By the number of the call: `finished` at its start, and its transaction.
        self._started: dict[int, int] = {}
        self._logged: dict[int, _Execution] = {}
        self._rejected: set[int] = set()
        self._reads: list[tuple[int, str]] = []

    def on_commit(self, index: int, data: bytes) -> None:
        """The next entry is committed."""
        is_known = data in self.executions
        fits = is_known and msgpack.decode(data, type=ChangeEntry).base == self._head_id
        self._follow(index, data, is_accepted=fits)

    def on_apply(self, index: int, data: bytes, *, is_accepted: bool) -> None:
        """A member has applied or rejected the entry at `index`."""
        self._follow(index, data, is_accepted=is_accepted)
        self._applied_revision = max(self._applied_revision, self._revisions.get(index, 0))

    def _follow(self, index: int, data: bytes, *, is_accepted: bool) -> None:
        if index in self._is_accepted:
            check(self._is_accepted[index] == is_accepted, f"members disagree on entry {index}")
            return
        self._is_accepted[index] = is_accepted
        if not is_accepted:
            self.counts["entries with a wrong base"] += data in self.executions
            return
        check(data in self.executions, f"no executor has computed entry {index}")
        entry = msgpack.decode(data, type=ChangeEntry)
        self._head_id = entry.head.id
        self._revisions[index] = entry.head.revision
        # The head has the time of the last transaction, but a term begins with the first one.
        times = [execution.clocks.elapsed for execution in self.executions[data]]
        self._workers.on_entry(entry.head.id[0], min(times, default=entry.head.elapsed))
        changes = {transaction.revision: transaction.changes for transaction in entry.transactions}
        for execution in self.executions[data]:
            check(execution.reads.pauses <= {entry.head.paused}, f"entry {index} has an old pause")
            self._commit(execution, changes.pop(execution.revision, Changes()))
        if changes:  # the first entry stores the shape
            self._states += [self._states[-1].after(change) for change in changes.values()]
        check(entry.head.revision == len(self._states) - 1, f"entry {index} has a wrong revision")

    def _commit(self, execution: _Execution, changes: Changes) -> None:
        number, state = execution.number, self._states[-1]
        label = f"transaction {execution.revision}" if number is None else f"call {number}"
        check(execution.reads.matches(state), f"{label} has read another state")
        self._states.append(state.after(changes))
        self.jobs.on_commit(execution.revision, execution.clocks, execution.notes, state, changes)
        self._check_leases(execution, state, changes)
        if number is None:
            return
        check(number not in self._logged, f"call {number} has two transactions")
        check(number not in self._rejected, f"call {number} was rejected, but has a transaction")
        check(execution.revision > self._started[number], f"call {number} precedes an earlier one")
        is_failure = isinstance(execution.outcome, Exception)
        check(changes == Changes() or not is_failure, f"call {number} failed, but has changes")
        self._logged[number] = execution
        self.counts["transactions"] += 1

    def _check_leases(self, execution: _Execution, before: Records, changes: Changes) -> None:
        elapsed = execution.clocks.elapsed
        if execution.is_step:
            self._workers.on_step(elapsed, before, changes)
        elif execution.work is not None:
            self._workers.on_request(execution.work, elapsed, changes)
        self._locks.on_commit(execution.command, elapsed, changes, self.records)

    @property
    def records(self) -> Records:
        """The state after the last committed transaction."""
        return self._states[-1]

    @property
    def revision(self) -> int:
        """The revision of that transaction."""
        return len(self._states) - 1

    def start_call(self) -> int:
        """Return the number of a new call."""
        number = len(self._started)
        self._started[number] = self.finished
        return number

    def on_result(self, number: int, outcome: object) -> int:
        """A caller has received a value or one of `FAILURES`. Return the revision of its call."""
        check(number in self._logged, f"call {number} has a result, but no transaction")
        logged = self._logged[number]
        check(repr(outcome) == repr(logged.outcome), f"call {number} got a result of no entry")
        self.finished = max(self.finished, logged.revision)
        check(logged.revision <= self._applied_revision, f"call {number} has a result before apply")
        return logged.revision

    def on_rejection(self, number: int) -> None:
        check(number not in self._logged, f"call {number} has a transaction, but was rejected")
        self._rejected.add(number)

    def on_read(self, content: tuple[int, str], at_least: int) -> None:
        """A read has returned `Depot.content`. `at_least` is `finished` at its start."""
        check(content[0] >= at_least, f"a read is stale: revision {content[0]} after {at_least}")
        self.finished = max(self.finished, content[0])
        self._reads.append(content)  # the member may report its entry later

    def finish(self, replicas: list[Replica]) -> None:
        """Check the reads, and the records of members that have applied the whole log."""
        for content in dict.fromkeys(self._reads):
            revision = content[0]
            check(revision < len(self._states), f"a read saw the uncommitted revision {revision}")
            state, context = self._states[revision], Context(revision, 0.0, 0.0)
            expected = run_function(DEPOT, state, Depot.content, context)
            check(content == expected, f"a read at revision {revision} saw another state")
        first, *others = (all_records(replica) for replica in replicas)
        check(all(other == first for other in others), "the members have different records")
        own = {key: value for key, value in first.items() if not key.startswith((HEAD, SESSIONS))}
        check(own == self._states[-1], "the records differ from the log")
        self.jobs.finish(self.records)
