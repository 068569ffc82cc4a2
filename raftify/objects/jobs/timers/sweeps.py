"""Sweeps: the timers of `context().for_each`, which run a command for each key of a table.

One command cannot change a large table, because all other commands would wait for it. A *sweep* is
a timer with a range of keys (`Sweep` in `store/jobs.py`). Each of its runs is one step: it visits
the next records, and stores the new start of the range. So a sweep has the attempts, the dead
letters, the pauses and the tools of a timer (`steps.py`).

Each *visit* is a separate transaction, exactly like a call of the command. It has its own revision,
its own checks and limits, and its own keys for the jobs that it schedules. One more transaction
stores the position. All of them are in one log entry.

For example, a step begins at revision 10 and at the key "a". It visits "a" and "b" with the
revisions 10 and 11, and then the command raises for "c". Revision 12 stores "c" as the position,
with its first failure. The changes of "a" and "b" are stored, and the next attempt begins at "c".

The time limit and the end of a child process lose the whole step, and do not show the record. That
attempt does not count. The following steps visit one record each, so the next such failure has a
key, and the records before it are stored. A lost leader does count, and stays counted for the next
2,000 records. Otherwise each shorter step before the bad record would let it stop one more leader.

A search in the store costs more than a small visit. So a step reads the next keys in advance, and
forgets them if a visit changes a record that lies ahead.

Invariants:

- A log entry has the visits of a step and its new position, or none of them. So each record is
  visited once, also after a failover.
- Except for a lost leader, only a single record can fail an attempt, and the error has its key.
  Each record has all attempts of a timer.
- A step begins no further visit after 25 ms, 2,000 records or 256 KiB. So the time limit of the
  command, which the leader applies to the whole step, is that of one visit, within 25 ms.
- The next step waits as long as the last one has run, so a sweep takes at most half of the leader.
- A visit sees its sweep as a stored job. If it cancels or replaces that job, the step ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec import structs

from raftify.errors import ConfigError, MalformedMessage
from raftify.errors.arguments import short_repr
from raftify.objects.jobs.attempts import Attempts
from raftify.objects.jobs.releases import table_of
from raftify.objects.jobs.timers.backoff import end_backoff
from raftify.objects.state.context import Context
from raftify.objects.state.definition import Definition
from raftify.objects.state.transaction import CommandOutcome, run_command
from raftify.objects.store.jobs import RECORDS, JobRecord, JobState, Sweep
from raftify.objects.store.records import Changes
from raftify.objects.values.methods import encode_failure, failure_message, is_failure

#: A step begins no further visit after this number of records, or after these seconds, because all
#: commands wait for it. Shorter steps would be slow, because each one needs two log entries.
STEP_RECORDS: Final = 2000
_STEP_SECONDS: Final = 0.025
#: The same limit for the bytes of its changes. The last visit must still fit into the log entry.
_STEP_BYTES: Final = 256 << 10


class SweepStep:
    """Runs one step of a claimed sweep.

    Args:
        context: for the first visit. Each further visit gets the next revision.
        clock: returns seconds, for the duration of the step.

    Attributes:
        visits: the outcomes of the successful visits. The changes in `attempts` follow them.
    """

    def __init__(
        self,
        definition: Definition,
        attempts: Attempts,
        job: JobRecord,
        context: Context,
        clock: Callable[[], float],
    ) -> None:
        assert job.sweep is not None
        table = table_of(definition, job.sweep)
        # The claim has checked that this release has the table and the command.
        assert table is not None
        assert table.key is not None
        self.visits: list[CommandOutcome] = []
        self._definition = definition
        self._attempts = attempts
        self._job = job
        self._sweep = job.sweep
        self._context = context
        self._clock = clock
        self._prefix = table.prefix
        self._keys = table.key
        self._method = definition.commands[job.command]
        #: The stored key at which the sweep continues.
        self._low = job.sweep.low
        #: The next stored keys from `_low` on, without a gap.
        self._ahead: deque[bytes] = deque()
        #: The number of the visits since the last one that has changed a record ahead.
        self._undisturbed = 0

    def run(self, available_bytes: float, *, waits: bool) -> None:
        """Visit the next records, and store the position or the end of the sweep.

        Args:
            available_bytes: the bytes that the storage quota still admits.
            waits: delay the next step by the duration of this one.

        Raises:
            Interrupted, StorageError: as for `run_command`.
        """
        start = self._clock()
        limit = 1 if self._sweep.single_steps else STEP_RECORDS
        size = len(self._job.call) + len(self._sweep.then_call)
        while (key := self._next_key()) is not None:
            seconds = self._clock() - start
            is_full = len(self.visits) >= limit or size > _STEP_BYTES or seconds > _STEP_SECONDS
            if self.visits and is_full:
                # `elapsed` is the start of this step, so the wait begins `seconds` after it.
                self._continue_after(2 * seconds if waits else 0.0)
                return
            outcome = self._visit(key)
            size += outcome.size
            if is_failure(outcome.result):
                error = self._at(key) + failure_message(outcome.result)
                self._attempts.fail_timer(self._store_position(), error)
                return
            if outcome.growth > 0 and size > available_bytes:
                self._attempts.wait_for_space(self._store_position())
                return
            self._accept(key, outcome)
            if self._has_deleted_job(outcome):
                return
        self._finish()

    def fail_unfinished(self, failure: str) -> None:
        """Store that an earlier execution of this step has hung or has lost its process."""
        sweep = self._sweep
        if sweep.single_steps:
            key = self._next_key()
            error = failure if key is None else self._at(key) + failure
            self._attempts.fail(self._job, error, is_unfinished=True)
        else:
            sweep = structs.replace(sweep, single_steps=STEP_RECORDS)
            self._attempts.release(self._attempts.change(self._job, sweep=sweep, error=failure))

    def _next_key(self) -> bytes | None:
        """Return the next stored key. A visit can have deleted or inserted any record."""
        if not self._ahead:
            self._read_ahead()
        return self._ahead[0] if self._ahead else None

    def _read_ahead(self) -> None:
        """Fill `_ahead`. The number of keys doubles while they are used, so few are wasted."""
        size = 0
        for key, data in self._attempts.view.scan(self._low, self._sweep.high):
            self._ahead.append(key)
            size += len(data)
            if len(self._ahead) > self._undisturbed or size > _STEP_BYTES:
                return

    def _reaches_ahead(self, changes: Changes) -> bool:
        """Return True if `changes` can have inserted or deleted a key of a later visit."""
        for key in changes.records:
            if self._low <= key < self._sweep.high:
                return True
        return bool(changes.ranges)

    def _visit(self, stored_key: bytes) -> CommandOutcome:
        try:
            key = self._keys.unpack(stored_key, len(self._prefix))
            call = self._method.with_first(self._job.call, key)
        except (ConfigError, MalformedMessage) as error:
            return CommandOutcome(encode_failure(error), "")
        definition = self._definition
        context = self._context._later(len(self.visits))
        return run_command(
            definition, self._attempts.view, call, context, definition.on_timer_error, is_job=True
        )

    def _accept(self, key: bytes, outcome: CommandOutcome) -> None:
        """Keep a successful visit, and show its changes to the next one."""
        self._low = key + b"\0"
        self._ahead.popleft()
        self._undisturbed += 1
        if outcome.changes is not None:
            self._attempts.view.update(outcome.changes)
            if self._reaches_ahead(outcome.changes):
                self._ahead.clear()
                self._undisturbed = 0
        if not self.visits:
            end_backoff(self._attempts.jobs, self._job.command)
        self.visits.append(outcome)

    def _has_deleted_job(self, outcome: CommandOutcome) -> bool:
        """Return True if a visit has cancelled this sweep, or has given its name to a new job."""
        changes = outcome.changes
        return changes is not None and RECORDS + self._job.name.encode() in changes.records

    def _at(self, key: bytes) -> str:
        """Return the beginning of an error. The key comes first, because long errors are cut."""
        try:
            return f"at the key {short_repr(self._keys.unpack(key, len(self._prefix)))}: "
        except MalformedMessage:
            return ""

    def _store_position(self) -> JobRecord:
        """Store the position after the visits. The next record has its first attempt."""
        if not self.visits:
            return self._job
        job = structs.replace(self._new_timer(self._advanced()), attempts=1)
        self._attempts.jobs.replace(self._job, job)
        return job

    def _continue_after(self, seconds: float) -> None:
        self._attempts.jobs.replace(self._job, self._new_timer(self._advanced(), seconds))

    def _finish(self) -> None:
        """Delete the job, or turn it into an ordinary timer for its `then`."""
        sweep = self._sweep
        timer = structs.replace(self._new_timer(None), command=sweep.then, call=sweep.then_call)
        self._attempts.jobs.replace(self._job, timer if sweep.then else None)

    def _advanced(self) -> Sweep:
        sweep = self._sweep
        is_new_suspect = bool(self._job.lost) and sweep.suspect_until <= sweep.visited
        return structs.replace(
            sweep,
            suspect_until=sweep.visited + STEP_RECORDS if is_new_suspect else sweep.suspect_until,
            low=self._low,
            visited=sweep.visited + len(self.visits),
            single_steps=max(0, sweep.single_steps - 1),
        )

    def _new_timer(self, sweep: Sweep | None, delay: float = 0.0) -> JobRecord:
        """Return the job without its attempts and failures. It is due after `delay` seconds."""
        job = self._job
        retry_at = round(self._attempts.elapsed + delay, 6)
        lost = job.lost if sweep is not None and sweep.visited < sweep.suspect_until else ()
        return JobRecord(
            job.name, job.key, job.order, 0.0, job.command, job.call,
            state=JobState.DELAYED, retry_at=retry_at, lost=lost, sweep=sweep,
        )  # fmt: skip
