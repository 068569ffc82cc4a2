"""Counts the special situations of runs, so that the report shows which ones a seed has reached.

No invariant depends on these counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from unittest.mock import patch

from raftify.errors import RaftifyError
from raftify.node.loop.recent_calls import RecentCalls, Selection
from raftify.transport.ordered_calls import Call, OrderedCalls
from raftify.transport.run import Outcome, Run


@contextmanager
def counting_runs(milestones: Counter[str]) -> Iterator[None]:
    """Add the situations to `milestones` while the block runs."""
    answer, drop_cancelled = Run.answer, Run.drop_cancelled
    split, select = OrderedCalls._split, RecentCalls.select

    def on_answer(run: Run, outcomes: Sequence[Outcome]) -> None:
        if len(run.data) > 1 and not run.done():
            errors = [type(each).__name__ for each in outcomes if not isinstance(each, bytes)]
            milestones.update(f"run with {name}" for name in errors)
            if len(outcomes) < len(run.data) and not errors:
                milestones["run answered in parts"] += 1
        answer(run, outcomes)

    def on_drop(run: Run) -> bool:
        count = len(run.data)
        is_left = drop_cancelled(run)
        if len(run.data) < count:
            milestones["run renumbered after a cancellation"] += 1
        if run.is_bound:
            milestones["further run of one propose_many"] += 1
        return is_left

    def on_split(calls: OrderedCalls, call: Call, error: RaftifyError) -> list[Call]:
        milestones[f"run split after {type(error).__name__}"] += 1
        return split(calls, call, error)

    def on_select(calls: RecentCalls, runs: list[Run], last_index: int) -> Selection:
        counts = {run: len(run.data) for run in runs}
        selection = select(calls, runs, last_index)
        for run in selection.runs:
            if len(run.data) < counts[run]:
                milestones["leader changed inside a run"] += 1
        return selection

    with (
        patch.multiple(Run, answer=on_answer, drop_cancelled=on_drop),
        patch.object(OrderedCalls, "_split", on_split),
        patch.object(RecentCalls, "select", on_select),
    ):
        yield
