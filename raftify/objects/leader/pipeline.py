"""Pipeline: takes the requests on the leader, has them executed, and appends their entries.

A request passes five steps: admit (`request`), execute (`Executor.run`), append, apply (`Replica`),
and the answer (`_on_applied`). The next batch is executed while earlier ones are replicated.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from msgspec import msgpack

from raftify.errors import (
    NodeStopped,
    NotLeader,
    ProposalTooLarge,
    QuotaExceeded,
    RaftifyError,
    Rejected,
    StorageError,
)
from raftify.objects.jobs.effect_runs import EffectRuns
from raftify.objects.jobs.idempotency import split_key
from raftify.objects.jobs.scheduler import Scheduler
from raftify.objects.jobs.steps import JobStep, RunTimer, decode_step
from raftify.objects.leader.executor import IDLE, Batch, ExecutorJob, Request
from raftify.objects.leader.shapes import ShapeSwitch
from raftify.objects.leader.threads import Runner
from raftify.objects.state.definition import Definition
from raftify.objects.store.replica import Replica
from raftify.objects.values.methods import split_call
from raftify.raft.api.raft import Raft
from raftify.raft.api.service_calls import Leadership
from raftify.raft.client.session import Session
from raftify.raft.wire.problem import Problem

#: Seconds for a command without a `time_limit`. It is shorter than the default timeout of a call,
#: so that the caller learns the cause, and the commands behind it still succeed.
DEFAULT_TIME_LIMIT: Final = 5.0
_MAX_REQUESTS: Final = 512
#: A job takes no further request above this size. It is copied to the child process, although the
#: executor may run only its first request.
_JOB_BYTES: Final = 1 << 20
#: After requests of this size, those whose deadline has passed are removed from the whole queue.
#: The Raft layer counts only the others. Each request needs `_CALL_BYTES` beside its data.
_SWEEP_BYTES: Final = 4 << 20
_CALL_BYTES: Final = 512
#: The number of entries that are not applied yet. It limits the bytes of the overlay, too.
_MAX_ENTRIES: Final = 4
#: Seconds after an entry in which the next batch can wait for more requests. Without a limit, the
#: calls of a cluster with distant members would wait for a further round trip.
_GATHER_SECONDS: Final = 0.02
#: Seconds between two checks of a condition without an event: a time limit, the role, the store.
_CHECK_INTERVAL: Final = 0.05
#: Seconds before requests are executed again after a refused entry.
_RESET_DELAY: Final = 0.01
#: Seconds without transactions that enlarge the data, after the quota has refused an entry.
_QUOTA_SECONDS: Final = 0.5
#: Seconds after the last use of a large field until its warning ends. It may be small again.
WARNING_SECONDS: Final = 600.0
#: Seconds between two log lines about failed jobs.
_JOB_FAILURE_INTERVAL: Final = 10.0

_Call = tuple[asyncio.Future[bytes], Request]


@dataclass(slots=True, eq=False)
class _Appended:
    """An entry that was passed to the log. `is_refused`: it will never take effect."""

    batch: Batch
    calls: list[_Call]
    is_refused: bool = False


class Pipeline:
    """Executes requests while this node leads.

    Invariants:
        A caller gets a result only after `apply` has accepted its entry, also an exception.
        Otherwise a deposed leader could answer from an old state.
        An entry is appended once. After a refusal, its requests are executed again.

    Args:
        clocks: returns the wall clock and a monotonic clock, in seconds.
    """

    def __init__(
        self,
        raft: Raft[Replica],
        definition: Definition,
        runner: Runner,
        effects: EffectRuns,
        clocks: Callable[[], tuple[float, float]],
        logger: logging.Logger,
        *,
        starts_jobs: bool,
    ) -> None:
        self.shapes = ShapeSwitch(raft, definition)
        self.scheduler = Scheduler(self.submit, self._job_clocks, effects)
        self._raft = raft
        self._replica = raft.state_machine()
        self._definition = definition
        self._runner = runner
        self._clocks = clocks
        self._starts_jobs = starts_jobs
        self._logger = logger
        self._loop = asyncio.get_running_loop()
        self._queue: deque[_Call] = deque()
        self._unswept_bytes = 0
        #: The steps of jobs. They take turns with the requests, so that neither waits for long.
        self._steps: deque[_Call] = deque()
        self._are_steps_first = False
        self._appended: list[_Appended] = []
        self._changed = asyncio.Event()
        #: It is never reset, so that no two executions have the same id.
        self._counter = itertools.count(1)
        self._job: asyncio.Future[Batch] | None = None
        self._time_limit: _TimeLimit | None = None
        self._role_check: asyncio.TimerHandle | None = None
        self._is_leading = False
        #: The overlay has changes that may never be applied.
        self._must_reset = False
        self._cluster_uid = self._restore_id = ""
        self._elapsed_offset = self._gather_until = 0.0
        self._no_space_until = self._no_job_failure_log_until = 0.0
        self._warning_ends: dict[str, asyncio.TimerHandle] = {}

    def close(self) -> None:
        """End the timers, also the time limit of a running job. The node has stopped."""
        for handle in (self._job, *self._warning_ends.values()):
            if handle is not None:
                handle.cancel()

    # -- admit ------------------------------------------------------------------------------

    def request(self, data: bytes, owner: bytes) -> asyncio.Future[bytes]:
        """Queue the request of a `Session`. The Raft layer limits their number and their time."""
        return self._admit(self._queue, Request(data, *self._clocks(), owner=owner))

    def submit(self, step: JobStep) -> asyncio.Future[bytes]:
        """Like `request`, for a step of a job."""
        request = Request(msgpack.encode(step, order="sorted"), *self._clocks(), is_step=True)
        return self._admit(self._steps, request)

    def _job_clocks(self) -> tuple[float, float]:
        time, monotonic = self._clocks()
        return time, monotonic + self._elapsed_offset

    def _admit(self, queue: deque[_Call], request: Request) -> asyncio.Future[bytes]:
        future = self._loop.create_future()
        self._unswept_bytes += len(request.data) + _CALL_BYTES
        if self._unswept_bytes > _SWEEP_BYTES:
            self._unswept_bytes = 0
            for each in (self._queue, self._steps):
                waiting = [call for call in each if not call[0].done()]
                each.clear()
                each.extend(waiting)
        queue.append((future, request))
        if self._is_leading:
            self._changed.set()
        elif self._role_check is None:
            self._check_role()
        return future

    def _check_role(self) -> None:
        """A new leader can lose its role before `lead` is called."""
        self._role_check = None
        if not self._raft.is_leader():
            self._refuse_queued(NotLeader())
        elif not self._is_leading:
            self._role_check = self._loop.call_later(_CHECK_INTERVAL, self._check_role)

    def _refuse_queued(self, error: RaftifyError) -> None:
        for queue in (self._queue, self._steps):
            _fail(queue, error)
            queue.clear()

    def _take(self) -> list[_Call]:
        """Return the requests and steps for the next batch."""
        queue, size = self._queue, 0
        calls: list[_Call] = []
        for _ in range(min(len(queue), _MAX_REQUESTS)):
            calls.append(call := queue.popleft())
            if (size := size + len(call[1].data)) > _JOB_BYTES:
                break
        if self._steps:
            self._are_steps_first = not self._are_steps_first
            calls = [*self._steps, *calls] if self._are_steps_first else [*calls, *self._steps]
            self._steps.clear()
        return [call for call in calls if not call[0].done()]

    def _put_back(self, calls: list[_Call]) -> None:
        for call in reversed(calls):
            (self._steps if call[1].is_step else self._queue).appendleft(call)

    # -- execute ----------------------------------------------------------------------------

    async def lead(self, term: int) -> None:
        """Execute requests until cancelled. All entries of earlier terms must be applied."""
        leadership = self._raft.leadership(term)
        self._is_leading = True
        scheduling: asyncio.Task[None] | None = None
        try:
            if self._job is not None:
                await asyncio.wait([self._job])  # of an earlier term
            await self._wait_for_store()
            membership = self._raft.metrics().membership
            self._cluster_uid, self._restore_id = membership.cluster_uid, membership.restore_id
            self._elapsed_offset = self._replica.head.elapsed - self._clocks()[1]
            scheduling = self.scheduler.start() if self._starts_jobs else None
            while True:
                if self.shapes.is_done() and self._has_started():
                    await self._execute_until_refused(leadership)
                else:
                    await self._start(leadership)
                await self._reset()
                self.scheduler.wake()  # its last claim may have read changes that were refused
        finally:
            if scheduling is not None:
                scheduling.cancel()
            self._is_leading = False
            self._requeue_refused()
            self._appended = []
            self._keep_blocking_requests()
            self._refuse_queued(NotLeader())

    def _keep_blocking_requests(self) -> None:
        """Do not send a command that exceeds its time limit to the next leader.

        Its caller gets a timeout, because only an entry can make the failure final.
        """

        def release(call: _Call, _job: object) -> None:
            if not call[1].failure:
                _fail([call], NotLeader())

        if self._job is not None and self._time_limit is not None:
            slow = self._time_limit.slow_request
            for call in [call for call in self._queue if call[1].failure or call[1] is slow]:
                self._queue.remove(call)
                self._job.add_done_callback(partial(release, call))

    def _has_started(self) -> bool:
        head, recoveries = self._replica.head, self._replica.entry_recoveries
        return head.cluster_uid == self._cluster_uid and head.recoveries >= recoveries

    async def _start(self, leadership: Leadership) -> None:
        """Store the shape of the class, and the UID and revision of a new or recovered cluster."""
        if not self.shapes.is_done():
            await self.shapes.wait_until_allowed(leadership, self._refuse_queued)
        batch = await self._execute(leadership, [], is_reset=True)
        if batch is not None and batch.entry:
            self._append(leadership, batch, [])
        elif batch is not None:
            self.shapes.fail(batch.shape_failure)

    async def _execute_until_refused(self, leadership: Leadership) -> None:
        is_reset, self._must_reset = True, False
        while not self._must_reset and self._replica.is_usable:
            # After a transfer, `lead` is cancelled a moment later than the pause ends.
            has_work = self._queue or self._steps
            if not has_work or len(self._appended) >= _MAX_ENTRIES or not self._raft.is_leader():
                self._changed.clear()
                await self._changed.wait()
                continue
            if self._should_gather():
                await self._gather()
                continue
            if leadership.is_transferring:
                await leadership.wait_until_not_transferring()
                continue
            if not (calls := self._take()):
                continue
            count = 0
            try:
                batch = await self._execute(leadership, [r for _, r in calls], is_reset=is_reset)
                if batch is None or self._must_reset:
                    return
                count, is_reset = len(batch.results), False
                self._append(leadership, batch, calls[:count])
            except Exception:
                # The callers would repeat these requests, and stop all others each time.
                self._logger.exception("failed to execute %d requests", len(calls))
                _fail(calls, Rejected("the leader failed to execute the request: see its log"))
                return
            finally:
                self._put_back(calls[count:])

    def _should_gather(self) -> bool:
        """Return True while the next batch is smaller than those that are being replicated.

        An entry costs the members as much as 50 small commands. If each request started one,
        16 callers would form four groups instead of two. A single caller never waits.
        """
        if self._steps or self._loop.time() >= self._gather_until:
            return False
        return len(self._queue) < min(sum(len(a.calls) for a in self._appended), _MAX_REQUESTS)

    async def _gather(self) -> None:
        self._changed.clear()
        try:
            async with asyncio.timeout_at(self._gather_until):
                await self._changed.wait()
        except TimeoutError:
            self._gather_until = 0.0

    async def _execute(
        self, leadership: Leadership, requests: list[Request], *, is_reset: bool
    ) -> Batch | None:
        """Run a job. Return None if it has no entry, because it was ended or the store failed."""
        has_space = self._loop.time() >= self._no_space_until
        job = ExecutorJob(
            (leadership.term, next(self._counter)),
            self._cluster_uid,
            self._elapsed_offset,
            is_reset,
            leadership.available_bytes if has_space else 0,
            requests,
            self._replica.entry_recoveries,
            self._restore_id,
        )
        future = self._job = self._runner.run(job)
        self._time_limit = _TimeLimit(self._definition, self._runner, future, requests)
        await asyncio.wait([future])  # the job and its time limit continue if `lead` is cancelled
        if future.cancelled():
            return None
        try:
            return future.result()
        except StorageError as error:
            self._logger.warning("cannot execute commands: %s", error)
            return None

    async def _reset(self) -> None:
        """Wait until no appended entry can change the store. The overlay can then be emptied."""
        while not all(appended.is_refused for appended in self._appended):
            self._changed.clear()
            await self._changed.wait()
        if self._appended or self._job is None or self._job.cancelled() or self._job.exception():
            await asyncio.sleep(_RESET_DELAY)
        self._requeue_refused()
        self._appended = []
        await self._wait_for_store()

    def _requeue_refused(self) -> None:
        for appended in reversed(self._appended):
            if appended.is_refused:
                self._put_back(appended.calls)

    async def _wait_for_store(self) -> None:
        """Wait while the store is rebuilt or lacks space. The node then transfers its role."""
        while not self._replica.is_usable:  # noqa: ASYNC110 - another thread changes it
            await asyncio.sleep(_CHECK_INTERVAL)

    # -- append and answer ------------------------------------------------------------------

    def _append(self, leadership: Leadership, batch: Batch, calls: list[_Call]) -> None:
        if batch.large_field:
            self._warn(batch.large_field)
        if not batch.entry:
            _answer(calls, batch)
            return
        future = leadership.append(batch.entry, use_reserve=not batch.enlarges)
        self._appended.append(appended := _Appended(batch, calls))
        self._gather_until = self._loop.time() + _GATHER_SECONDS
        future.add_done_callback(partial(self._on_applied, appended))

    def _warn(self, large_field: Problem) -> None:
        """Show the warning until no command has changed the field for `WARNING_SECONDS`."""
        set_problem = self._replica.set_problem
        set_problem(large_field)
        if large_field.name in self._warning_ends:
            self._warning_ends[large_field.name].cancel()
        self._warning_ends[large_field.name] = self._loop.call_later(
            WARNING_SECONDS, set_problem, replace(large_field, text="")
        )

    def _log_job_failure(self, text: str) -> None:
        if text and (now := self._loop.time()) >= self._no_job_failure_log_until:
            self._no_job_failure_log_until = now + _JOB_FAILURE_INTERVAL
            self._logger.error(
                "%s. Further failures are not logged for %g s; `raftify-cli jobs list` shows all "
                "dead letters",
                text, _JOB_FAILURE_INTERVAL,
            )  # fmt: skip

    def _on_applied(self, appended: _Appended, future: asyncio.Future[bytes]) -> None:
        error = NodeStopped("the node stopped") if future.cancelled() else future.exception()
        is_current = appended in self._appended
        self._changed.set()
        if error is None:
            _answer(appended.calls, appended.batch)
            self.scheduler.wake(appended.batch.next_job)
            self._log_job_failure(appended.batch.job_failure)
            if shape := appended.batch.new_shape:
                self._logger.info("the cluster has switched to the new shape %s", shape)
            if is_current:
                self._appended.remove(appended)
            return
        if isinstance(error, QuotaExceeded) and appended.batch.enlarges:
            self._no_space_until = self._loop.time() + _QUOTA_SECONDS
        elif isinstance(error, QuotaExceeded | ProposalTooLarge) or not isinstance(error, Rejected):
            # Another execution would not help, or the entry may still take effect.
            _fail(appended.calls, error)
            if not appended.calls and isinstance(error, QuotaExceeded):
                self._refuse_queued(error)  # they wait for the entry with the shape
        if is_current:
            appended.is_refused = self._must_reset = True
        else:
            _fail(appended.calls, NotLeader())


class _TimeLimit:
    """Cancels the future of a job if one command takes too long, and marks its request as failed.

    It counts its own checks, so that a pause of the whole process does not count.
    """

    def __init__(
        self,
        definition: Definition,
        runner: Runner,
        future: asyncio.Future[Batch],
        requests: list[Request],
    ) -> None:
        self._definition = definition
        self._runner = runner
        self._future = future
        self._requests = requests
        self._position, self._seconds = IDLE, 0.0
        self._timer = future.get_loop().call_later(_CHECK_INTERVAL, self._check)
        future.add_done_callback(self._end)

    @property
    def slow_request(self) -> Request | None:
        """The request that was running at both of the last two checks."""
        return self._requests[self._position] if self._seconds and self._position != IDLE else None

    def _end(self, future: asyncio.Future[Batch]) -> None:
        self._timer.cancel()
        self._requests, self._position = [], IDLE
        if not future.cancelled():
            future.exception()  # after the end of `lead`, asyncio would log it

    def _check(self) -> None:
        if self._future.done():
            return
        position = self._runner.position()
        self._seconds = self._seconds + _CHECK_INTERVAL if position == self._position else 0.0
        self._position = position
        if position != IDLE:
            request = self._requests[position]
            label, limit = self._limit_of(request)
            if self._seconds >= limit:
                problem = f"{label} has exceeded its time limit of {limit:g} s"
                request.failure = (
                    f"{problem}, so it had no effect. No other command runs meanwhile: split the "
                    "work into several calls, or use @command(time_limit=...)"
                )
                self._future.cancel()
                self._runner.abandon(problem)
                return
        self._timer = self._future.get_loop().call_later(_CHECK_INTERVAL, self._check)

    def _limit_of(self, request: Request) -> tuple[str, float]:
        with suppress(RaftifyError, KeyError):
            name = ""
            if request.is_step and isinstance(step := decode_step(request.data), RunTimer):
                name = step.command
            elif (parts := Session.split(request.data)) is not None:
                name = split_call(split_key(parts[3])[1])[0]
            method = self._definition.commands[name]
            return method.label, method.time_limit or DEFAULT_TIME_LIMIT
        return "a request", DEFAULT_TIME_LIMIT


def _answer(calls: list[_Call], batch: Batch) -> None:
    for (future, _), result in zip(calls, batch.results, strict=True):
        if future.done():
            continue
        if isinstance(result, bytes):
            future.set_result(result)
        else:
            future.set_exception(result.error())


def _fail(calls: Iterable[_Call], error: BaseException) -> None:
    for future, _ in calls:
        if not future.done():
            # A shared exception would collect the tracebacks of all callers.
            future.set_exception(copy.copy(error))
