"""Derives the `ClusterStatus` from the `Observations`. It does no I/O.

`derive_status` builds a row for each member, lists the symptoms (`symptoms.py`), reduces them to
one problem for each fault (`causes.py`), and gives each problem its age.

Invariants:

- The cluster is healthy if all problems are warnings.
- A problem keeps its start time from one status to the next, so its age grows. But the warning of
  a past fault, such as a failed entry, gets the time of each new occurrence.
- Texts from nodes are not trusted. The status has them only as printable lines of a limited length.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftify.errors import RaftifyError
from raftify.errors.text import short_line
from raftify.monitoring.causes import with_causes
from raftify.monitoring.cluster_status import ClusterStatus, MemberStatus, is_past_fault
from raftify.monitoring.joins import find_joins
from raftify.monitoring.links import find_links
from raftify.monitoring.observations import Observations
from raftify.monitoring.symptoms import find_symptoms
from raftify.peers import Peer
from raftify.wire.problem import Problem, ProblemKind
from raftify.wire.report import NodeReport

#: Seconds that typically suffice from the failure of a leader to the next election.
_ELECTION_SECONDS: Final = 10.0
#: A reported time that has moved by more than these seconds is that of a new occurrence. A smaller
#: change comes from the age of the report.
_NEW_OCCURRENCE_SECONDS: Final = 1.0


class ProblemStarts:
    """Remembers when each problem began, from one status to the next."""

    def __init__(self) -> None:
        #: The start of each problem of the previous status, or None for an unknown start. The
        #: attribute is None before the first status.
        self._starts: dict[tuple[str, str, int | None], float | None] | None = None

    def with_ages(self, problems: list[Problem], now: float) -> list[Problem]:
        """Return the problems with the time since their start, and with printable texts and names.

        A problem without a known age began now, if the previous status did not have it.
        """
        earlier = self._starts
        self._starts = {}
        aged = []
        for problem in problems:
            key = problem.kind, problem.name, problem.node_id
            start = None if earlier is None else earlier.get(key)
            is_new = earlier is not None and key not in earlier
            if problem.seconds is not None:
                reported = now - problem.seconds
                is_later = start is not None and reported > start + _NEW_OCCURRENCE_SECONDS
                if start is None or (is_later and is_past_fault(problem)):
                    start = reported
            elif is_new and problem.kind is not ProblemKind.INSECURE:
                start = now
            self._starts[key] = start
            seconds = None if start is None else now - start
            text, name = short_line(problem.text), short_line(problem.name)
            aged.append(replace(problem, seconds=seconds, text=text, name=name))
        return aged


def derive_status(
    observed: Observations,
    now: float,
    starts: ProblemStarts | None = None,
    expected_voters: int | None = None,
) -> ClusterStatus:
    """Return the status, with the most important problem first.

    Args:
        starts: the object that the earlier statuses have used. None: this status is the only one.
        expected_voters: another number of voters is a problem. None: any number is accepted.
    """
    reports = observed.reports()
    leader = observed.leader()
    peers = sorted(observed.membership.peers.items())
    members = [_member(observed, i, peer, reports, leader) for i, peer in peers]
    max_contact = _max_regular_contact(observed, now)
    for row in members:
        if (row.error or not leader) and (row.last_contact_seconds or 0) > max_contact:
            row.last_contact_seconds = None
    links = find_links(reports)
    found = find_symptoms(observed, members, links, now, expected_voters)
    problems = with_causes(found, reports, links, observed.membership, observed.leader_id())
    problems = (starts or ProblemStarts()).with_ages(problems, now)
    return ClusterStatus(
        healthy=all(problem.is_warning for problem in problems),
        cluster_id=short_line(observed.reported_cluster_id),
        has_leader=observed.has_leader(),
        leader_id=observed.leader_id(),
        problems=problems,
        members=members,
        security=observed.security(),
        cluster_version=max((each.cluster_version for each in reports.values()), default=0) or None,
        has_digest=all(report.has_digest for report in reports.values()),
        joins=[short_line(join.text) for join in find_joins(observed, now) if join.is_warning],
    )


def _member(
    observed: Observations,
    node_id: int,
    peer: Peer,
    reports: dict[int, NodeReport],
    leader: NodeReport | None,
) -> MemberStatus:
    """Return the row of one member."""
    row = MemberStatus(node_id, short_line(peer.address), short_line(peer.name))
    report = reports.get(node_id)
    witnesses = [leader] if leader and report else reports.values()
    contacts = (witness.last_contact_seconds.get(node_id) for witness in witnesses)
    row.last_contact_seconds = min((c for c in contacts if c is not None), default=None)
    if report is None:
        result = observed.result_at(peer.address)
        if isinstance(result, RaftifyError):
            row.error = short_line(str(result))
            if node_id == observed.leader_id():
                row.role = "leader"
        elif observed.is_emptied(node_id):
            row.error = "a new node is there"
        else:
            row.error = "a node of another cluster is there"
        return row
    is_learner = node_id in observed.membership.conf_state.learners
    row.role = "learner" if is_learner else report.role.name.lower().removeprefix("pre_")
    row.term = report.term
    row.version = short_line(report.version, 40)
    row.machine_version = report.machine_version
    row.entry_classes_hash = short_line(report.entry_classes_hash, 40) or None
    row.compacted_index = report.compacted_index
    row.last_index = report.last_index
    row.applied = report.applied
    row.committed = report.committed
    row.lag = max(leader.committed - report.applied, 0) if leader else None
    if report.log_bytes is not None:
        row.data_bytes = report.log_bytes + report.snapshot_bytes
    row.snapshot_age_seconds = report.snapshot_age_seconds
    row.certificate_days_left = report.certificate_days_left
    row.disk_seconds = report.health.disk_seconds
    row.loop_seconds = report.health.loop_seconds
    # The best link, so that the slow network of another member does not appear in this row.
    round_trips = (link.round_trip_seconds for link in report.health.links.values())
    row.round_trip_seconds = min(round_trips, default=None)
    return row


def _max_regular_contact(observed: Observations, now: float) -> float:
    """Return the age up to which the last contact with a node is the start of its failure.

    Only a leader has regular contact. An older message may be a vote, long before the failure.
    """
    if observed.leader() is None:
        ages = [report.without_leader_seconds or 0 for report in observed.reports().values()]
    else:
        ages = [now - time for time, kind, _ in observed.events() if kind == "election"]
    return min(ages, default=0) + _ELECTION_SECONDS
