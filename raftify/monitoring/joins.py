"""Says how far the join of each new node is. It does no I/O.

A node that joins is behind the leader, and a large snapshot can take many minutes. That is normal.
So a join is a problem only while it makes no progress, or while its node does not answer.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftify.monitoring.observations import Observations
from raftify.wire.problem import Problem, ProblemKind
from raftify.wire.report import NodeReport

#: A join without progress for this many seconds is a problem.
_STALLED_JOIN_SECONDS: Final = 10.0


def find_joins(observed: Observations, now: float) -> Iterator[Problem]:
    """Yield the state of each join. `is_warning` is True if the join makes progress."""
    leader = observed.leader()
    changed = observed.seconds_since_change(now)
    for i in observed.joining_ids():
        text = f"{observed.label(i)} is joining"
        report = observed.reports().get(i)
        if leader is None or report is None:
            text += f": read its log, or run `raftify-cli member remove ADDR -- {i}`"
            yield Problem(ProblemKind.JOINING, text, node_id=i, seconds=changed)
            continue
        ages = [changed, report.progress_seconds]
        if not leader.has_last_snapshot_failed:
            ages.append(leader.follower_snapshot_seconds)
        idle = min((age for age in ages if age is not None), default=0.0)
        text += f": {_describe_join(report, leader)}"
        if idle < _STALLED_JOIN_SECONDS:
            yield Problem(ProblemKind.JOINING, text, is_warning=True)
        else:
            text += ". It makes no progress: read its log and that of the leader"
            yield Problem(ProblemKind.JOINING, text, node_id=i, seconds=idle)


def _describe_join(report: NodeReport, leader: NodeReport) -> str:
    """Say how far the join of the node with `report` is."""
    if report.applied:
        return f"it has applied {report.applied:,} of {leader.committed:,} entries"
    if received := report.snapshot_file_bytes:
        return f"it has received {received:,} of about {leader.snapshot_bytes:,} snapshot bytes"
    written = leader.follower_snapshot_seconds
    if written is not None and written < _STALLED_JOIN_SECONDS:
        return f"the leader has written {leader.snapshot_file_bytes:,} bytes of a snapshot for it"
    return "it has received no data yet"
