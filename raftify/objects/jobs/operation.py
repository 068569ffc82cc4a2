"""What an operator sees of the jobs, and the request with which an operator changes them.

A job, which is a timer or an effect, has no caller that would see its failure. So if the program
uses jobs, `report_jobs` counts the stored jobs about once a second on each member. It puts three
numbers into the node's report, from which `status` and the metrics take them:

- Waiting jobs: all jobs except the dead letters. This number includes the running jobs.
- Late jobs: they have been due for `_LATE_SECONDS`, and are not running. Only the leader counts
  them. Paused jobs also count as late.
- Dead letters: jobs that have failed finally, and wait for an operator.

It also reports four problems:

- Jobs exist, and are paused after a restore.
- There are dead letters.
- There are late jobs. This problem is not reported while the jobs are paused.
- Jobs need a command or an effect that the release of this member lacks.

Only the leader reports the first three, because they concern the whole cluster. Each member reports
the last one, so that the operator learns it before this member becomes leader.

`raftify-cli jobs` sends `operate_request` to retry or drop a dead letter, or to resume the jobs.
`checked_step` admits it only from an administrator, and the executor runs it as a transaction
(`steps.py`). A former leader sends its report in the same way (`survival.py`). `raftify-cli jobs
list` does not use this module: it reads pages of records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec import MsgspecError, msgpack

from raftify.errors import PermissionDenied, RaftifyError, Rejected
from raftify.objects.jobs.steps import Operate, Survived
from raftify.objects.prefixes import OPERATE_PREFIX
from raftify.objects.state.definition import Definition
from raftify.objects.state.jobs.effects import EFFECTS
from raftify.objects.store.jobs import MAX_NAME_BYTES, Jobs
from raftify.objects.store.records import Reader
from raftify.objects.store.replica import Replica
from raftify.raft.api.raft import Raft
from raftify.raft.service import Caller
from raftify.raft.wire.problem import Problem, ProblemKind

#: A job is late if it has been due for these seconds, and has not started.
_LATE_SECONDS: Final = 5.0
#: The count of late jobs stops at this number, because each one costs a read.
_MAX_LATE: Final = 1000
#: Seconds between two counts.
_INTERVAL: Final = 1.0

_decode_request: Final = msgpack.Decoder(Operate | Survived).decode

_PAUSED: Final = (
    "jobs are paused after a restore, so no timer, periodic command or effect runs. Unless this is "
    "a drill, run `raftify-cli jobs resume ADDR`"
)
_DEAD: Final = "dead letters wait for an operator ({:,}): see `raftify-cli jobs list ADDR`"
_LATE: Final = (
    f"jobs are more than {_LATE_SECONDS:g} s late (at least {{:,}}): check the load of the leader, "
    "and the `concurrency` of the effects"
)
_MISSING: Final = (
    "this release lacks {}. These jobs fail while this member leads: keep the code until they have "
    "run"
)


def operate_request(step: Operate | Survived) -> bytes:
    """Return the request for `step`. Its response is empty, or a failure."""
    return OPERATE_PREFIX + msgpack.encode(step)


def checked_step(request: bytes, caller: Caller) -> Operate | Survived:
    """Return the step of an `operate_request`, or raise PermissionDenied or Rejected."""
    if not caller.is_administrator:
        raise PermissionDenied("only an administrator can retry, drop or resume jobs")
    try:
        step: Operate | Survived = _decode_request(request[len(OPERATE_PREFIX) :])
    except (MsgspecError, ValueError, RecursionError) as error:
        raise Rejected(f"invalid request for jobs: {error}") from None
    if isinstance(step, Operate) and len(step.name.encode()) > MAX_NAME_BYTES:
        raise Rejected(f"the name of a job has at most {MAX_NAME_BYTES} bytes")
    return step


class _Summary(NamedTuple):
    """The result of one count.

    Attributes:
        waiting: the number of the jobs that wait or run.
        missing: names the commands and effects that jobs need, and that this release lacks.
    """

    waiting: int = 0
    dead: int = 0
    late: int = 0
    is_paused: bool = False
    missing: str = ""


async def report_jobs(
    raft: Raft[Replica],
    definition: Definition,
    clocks: Callable[[], tuple[float, float]],
    read: Callable[[Callable[[Reader], _Summary]], Awaitable[_Summary]],
) -> None:
    """Keep the numbers and the problems of the jobs in the node's report, until cancelled.

    Args:
        clocks: returns the wall clock and the elapsed time, in seconds.
        read: runs a function on the stored records, on a thread.
    """
    replica = raft.state_machine()
    _publish(replica, _Summary(), is_leader=False)
    while True:
        if replica.has_used_jobs or definition.periods:
            is_leader = raft.is_leader()
            now = clocks() if is_leader else None
            with suppress(RaftifyError):  # the next count tries again
                summary = await read(partial(_summarize, definition, now))
                _publish(replica, summary, is_leader=is_leader)
        await asyncio.sleep(_INTERVAL)


def _summarize(definition: Definition, now: tuple[float, float] | None, view: Reader) -> _Summary:
    """Count the jobs. `now` has the wall clock and the elapsed time, or is None on a follower."""
    jobs = Jobs(view)
    waiting, dead = jobs.counts()
    missing = [
        f"the {kind} `{name}` (jobs: {count:,})"
        for kind, used, known in (
            ("command", jobs.commands(), definition.commands),
            ("effect", jobs.effects(), EFFECTS),
        )
        for name, count in used.items()
        if name not in known
    ]
    late = jobs.count_due(now[0] - _LATE_SECONDS, now[1] - _LATE_SECONDS, _MAX_LATE) if now else 0
    # Each restore pauses the jobs. If the program has none, the operator need not resume them.
    is_paused = jobs.is_paused() and bool(waiting or definition.periods)
    return _Summary(waiting, dead, late, is_paused, ", ".join(missing[:5]))


def _publish(replica: Replica, summary: _Summary, *, is_leader: bool) -> None:
    """Put the counts and the problems into the node's report, and end the solved problems."""
    waiting, dead, late, is_paused, missing = summary
    replica.reported_counts = {
        "jobs_waiting": waiting,
        "jobs_late": late,
        "jobs_dead": dead,
        "jobs_paused": int(is_paused),
    }
    for kind, applies, text, is_warning in (
        (ProblemKind.PAUSED_JOBS, is_leader and is_paused, _PAUSED, False),
        (ProblemKind.DEAD_LETTERS, is_leader and dead, _DEAD.format(dead), True),
        (ProblemKind.LATE_JOBS, late and not is_paused, _LATE.format(late), True),
        (ProblemKind.CODE_OF_JOBS, missing, _MISSING.format(missing), True),
    ):
        replica.set_problem(Problem(kind, text if applies else "", is_warning))
