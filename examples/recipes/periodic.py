"""A periodic job, such as a report or a cleanup, that runs on the leader at fixed times.

    raftify-cli serve examples.recipes.periodic:Schedule ...

Each *period* has a number. The state has one value, `last_done`: the last period whose job has
ended. A task on the leader waits until the present period is higher. It then runs the job, and
proposes `Done`. A new leader has the same `last_done`. So it neither skips the present period, nor
runs a finished one again.

A job can run twice. For example, the leader alpha writes the report of 12:00, and crashes before it
proposes `Done`. The new leader beta finds that period unfinished, and writes the report again. So
make a repetition harmless. For example, put the period into the name of the report's file, so that
the second run only replaces that file.

A job that only changes the state can run exactly once. Do its work in `apply` of `Done`, under
`if entry.period > self.last_done`. The work and the new `last_done` are then one entry.

Other cases:

- The job raises. The task restarts, and runs the job again.
- The cluster was down for many periods. The job runs once, for the present period. To run each
  missed period, let `due_period` return `self.last_done + 1` in place of `period`. But still return
  `period` while `last_done` is 0. Otherwise the job would run for each period since `ORIGIN`.
- An operator has run `raftify-cli reset-time`. `last_done` is then in the future, so the job waits
  until that time. Propose `Done(0)` to let it continue.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from raftify import AbstractLogEntry, DataclassStateMachine, Raft

PERIOD = timedelta(minutes=1)
#: The periods count from this time. For a daily job at 03:00 UTC, give it the hour 3.
ORIGIN = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass
class Done(AbstractLogEntry[None]):
    period: int


async def write_report(start: datetime) -> None:
    print(f"report of {start:%H:%M}")  # your job


async def run_reports(raft: Raft["Schedule"], _term: int) -> None:
    while True:
        period = await raft.wait_for(Schedule.due_period)
        assert period is not None
        await write_report(ORIGIN + period * PERIOD)
        await raft.propose(Done(period))


@dataclass
class Schedule(DataclassStateMachine):
    entry_type = Done
    leader_tasks = (run_reports,)
    last_done: int = 0

    def apply(self, entry: Done) -> None:
        self.last_done = entry.period

    def due_period(self) -> int | None:
        period = (self.now - ORIGIN) // PERIOD
        return period if period > self.last_done else None
