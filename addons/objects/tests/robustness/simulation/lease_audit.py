"""Checks the locks of a run, and the leases of its workers, by the transactions in the log.

A holder reads a counter, and later stores the next value with its token. So a write of a holder
that has lost its lock shows as a lost update, or as a token that is not the lowest of its lock.

The audit keeps its own time of the last renewal of each lease, and does not trust the stored
deadlines. `JobAudit` checks that the `then` of each job of a worker takes effect once.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from addons.objects.tests.robustness.simulation.depot import DEPOT, PRINT_TIMEOUT, Depot, Update
from addons.objects.tests.robustness.simulation.job_audit import check
from raftify_objects.jobs.workers.requests import (
    JobRequest,
    RenewJob,
    TakeJobs,
    UndoTake,
    WorkRequest,
)
from raftify_objects.state.bases.locks import LOCK_TABLE, LockKey, LockRecord
from raftify_objects.state.context import Context
from raftify_objects.state.transaction import run_function
from raftify_objects.store.jobs import RECORDS, JobRecord, JobState, decode_job
from raftify_objects.store.records import Changes, Reader

#: Seconds by which the rounding of the stored times can shorten a lease.
_PRECISION = 1e-5
_LOCK_PREFIXES = (DEPOT.fields[LOCK_TABLE].prefix, DEPOT.fields["counters"].prefix)


class LockAudit:
    """Follows the contenders and the counters. Its checks raise CheckFailed."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._contenders: dict[LockKey, LockRecord] = {}
        self._counters: dict[str, Update] = {}
        #: The elapsed time of the request or the last renewal.
        self._renewed: dict[LockKey, float] = {}
        self._last_token = 0

    def on_commit(self, command: str, elapsed: float, changes: Changes, after: Reader) -> None:
        if not any(key.startswith(_LOCK_PREFIXES) for key in changes.records):
            return
        contenders, counters = run_function(DEPOT, after, _lock_tables, Context(0, 0.0, 0.0))
        for name, update in counters.items():
            if update != self._counters.get(name):
                self._check_update(name, update)
        for key, record in self._contenders.items():
            if key not in contenders and command != "raftify_release_lock":
                has_expired = elapsed >= self._renewed[key] + record.ttl - _PRECISION
                check(has_expired, f"the lock {key} has ended before its ttl")
                self._counts["expired locks"] += 1
        for key, record in contenders.items():
            if key not in self._contenders:
                check(key[1] > self._last_token, f"the lock {key} has no new token")
                self._last_token = key[1]
            if record != self._contenders.get(key):
                self._renewed[key] = elapsed
        self._contenders = contenders
        self._counters = counters

    def _check_update(self, name: str, update: Update) -> None:
        last = self._counters.get(name, Update(0, 0))
        tokens = [token for other, token in self._contenders if other == name]
        check(update.value == last.value + 1, f"an update of {name!r} is lost: {last}, {update}")
        check(update.token >= last.token, f"the token of {name!r} has fallen: {last}, {update}")
        check(update.token == min(tokens, default=0), f"{update} of {name!r} is from no holder")
        self._counts["fenced writes"] += 1


def _lock_tables(depot: Depot) -> tuple[dict[LockKey, LockRecord], dict[str, Update]]:
    return dict(depot.raftify_locks.items()), dict(depot.counters.items())


@dataclass
class _Lease:
    """The last `TakeJobs` of a job, and the elapsed times of that request and the last renewal."""

    request: TakeJobs
    taken: float
    renewed: float


class WorkerAudit:
    """Follows the leases of the jobs by their keys. Its checks raise CheckFailed."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._leases: dict[str, _Lease] = {}
        self._term = 0
        #: The elapsed time of the first transaction of the term.
        self._term_start = 0.0

    def on_entry(self, term: int, elapsed: float) -> None:
        if term != self._term:
            self._term = term
            self._term_start = elapsed

    def on_request(self, request: WorkRequest, elapsed: float, changes: Changes) -> None:
        """The log has the request of a worker."""
        if isinstance(request, JobRequest):
            self._on_job_request(request, elapsed, changes)
            return
        for job in _new_jobs(changes).values():
            if isinstance(request, UndoTake):
                is_own = self._leases[job.key].request.token == request.token
                check(is_own, f"another worker has returned the job {job.key}")
                self._counts["undone takes"] += 1
            elif job.state is JobState.TAKEN:
                self._counts["jobs taken again" if job.key in self._leases else "taken jobs"] += 1
                self._leases[job.key] = _Lease(request, elapsed, elapsed)

    def _on_job_request(self, request: JobRequest, elapsed: float, changes: Changes) -> None:
        lease = self._leases[request.key]
        if request.token != lease.request.token:
            check(changes == Changes(), f"an earlier worker has changed the job {request.key}")
            self._counts["refused requests of earlier workers"] += 1
        elif isinstance(request, RenewJob) and changes.records:
            lease.renewed = elapsed

    def on_step(self, elapsed: float, before: Reader, changes: Changes) -> None:
        """The log has a step of the leader. It may end only the leases of silent workers."""
        stored = (before.get(key) for key in changes.records if key.startswith(RECORDS))
        taken = [job for job in map(decode_job, filter(None, stored)) if _is_taken(job)]
        new_jobs = _new_jobs(changes) if taken else {}
        for job in taken:
            if _is_taken(new_jobs.get(job.key)):
                continue
            lease = self._leases[job.key]
            silence = elapsed - max(lease.renewed, self._term_start)
            is_late = elapsed >= lease.taken + PRINT_TIMEOUT
            has_expired = is_late or silence >= lease.request.ttl - _PRECISION
            check(has_expired, f"the lease of the job {job.key} has ended before its ttl")
            self._counts["expired leases of workers"] += 1


def _is_taken(job: JobRecord | None) -> bool:
    return job is not None and job.state is JobState.TAKEN


def _new_jobs(changes: Changes) -> dict[str, JobRecord]:
    """Return the jobs that `changes` store, by their keys."""
    records = changes.records.items()
    jobs = (decode_job(data) for key, data in records if data and key.startswith(RECORDS))
    return {job.key: job for job in jobs}
