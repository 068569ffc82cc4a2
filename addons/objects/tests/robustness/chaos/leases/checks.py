"""Compares the stored history of `Workshop` with the journals of its workers and holders."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from addons.objects.tests.robustness.chaos.leases.workshop import FAILED, Update
from raftify.testing.history import Outcome


class JobRun(NamedTuple):
    """A line in the journal of a worker."""

    number: int
    key: str
    pid: int


class HolderWrite(NamedTuple):
    """A line in the journal of a holder. `outcome` is the value of an `Outcome`."""

    value: int
    token: int
    outcome: str
    error: str


def wrong_updates(updates: Sequence[Update], writes: Sequence[HolderWrite]) -> Iterator[str]:
    """Yield each violation of the lock. Each token writes at most once."""
    for last, update in pairwise([Update(0, 0), *updates]):
        if update.value != last.value + 1:
            yield f"an update is lost: {update} follows {last}"
        if update.token <= last.token:
            yield f"the token has not grown: {update} follows {last}"
    stored = {*updates}
    for write in writes:
        is_stored = Update(write.value, write.token) in stored
        if write.outcome == (Outcome.FAILED if is_stored else Outcome.OK).value:
            yield f"{write} is {'' if is_stored else 'not '}stored"


def wrong_jobs(
    outcomes: Mapping[int, Sequence[int]], ordered: Collection[int], runs: Sequence[JobRun]
) -> Iterator[str]:
    """Yield each violation of the rules for jobs. `ordered` has the acknowledged orders."""
    runs_of: dict[int, list[JobRun]] = defaultdict(list)
    for run in runs:
        runs_of[run.number].append(run)
    for number in sorted({*ordered, *runs_of} - outcomes.keys()):
        yield f"job {number} was acknowledged or has run, but its order is not stored"
    for number, results in outcomes.items():
        if len(results) != 1:
            yield f"the `then` of job {number} has taken effect {len(results)} times"
        elif results[0] not in (FAILED, *(run.pid for run in runs_of[number])):
            yield f"job {number} has the result of no run"
        if len({run.key for run in runs_of[number]}) > 1:
            yield f"job {number} has two keys"


def count_cases(
    outcomes: Mapping[int, Sequence[int]], runs: Sequence[JobRun], writes: Sequence[HolderWrite]
) -> Counter[str]:
    """Return the totals for the report."""
    return Counter(
        {
            "jobs": len(outcomes),
            "failed jobs": sum(FAILED in results for results in outcomes.values()),
            "repeated runs of jobs": len(runs) - len({run.number for run in runs}),
            "updates acknowledged": sum(write.outcome == Outcome.OK.value for write in writes),
            "updates refused by the fence": sum(write.error == "LeaseLost" for write in writes),
        }
    )
