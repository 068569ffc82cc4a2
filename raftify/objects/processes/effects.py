"""ChildEffects: runs the effects in child processes, which a signal can end at any moment.

In the member, an `async` effect that blocks would stop the heartbeats, a crash would end the
leader, and a thread that hangs would keep its place of `concurrency` forever. With
`subprocess=True`, each effect therefore has a child, from its first job until it is idle for a
minute. The jobs of the effect share that child, so they can share an HTTP client. The child runs
`EffectRuns.attempt`, as a member with threads does. `effects_main.py` has its program and the
messages.

A child is *retired* after a timeout, and at the end of the leadership. It gets no further job, and
the member kills it when each of its calls has ended or has exceeded its timeout. So a thread that
hangs frees its place, and the calls beside it can finish. The child reports a timeout itself. If
its event loop is blocked, it cannot do that, so the member counts the seconds of each call, too.

When a child ends, its open attempts end with an `Interruption`. For example, the jobs A, B and C
are sent to one child. A waits for a response, and B blocks the event loop, so C never begins. After
the timeouts of A and B, the member kills the child, and logs its stack. C gets its attempt back.
The member cannot know whether A or B is the cause. So neither has failed, and each runs alone in a
new child from then on. There, A succeeds, and B fails.

Invariants:

- A job has not begun unless the child has written its number to the shared `Child.position`. A job
  gets its attempt back only if it was never sent, or if that position is lower after the end of the
  child. So an effect with `attempts=1` never runs twice.
- A call counts in `busy` until its code has ended, or its child has.
- Each effect has at most `_MAX_CHILDREN` shared children, including the retired ones, and as many
  for the jobs that run alone. After a crash, it waits before each further fork.
- While the template cannot fork, each effect counts as fully busy, so no job is claimed.
- The globals that an effect reads are compared with those of its child before an attempt, at most
  once a second. A program often assigns them after the start of its node, in a lifespan.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count
from typing import Final

from msgspec import DecodeError, msgpack

from raftify.concurrency.files import limit_advice
from raftify.concurrency.tasks import BackgroundTasks, settle
from raftify.concurrency.threads import ThreadWorker
from raftify.errors import RaftifyError
from raftify.objects.jobs.attempts import limits_of
from raftify.objects.jobs.effect_runs import missing_code, problem_of_effect
from raftify.objects.jobs.steps import EndEffect, Interruption
from raftify.objects.processes.code import ClassCode, EffectCode
from raftify.objects.processes.effects_main import Cancel, Report, Setup, Start
from raftify.objects.processes.template import Child, ChildKind, Ending, Template
from raftify.objects.state.context import Context
from raftify.objects.state.definition import Definition
from raftify.objects.state.jobs.effects import EFFECTS
from raftify.objects.store.jobs import JobRecord
from raftify.objects.store.replica import Replica
from raftify.raft.config.protection import SECRET_VARIABLES
from raftify.raft.wire.problem import Problem, ProblemKind

#: The limit for the children of one `_Group`. Further jobs wait for the end of a child.
_MAX_CHILDREN: Final = 4
#: Seconds between two checks of a child. The time of a call is a sum of these intervals, so a pause
#: of all processes does not count.
_CHECK_INTERVAL: Final = 0.1
#: Seconds after a timeout in which the child can report it, and the call can clean up.
_GRACE_SECONDS: Final = 1.0
#: A child ends after these seconds without a call.
_IDLE_SECONDS: Final = 60.0
#: Seconds before a fork, after a crash or a failed fork. The delay doubles while that repeats.
_MIN_DELAY: Final = 0.05
_MAX_DELAY: Final = 2.0
#: Seconds for the cancelled calls to clean up when the member stops.
_STOP_TIMEOUT: Final = 0.5
#: Seconds for which a description of the globals is used. If it was slow, it is used longer, so
#: that the descriptions take only this share of the time.
_CODE_SECONDS: Final = 1.0
_CODE_SHARE: Final = 0.01

_decode_report: Final = msgpack.Decoder(Report).decode


@dataclass(slots=True, eq=False)
class _Call:
    """An attempt whose code has not ended.

    Attributes:
        end: gets the step that ends the attempt. It is cancelled at the end of the leadership.
        seconds: the time since the call has begun. Until then, the time since it was sent.
        has_timed_out: the child has reported the timeout, so its event loop was not blocked.
    """

    start: Start
    end: asyncio.Future[EndEffect]
    seconds: float = 0.0
    has_begun: bool = False
    has_timed_out: bool = False

    def interrupt(self, error: str, interruption: Interruption, place: str = "") -> None:
        """End the attempt without a report of the child."""
        job = self.start.job
        if not self.end.done():
            step = EndEffect(job.name, job.key, job.attempts, error=error, place=place)
            step.interruption = interruption
            self.end.set_result(step)


class _Group:
    """Limits the children of one effect: either the shared ones, or those for single jobs."""

    def __init__(self) -> None:
        self.places = asyncio.Semaphore(_MAX_CHILDREN)
        self._lock = asyncio.Lock()
        self._delay = 0.0

    async def wait_for_turn(self) -> None:
        """Wait until the next fork is allowed."""
        async with self._lock:
            await asyncio.sleep(self._delay)

    def note_crash(self) -> None:
        self._delay = _doubled(self._delay)

    def note_result(self) -> None:
        # Keep a short delay, because an effect can crash for each second job.
        self._delay = min(self._delay, _MIN_DELAY)


def _doubled(delay: float) -> float:
    return min(max(2 * delay, _MIN_DELAY), _MAX_DELAY)


class _Descriptions:
    """Describes the globals that the effects read in the member, and keeps that for some time."""

    def __init__(self, code: ClassCode) -> None:
        self._code = code
        #: A large global takes long to describe, so that must not happen on the event loop.
        self.thread = ThreadWorker("raftify-globals", computes=False)
        self._codes: dict[str, asyncio.Future[EffectCode]] = {}
        #: The times of the monotonic clock at which the descriptions become too old.
        self._ends: dict[str, float] = {}

    async def get(self, effect: str) -> EffectCode:
        if time.monotonic() >= self._ends.get(effect, -math.inf):
            self._ends[effect] = math.inf
            self._codes[effect] = self.thread.run(self._describe, effect)
        return await asyncio.shield(self._codes[effect])

    def _describe(self, effect: str) -> EffectCode:
        start = time.thread_time()
        try:
            return self._code.describe_effect(effect)
        finally:
            seconds = max(_CODE_SECONDS, (time.thread_time() - start) / _CODE_SHARE)
            self._ends[effect] = time.monotonic() + seconds


class ChildEffects:
    """Implements `EffectRunner` with child processes. Close it before `template`."""

    def __init__(
        self,
        template: Template,
        code: ClassCode,
        definition: Definition,
        replica: Replica,
        background: BackgroundTasks,
    ) -> None:
        self.background = background
        self.on_free: Callable[[], None] = lambda: None
        self._template = template
        self._definition = definition
        self._replica = replica
        self._descriptions = _Descriptions(code)
        variables = {name: os.environ[name] for name in SECRET_VARIABLES if name in os.environ}
        self._setup = Setup(variables, time.time())
        self._busy: Counter[str] = Counter()
        #: By the effect, and by `JobRecord.runs_alone`.
        self._groups: defaultdict[tuple[str, bool], _Group] = defaultdict(_Group)
        #: The children that have not ended, with their tasks.
        self._children: dict[_EffectChild, asyncio.Task[None]] = {}
        #: The last shared child of each effect.
        self._shared: dict[str, _EffectChild] = {}
        #: Runs while the template cannot fork.
        self._recovery: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def busy(self) -> Counter[str]:
        if self._recovery is not None:
            return Counter({name: limits_of(name).concurrency for name in EFFECTS})
        return self._busy

    async def attempt(self, job: JobRecord, context: Context) -> EndEffect:
        if missing := missing_code(self._definition, job):
            return EndEffect(job.name, job.key, job.attempts, error=missing)
        self._busy[job.effect] += 1
        try:
            code = await self._descriptions.get(job.effect)
        except BaseException:
            self._free(job.effect)
            raise
        child = self._child_for(job)
        call = child.add(job, context, code)
        if job.runs_alone:
            child.retire()
        try:
            return await call.end
        except asyncio.CancelledError:
            child.cancel(call)
            raise

    async def close(self) -> None:
        self._is_closed = True
        tasks = [*self._children.values()]
        if self._recovery is not None:
            tasks.append(self._recovery)
            self._recovery.cancel()
        for child in self._children:
            child.cancel_all()
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=_STOP_TIMEOUT)
        finally:
            self._descriptions.thread.end_thread()
            await settle(*tasks)

    def _free(self, effect: str) -> None:
        self._busy[effect] -= 1
        self.on_free()

    def _child_for(self, job: JobRecord) -> _EffectChild:
        """Return the shared child of the effect, or start a new child."""
        child = self._shared.get(job.effect)
        if child is None or child.is_retired or job.runs_alone:
            group = self._groups[job.effect, job.runs_alone]
            child = _EffectChild(job.effect, group, self._replica.warn, self._free)
            self._children[child] = asyncio.create_task(self._run(child), name="raftify-effects")
            self.background.add(self._children[child], f"run the process of {job.effect}")
            if not job.runs_alone:
                self._shared[job.effect] = child
        return child

    async def _run(self, child: _EffectChild) -> None:
        """Fork the process of `child` when its group allows it, and serve it until its end."""
        problem = "its process has ended before the attempt could begin"
        try:
            async with child.group.places:
                await child.group.wait_for_turn()
                if child.is_finished or self._is_closed:
                    return
                try:
                    process = await self._template.fork(ChildKind.EFFECTS)
                except (OSError, RaftifyError) as error:
                    problem = self._note_failed_fork(error)
                    return
                with closing(process):
                    process.channel.send(self._setup)
                    await child.serve(process)
        finally:
            del self._children[child]
            child.drop_calls(problem)

    def _note_failed_fork(self, error: Exception) -> str:
        """Let all jobs wait until a fork succeeds. Return the text of the problem."""
        advice = limit_advice(error) if isinstance(error, OSError) else ""
        text = f"effects wait, because their child process cannot start: {error}{advice}"
        if isinstance(error, OSError):  # the template reports its own problems
            self._report(text)
        if self._recovery is None and not self._is_closed:
            self._recovery = asyncio.create_task(self._recover(), name="raftify-effects")
            self.background.add(self._recovery, "start a child process for effects")
        return text

    async def _recover(self) -> None:
        delay = _MIN_DELAY
        try:
            while True:
                await asyncio.sleep(delay)
                delay = _doubled(delay)
                with suppress(OSError, RaftifyError):
                    process = await self._template.fork(ChildKind.EFFECTS)
                    process.close()
                    return
        finally:
            self._recovery = None
            self._report("")
            self.on_free()

    def _report(self, text: str) -> None:
        self._replica.set_problem(Problem(ProblemKind.LATE_JOBS, text, name="child process"))


class _EffectChild:
    """The calls of one child, also while they wait for its fork.

    Args:
        warn: shows a problem in the status for some time.
        free: is called with the effect after the end of each call.
    """

    def __init__(
        self,
        effect: str,
        group: _Group,
        warn: Callable[[Problem], None],
        free: Callable[[str], None],
    ) -> None:
        self.group = group
        self.is_retired = False
        self._effect = effect
        self._timeout = limits_of(effect).timeout
        self._warn = warn
        self._free = free
        self._numbers = count()
        self._calls: dict[int, _Call] = {}
        #: The process, from its fork until the member has decided to kill it.
        self._process: Child | None = None
        self._has_forked = False
        #: The calls with higher numbers have not begun, and never will without a fork.
        self._last_begun: float = -1
        #: The last description of the globals that was sent.
        self._code: EffectCode | None = None
        self._idle_seconds = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_finished(self) -> bool:
        """True if the child has no call, and will get none."""
        return self.is_retired and not self._calls

    def add(self, job: JobRecord, context: Context, code: EffectCode) -> _Call:
        """Send a job to the child, now or after its fork."""
        start = Start.of(next(self._numbers), job, context, None if code is self._code else code)
        self._code = code
        call = _Call(start, asyncio.get_running_loop().create_future())
        self._calls[start.number] = call
        self._idle_seconds = 0.0
        if self._process is not None:
            self._process.channel.send(start)
        return call

    def retire(self) -> None:
        self.is_retired = True
        if self.is_finished:
            self._stop()

    def cancel(self, call: _Call) -> None:
        """Cancel a coroutine. A thread can finish, but the child ends after it."""
        call.end.cancel()
        if self._process is not None:
            self._process.channel.send(Cancel(call.start.number))
        elif not self._has_forked:
            # The scheduler cancels all attempts together, and only the first one has the code.
            for waiting in self._calls.values():
                waiting.end.cancel()
            self.drop_calls("")
        self.retire()

    def cancel_all(self) -> None:
        for call in [*self._calls.values()]:
            if not call.end.done():
                self.cancel(call)
        self.retire()

    def drop_calls(self, problem: str) -> None:
        """Free the places of all calls. `problem` is the error of those that have not begun."""
        self.is_retired = True
        while self._calls:
            number, call = self._calls.popitem()
            if number > self._last_begun:
                call.interrupt(problem, Interruption.NOT_BEGUN)
            else:  # it is still open only after an unexpected exception in `serve`
                call.interrupt("the member has lost its process", Interruption.ORPHANED)
            self._free(self._effect)

    async def serve(self, process: Child) -> None:
        """Pass on the reports of the process until it ends, or must be killed."""
        self._process = process
        self._has_forked = True
        self._last_begun = math.inf  # until the process has ended, it can begin each call
        for call in self._calls.values():
            process.channel.send(call.start)
        self._check()
        try:
            with suppress(EOFError, OSError, DecodeError):
                while True:
                    self._on_report(_decode_report(await process.channel.receive()))
            has_crashed = self._process is not None
        finally:
            self._stop()
        ending = await process.end()
        self._last_begun = process.position
        self._end_calls(process, ending, has_crashed=has_crashed)

    def _stop(self) -> None:
        """Let `serve` kill the process."""
        self.is_retired = True
        if self._timer is not None:
            self._timer.cancel()
        if self._process is not None:
            self._process.channel.close()
            self._process = None

    def _on_report(self, report: Report) -> None:
        if (call := self._calls.get(report.number)) is None:
            return  # a fork of the child has repeated the report
        if report.end is not None and not call.end.done():
            call.end.set_result(report.end)
        if report.still_runs:
            call.has_timed_out = True
            self.is_retired = True
            self._warn(problem_of_effect(self._effect, self._exceeded))
            return
        del self._calls[report.number]
        self.group.note_result()
        self._free(self._effect)
        if self.is_finished:
            self._stop()

    @property
    def _exceeded(self) -> str:
        return f"has exceeded its timeout of {self._timeout:g} s"

    def _check(self) -> None:
        """Stop the child if it is idle, or if it has only calls that have exceeded the timeout."""
        assert self._process is not None
        self._timer = asyncio.get_running_loop().call_later(_CHECK_INTERVAL, self._check)
        position = self._process.position
        has_timely_call = False
        has_late_call = False
        for number, call in self._calls.items():
            if number <= position and not call.has_begun:
                call.has_begun = True
                call.seconds = 0.0
            call.seconds += _CHECK_INTERVAL
            if call.seconds > self._timeout + _GRACE_SECONDS:
                has_late_call = True
            elif call.has_begun:
                has_timely_call = True
        if not self._calls:
            self._idle_seconds += _CHECK_INTERVAL
        if has_late_call or self._idle_seconds > _IDLE_SECONDS:
            self.is_retired = True
        if self.is_finished or (has_late_call and not has_timely_call):
            self._stop()

    def _end_calls(self, child: Child, ending: Ending, *, has_crashed: bool) -> None:
        """Log why the process has ended with open attempts, and end these attempts."""
        if not has_crashed and all(call.has_timed_out for call in self._calls.values()):
            return
        begun = [call for number, call in self._calls.items() if number <= self._last_begun]
        if ending.is_orphan:
            for call in begun:
                call.interrupt(f"its process has ended with {ending.cause}", Interruption.ORPHANED)
            return
        label = f"the effect {self._effect}"
        if has_crashed:
            place = child.log_end(ending, label)
            event = f"has lost its process, which has ended with {ending.cause}"
            error = f"its process has ended with {ending.cause}"
            advice = "See the leader's log"
        else:
            event = f"{self._exceeded}, and has blocked its process"
            place = child.log_end(ending, label, timeout=f"{label} {event}")
            error = f"no result after {self._timeout:g} s, because its process was blocked"
            advice = "A blocking call needs `def` instead of `async def`, and must release the GIL"
        self._warn(problem_of_effect(self._effect, f"{event}: see the member's log"))
        self.group.note_crash()
        for call in begun:
            if len(begun) == 1:
                call.interrupt(f"{error}. {advice}", Interruption.ALONE, place)
            else:
                text = f"{error}. Another job can be the cause"
                call.interrupt(text, Interruption.AMONG_OTHERS, place)
