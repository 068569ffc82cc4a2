"""Derives the `ClusterStatus` from the `Observations`. It does no I/O.

`derive_status` has four steps:

- `_member` builds a row for each member.
- `find_symptoms` is the list of the rules for problems, in their order. It adds the problems that
  each node reports about itself to those that only a comparison of the reports shows. For example,
  a member has no contact with the leader, is behind, or has another version of a library.
- `with_causes` reduces the symptoms to one problem for each fault. One fault has many symptoms, and
  an operator who reads all of them looks in the wrong place. The first start is such a cause, too.
- `ProblemStarts` gives each problem its age.

The metrics of a single node use two of the same rules: `own_problems` and `unfinished_change`.

Invariants:

- The cluster is healthy if all problems are warnings.
- A problem keeps its start time from one status to the next, so its age grows. A change of the
  leader does not reset it. But the warning of a past fault, such as a failed entry, gets the time
  of each new occurrence.
- Texts from nodes are not trusted. The status has them only as printable lines of a limited length.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from raftify.core.progress import ProgressState
from raftify.errors import (
    CertificateRejected,
    DeadlineExceeded,
    PeerRejected,
    PeerUnreachable,
    RaftifyError,
)
from raftify.errors.text import format_days, format_seconds, short_line
from raftify.monitoring.observations import (
    CHECK_LINK,
    CUT_TIMEOUTS,
    RECENT_TIMEOUTS,
    ClusterStatus,
    Links,
    MemberStatus,
    Observations,
    find_links,
    is_past_fault,
)
from raftify.settings.peers import Membership, Peer, label_of
from raftify.wire.report import NodeReport, Problem, ProblemKind, RunningState, has_problem

#: Seconds that typically suffice from the failure of a leader to the next election.
_ELECTION_SECONDS: Final = 10.0
#: A reported time that has moved by more than these seconds is that of a new occurrence. A smaller
#: change comes from the age of the report.
_NEW_OCCURRENCE_SECONDS: Final = 1.0
#: A join without progress for this many seconds is a problem.
_STALLED_JOIN_SECONDS: Final = 10.0

#: The smallest number of voters that keeps a majority if one of them fails.
_REDUNDANT_VOTERS: Final = 3
_JUST_STARTED: Final = "it has just started or resumed, so check again in a few seconds"
#: The degradations of a member. Each can cause the following ones.
MEMBER_DEGRADATIONS: Final = (
    ProblemKind.EVENT_LOOP,
    ProblemKind.DISK,
    ProblemKind.STATE_MACHINE,
    ProblemKind.NETWORK,
)
#: These degradations also delay the member's messages: its responses to the caller of the status
#: and, if it leads, its messages to the followers.
_DELAYS_MESSAGES: Final = (ProblemKind.EVENT_LOOP, ProblemKind.NETWORK)
#: The symptoms of a member that does not keep up with the leader.
_LAGGING: Final = (ProblemKind.BEHIND, ProblemKind.NO_CONTACT)
#: The problems of a member that may be down. Its links then need no further line.
_ABSENT: Final = (ProblemKind.NO_ANSWER, ProblemKind.NO_LEADER, ProblemKind.NOT_RUNNING)
#: The symptoms of new nodes that are creating a cluster.
_OF_START: Final = (*_ABSENT, ProblemKind.NO_CONTACT, ProblemKind.JOINING)
#: The kinds and names of the warnings about the whole cluster that only its leader reports.
_OF_LEADER: Final = ((ProblemKind.MIXED_RELEASES, ""), (ProblemKind.CLOCK, "cluster"))
#: These problems are found only while the cluster has a leader.
_NEED_LEADER: Final = (ProblemKind.VOTERS, ProblemKind.BEHIND, ProblemKind.LINK)
#: The whole cluster is slow if its best event loop, disk or link needs more than these seconds.
_SLOW: Final = 0.25
_CERTIFICATE_WARNING_DAYS: Final = 14
#: Degradations of single members, by member and kind.
_Views = Mapping[tuple[int | None, str], Problem]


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
    members = [_member(observed, i, peer) for i, peer in peers]
    max_contact = _max_regular_contact(observed, now)
    for row in members:
        if (row.error or not leader) and (row.last_contact_seconds or 0) > max_contact:
            row.last_contact_seconds = None
    links = find_links(reports)
    found = find_symptoms(observed, members, links, now, expected_voters)
    problems = with_causes([*found], observed, links)
    if observed.is_starting():
        problems = [_start(observed), *(each for each in problems if each.kind not in _OF_START)]
    is_electing = leader is None or (leader.leader_seconds or 0) < _ELECTION_SECONDS
    problems = (starts or ProblemStarts()).with_ages(problems, now, is_electing=is_electing)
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


def _start(observed: Observations) -> Problem:
    waiting = [each for each in observed.all_reports() if each.waiting_for]
    reason = f". {waiting[0].address} waits for {waiting[0].waiting_for}" if waiting else ""
    # Nodes that have lost their disks look the same, so the text claims no first start.
    text = "the cluster is new" if observed.reports() else "the nodes that answer have no data"
    return Problem(ProblemKind.STARTING, text + reason)


def _member(observed: Observations, node_id: int, peer: Peer) -> MemberStatus:
    """Return the row of one member."""
    reports, leader = observed.reports(), observed.leader()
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
            row.role = "starting" if observed.is_starting() else row.role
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


class ProblemStarts:
    """Remembers when each problem began, from one status to the next."""

    def __init__(self) -> None:
        #: The start of each problem of the previous status, or None for an unknown start. The
        #: attribute is None before the first status.
        self._starts: dict[tuple[str, str, int | None], float | None] | None = None

    def with_ages(self, problems: list[Problem], now: float, *, is_electing: bool) -> list[Problem]:
        """Return the problems with the time since their start, and with printable texts and names.

        A problem without a known age began now, if the previous status did not have it.

        Args:
            is_electing: the leader is missing or new. A problem that is found only with a leader
                can then be missing, although it lasts. So its start is kept.
        """
        earlier = self._starts
        kept = earlier.items() if earlier and is_electing else ()
        self._starts = {k: at for k, at in kept if k[0] in _NEED_LEADER or k[:2] in _OF_LEADER}
        aged = []
        for problem in problems:
            subject = problem.kind, problem.name
            key = *subject, None if subject in _OF_LEADER else problem.node_id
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


# -- symptoms --------------------------------------------------------------------------------


def find_symptoms(
    observed: Observations,
    members: Sequence[MemberStatus],
    links: Links,
    now: float,
    expected_voters: int | None,
) -> Iterator[Problem]:
    """Yield the problems. `members` are the rows of the status."""
    reports = observed.reports()
    leader = observed.leader()
    if not reports:
        yield no_member(observed)
        return
    missing = None if observed.leader_id() else missing_leader(observed, reports)
    if missing:
        yield missing
    for row in members:
        if row.error is not None and not (missing and missing.node_id == row.node_id):
            yield absence(observed, row.node_id, row.last_contact_seconds)
    yield from _agreement(observed, reports)
    for _, report in sorted(reports.items()):
        for problem in own_problems(report, observed.label(report.node_id)):
            # Other lines describe these two faults, from the reports of all members.
            if problem.kind not in (ProblemKind.LEADER, ProblemKind.SILENT_MEMBER):
                yield _with_known_age(problem, report)
    yield from _link_problems(observed, reports, links)
    yield from _mixed_libraries(observed, reports)
    if observed.security() == "insecure":
        text = (
            "the cluster is insecure: anyone who reaches a port can read, write and administer "
            "it. Run `raftify-cli secret`, and restart all nodes and clients with the result "
            "in RAFTIFY_SECRET and without `insecure`; see docs/operations/security.md"
        )
        yield Problem(ProblemKind.INSECURE, text, is_warning=True)
    yield from (join for join in find_joins(observed, now) if not join.is_warning)
    yield from unfinished_change(observed.membership, observed.seconds_since_change(now))
    if leader is not None:
        yield from _voter_problems(observed, expected_voters)
        yield from _lag_problems(observed, leader)
    yield from seed_problems(observed, members)


def _with_known_age(problem: Problem, report: NodeReport) -> Problem:
    """Remove an age that began with the leadership. Only a leader measures the cluster's time."""
    is_of_time = (problem.kind, problem.name) == (ProblemKind.CLOCK, "cluster")
    is_inherited = (report.leader_seconds or 0) < (problem.seconds or 0) + _ELECTION_SECONDS
    return replace(problem, seconds=None) if is_of_time and is_inherited else problem


def own_problems(report: NodeReport, node: str) -> Iterator[Problem]:
    """Yield the problems that a node knows itself. `with_causes` adds its degradations."""
    i = report.node_id
    if report.running_state is not RunningState.RUNNING:
        text = f"{node} is {report.running_state}: see its log"
        yield Problem(ProblemKind.NOT_RUNNING, text, node_id=i)
    for own in report.problems:
        if not own.is_degradation:
            # A node that answers has no blocked event loop anymore, so that is only a warning.
            has_ended = own.kind is ProblemKind.EVENT_LOOP
            is_warning = has_ended or own.is_warning
            yield replace(own, text=f"{node}: {own.text}", is_warning=is_warning, node_id=i)
    if report.has_last_snapshot_failed:
        text = f"the last snapshot of {node} failed, so its log grows: see its log messages"
        yield Problem(ProblemKind.SNAPSHOT, text, is_warning=True, node_id=i)
    days = report.certificate_days_left
    if days is not None and days < 0:
        text = f"the certificate of {node} has expired: renew it, and do not restart the node"
        yield Problem(ProblemKind.CERTIFICATE_EXPIRED, text, node_id=i, seconds=-days * 86400)
    elif days is not None and days < _CERTIFICATE_WARNING_DAYS:
        text = f"the certificate of {node} expires in {format_days(days)}: renew it"
        yield Problem(ProblemKind.CERTIFICATE, text, is_warning=True, node_id=i)


def unfinished_change(membership: Membership, seconds: float | None = None) -> Iterator[Problem]:
    """Yield a problem if the configuration is joint. `seconds` is its age."""
    if membership.conf_state.voters_outgoing:
        text = (
            "a membership change is not finished: the configuration is joint. If this lasts, "
            "run `raftify-cli member leave-joint`"
        )
        yield Problem(ProblemKind.JOINT, text, seconds=seconds)


def _agreement(observed: Observations, reports: dict[int, NodeReport]) -> Iterator[Problem]:
    """Name the members that have differed from a leader, but have agreed with each other."""
    digests = {i: report.differing_digest for i, report in sorted(reports.items())}
    groups = ([i for i in digests if digests[i] == each] for each in digests.values() if each)
    group = max(groups, key=len, default=[])
    if len(group) < 2:
        return
    text = f"the states of {' and '.join(map(observed.label, group))} agree with each other"
    others = [i for i in observed.membership.peers if i not in group]
    if len(others) == 1:
        text += f". Only {observed.label(others[0])} differs, which was the leader at that time"
    text += ". Callers have the leader's results. Choose a state with `raftify-cli keep-state`"
    yield Problem(ProblemKind.DIGEST, text, name="agreement")


def _mixed_libraries(observed: Observations, reports: dict[int, NodeReport]) -> Iterator[Problem]:
    """Warn if the members have different versions of Python, or of a library such as SQLite."""
    libraries = {i: each.library_version for i, each in reports.items()}
    pythons = {i: f"Python {r.python_version}" for i, r in reports.items() if r.python_version}
    for name, versions in (("library", libraries), ("python", pythons)):
        if len(set(versions.values())) > 1:
            found = (f"{observed.label(i)} has {version!r}" for i, version in versions.items())
            text = f"{', '.join(sorted(found))}. Their results can differ: install one version"
            yield Problem(ProblemKind.MIXED_RELEASES, text, is_warning=True, name=name)


def _link_problems(
    observed: Observations, reports: dict[int, NodeReport], links: Links
) -> Iterator[Problem]:
    """Yield the members that run, but have no contact with the leader or with other voters.

    Both ends of a broken link report that the other end is silent. This is one problem here.
    """
    if leader_id := observed.leader_id():
        for i, report in sorted(reports.items()):
            # A member that starts, or whose disk hangs, sends no responses either.
            is_running = report.running_state is RunningState.RUNNING
            has_disk_problem = has_problem(report, ProblemKind.DISK)
            if _is_cut_off(observed, report) and is_running and not has_disk_problem:
                text = f"{observed.label(i)} has no contact with the leader "
                text += observed.label(leader_id)
                rest = [links[frozenset((i, j))] for j in reports if j not in (i, leader_id)]
                if rest and all(link.cut_seconds for link in rest):
                    text += " and the other members"
                ages = [report.without_leader_seconds]
                if leader := reports.get(leader_id):
                    ages.append(leader.last_contact_seconds.get(i))
                    text += links[frozenset((i, leader_id))].describe_direction(observed.membership)
                is_new = report.probing_seconds < RECENT_TIMEOUTS * report.election_timeout
                text += f": {_JUST_STARTED if is_new else CHECK_LINK}"
                seconds = max(age or 0 for age in ages) or None
                yield Problem(ProblemKind.NO_CONTACT, text, node_id=i, seconds=seconds)
        return
    # Without a leader, only voters exchange messages.
    voters = sorted(reports.keys() - set(observed.membership.conf_state.learners))
    for i in voters:
        lost = [j for j in voters if j > i and links[frozenset((i, j))].is_silent_without_leader]
        if lost:
            others = " and ".join(map(observed.label, lost))
            text = f"{observed.label(i)} has no contact with {others}: {CHECK_LINK}"
            yield Problem(ProblemKind.NO_CONTACT, text, node_id=i)


def _is_cut_off(observed: Observations, report: NodeReport) -> bool:
    """Return True if messages between the leader and a member are lost in any direction."""
    leader = observed.leader()
    if leader is None:
        return report.leader_id != observed.leader_id()
    if report.node_id == leader.node_id:
        return False  # a forged report can say so, but the leader has no link to itself
    follows = (report.leader_id, report.term) == (leader.node_id, leader.term)
    # The leader updates its problems only once a second, so its problem with a silent member
    # can have ended. The time of the last contact is always current.
    contact = leader.last_contact_seconds.get(report.node_id)
    is_silent = contact is None or contact > leader.election_timeout
    is_reported = any(
        problem.kind is ProblemKind.SILENT_MEMBER and problem.node_id == report.node_id
        for problem in leader.problems
    )
    return not follows or (is_silent and is_reported)


def _voter_problems(observed: Observations, expected: int | None) -> Iterator[Problem]:
    """Yield a wrong number of voters, or a warning if the cluster tolerates no failure.

    Two voters look redundant, but each write needs both. It is only a warning, because a cluster
    that grows or shrinks passes through this state, and `status --wait` must then succeed. A single
    member gets no warning: it is the usual setup for development, and does not look redundant.
    """
    peers = observed.membership.peers
    conf = observed.membership.conf_state
    voters = len(peers) - len(conf.learners)
    # During a join or a joint configuration, the number is about to change.
    is_changing = observed.joining_ids() or conf.voters_outgoing
    if expected not in (None, voters):
        text = f"the number of voters is {voters} instead of {expected}"
        yield Problem(ProblemKind.VOTERS, text)
    elif voters < _REDUNDANT_VOTERS and len(peers) > 1 and not is_changing:
        reason = "each write needs both voters" if voters == 2 else "it has only one voter"
        step = "Add a machine"
        if conf.learners:
            step += ", or promote a learner with `raftify-cli member promote`"
        text = f"the cluster tolerates no failure, because {reason}. It needs three voters. {step}"
        yield Problem(ProblemKind.VOTERS, text, is_warning=True, name="redundancy")


def _lag_problems(observed: Observations, leader: NodeReport) -> Iterator[Problem]:
    """Yield the members that are behind or receive a snapshot, unless the cause is known."""
    for i, report in sorted(observed.reports().items()):
        is_blocked = has_problem(report, ProblemKind.DISK, ProblemKind.STATE_MACHINE)
        if _is_cut_off(observed, report) or is_blocked or i in observed.joining_ids():
            continue  # the cause has its own line
        node, progress = observed.label(i), leader.peers.get(i)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            text = f"{node} is behind and receives a snapshot: wait"
            yield Problem(ProblemKind.BEHIND, text, node_id=i)
        # A follower cannot apply more than its leader.
        elif observed.is_behind(report) and (report is leader or report.applied < leader.applied):
            text = (
                f"{node} is behind: it has applied {report.applied:,} of {leader.committed:,} "
                f"entries, and has received {report.last_index:,} from the leader "
                f"{observed.label(leader.node_id)}"
            )
            yield Problem(ProblemKind.BEHIND, text, node_id=i)


def find_joins(observed: Observations, now: float) -> Iterator[Problem]:
    """Yield the state of each join. `is_warning` is True if the join makes progress.

    A node that joins is behind the leader, and a large snapshot can take many minutes. That is
    normal. So a join is a problem only while it makes no progress, or while its node does not
    answer.
    """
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


# -- members without a report ----------------------------------------------------------------


def absence(observed: Observations, node_id: int, seconds: float | None) -> Problem:
    """Return the problem of a member that has sent no report.

    A call can fail because the node is down, because it refuses the caller, or because the caller's
    own network is broken. Each cause needs another next step. Example: the calls to node 3 fail. If
    the leader still receives its messages, the problem is "this machine cannot reach node 3".
    Otherwise it is "node 3 does not answer".

    A node can also answer without being the expected member: it has an empty data directory, or it
    belongs to another cluster.
    """
    node = observed.label(node_id)
    result = observed.result_at(observed.membership.address_of(node_id))
    if observed.is_emptied(node_id):
        text = "has started with an empty data directory: check that its disk is mounted"
    elif isinstance(result, NodeReport):
        text = (
            "has a node of another cluster at its address: stop that node, run `raftify-cli "
            "set-aside DATA_DIR` there, and start it. Only if it was recovered or restored on "
            "purpose, do that with the old members instead"
        )
    elif isinstance(result, CertificateRejected) and result.has_expired:
        text = "has an expired certificate: renew it, and do not restart the node"
    elif type(result) is PeerRejected:
        text = f"runs, but refuses this caller: {result}"
    elif observed.is_heard(node_id) and _only_sends(observed, node_id):
        text = (
            f"{node} sends messages, but answers neither the leader nor this machine: read "
            "its log and that of the leader"
        )
        return Problem(ProblemKind.NO_CONTACT, text, node_id=node_id)
    elif observed.leader_id() and observed.is_heard(node_id):
        text = f"the cluster works; this machine cannot reach {node}"
        if isinstance(result, CertificateRejected):
            text += ": check the secret or certificate here"
        return Problem(ProblemKind.UNREACHABLE, text, node_id=node_id)
    elif isinstance(result, CertificateRejected):
        text = "and this machine have different secrets or certificates: compare them"
    elif observed.leader_id() and not observed.leader():
        # The leader does not answer either. The member may follow it, and only have no link to
        # the members that answer.
        text = "does not answer, and can still run: ask from a machine that reaches the leader"
        seconds = None
    else:
        text = "does not answer: start it, or read its log if it runs"
    return Problem(ProblemKind.NO_ANSWER, f"{node} {text}", node_id=node_id, seconds=seconds)


def _only_sends(observed: Observations, node_id: int) -> bool:
    """For a member whose messages arrive: return True if it answers no probe of the leader."""
    leader = observed.leader()
    if leader is None or node_id in leader.health.links:
        return False
    if node_id in leader.peers and leader.peers[node_id].recent_active:
        return False  # it has restarted, and answers heartbeats before probes
    is_probed = leader.probing_seconds > CUT_TIMEOUTS * leader.election_timeout
    return is_probed and node_id in leader.last_probe_seconds


def missing_leader(observed: Observations, reports: dict[int, NodeReport]) -> Problem:
    """Return why no leader is known: too few voters, an absent leader, or no election.

    Without a leader, the first question is whether a majority of the voters runs. A voter is *in
    reach* if it answers the caller, or if another member receives its messages. Example: of three
    voters, only node 3 is in reach. The problem is then "no majority". The other two can still run
    behind a broken link, and have a leader. So the text names both cases, and `has_leader` stays
    unknown.
    """
    if text := _describe_minority(observed, reports):
        return replace(_without_leader(observed, reports, text), name="majority")
    latest = max(reports.values(), key=lambda report: (report.term, report.leader_id))
    i = latest.leader_id
    if i in observed.membership.peers and i not in reports:
        absent = absence(observed, i, latest.last_contact_seconds.get(i))
        return replace(absent, kind=ProblemKind.NO_LEADER, text=f"the leader {absent.text}")
    text = "there is no leader, so no write is possible"
    if observed.has_leader() is None:
        text = (
            "the members that answer have no leader. If the others are down, no write is "
            "possible; if they run, ask from one of their machines"
        )
    return _without_leader(observed, reports, text)


def _describe_minority(observed: Observations, reports: dict[int, NodeReport]) -> str:
    """Return the count and the next step if no majority of the voters is in reach, or else ""."""
    conf = observed.membership.conf_state
    # A joint configuration needs a majority of each set.
    for voters in (conf.voters, conf.voters_outgoing):
        absent = [i for i in sorted(voters) if i not in reports and not observed.is_heard(i)]
        present = len(voters) - len(absent)
        needed = len(voters) // 2 + 1
        if not voters or present >= needed:
            continue
        text = (
            f"no majority: {present} of {len(voters)} voters in reach, {needed} needed. The "
            "members that answer have no leader, and accept no write. "
        )
        if stopped := [observed.label(i) for i in absent if not observed.is_emptied(i)]:
            text += (
                f"Start {' and '.join(stopped)}. If a node runs already, check the network, and "
                "ask from its machine. "
            )
        return f"{text}If the data is lost, follow docs/operations/recovery.md#a-majority-is-lost"
    return ""


def _without_leader(observed: Observations, reports: dict[int, NodeReport], text: str) -> Problem:
    """Return the problem with `text`, and add the first obstacle that a member reports."""
    ages = (report.without_leader_seconds for report in reports.values())
    seconds = min((age for age in ages if age is not None), default=None)
    for i, report in sorted(reports.items()):
        if report.waiting_for and not report.is_waiting_for_leader:
            text += f". {observed.label(i)} waits for {report.waiting_for}"
            break
    return Problem(ProblemKind.NO_LEADER, text, seconds=seconds)


def no_member(observed: Observations) -> Problem:
    """Return the problem for a status without the report of any member."""
    results = [*map(observed.result_at, observed.seeds)]
    rejected = [result for result in results if isinstance(result, CertificateRejected)]
    if rejected and not any(isinstance(result, NodeReport) for result in results):
        text = f"the secret or the certificates do not match: {rejected[0]}"
        return Problem(ProblemKind.REJECTED, text)
    reasons = "; ".join(_why_no_member(observed, address) for address in observed.seeds)
    text = f"no member answers this machine: {reasons}"
    if all(isinstance(result, PeerUnreachable | DeadlineExceeded) for result in results):
        text += ". Start the nodes. If they run, check the addresses and the network"
    return Problem(ProblemKind.NO_ANSWER, text)


def _why_no_member(observed: Observations, address: str) -> str:
    result = observed.result_at(address)
    if isinstance(result, RaftifyError):
        return str(result) if address in str(result) else f"{address}: {result}"
    if not observed.has_wanted_id(result):
        return f"{address}: belongs to cluster {result.cluster_id!r}"
    return f"{address}: not a member{_waiting(result)}"


def seed_problems(observed: Observations, members: Sequence[MemberStatus]) -> Iterator[Problem]:
    """Yield the seeds that are not members, unless `absence` reports the same node."""
    emptied = {row.address for row in members if row.error and observed.is_emptied(row.node_id)}
    # A seed can be another name for the address of a member, so compare the nodes.
    results = (observed.result_at(row.address) for row in members if row.error)
    reported = {(r.cluster_fingerprint, r.node_id) for r in results if isinstance(r, NodeReport)}
    for address in dict.fromkeys(observed.seeds):
        result = observed.result_at(address)
        if isinstance(result, RaftifyError):
            continue
        if observed.report_at(address) is None:
            if (result.cluster_fingerprint, result.node_id) not in reported:
                text = f"{address} belongs to another cluster: correct the address"
                yield Problem(ProblemKind.OTHER_CLUSTER, text, name=address)
        elif result.node_id in observed.joining_ids():
            continue  # `find_joins` describes it
        elif not result.membership.peers and address not in emptied:
            text = f"the node at {address} has not joined yet{_waiting(result)}"
            yield Problem(ProblemKind.JOINING, text, name=address)


def _waiting(report: NodeReport) -> str:
    return f", waits for {report.waiting_for}" if report.waiting_for else ""


# -- causes ----------------------------------------------------------------------------------


def with_causes(problems: list[Problem], observed: Observations, links: Links) -> list[Problem]:
    """Add the degradations that the reports name, and remove the problems that these explain.

    The members know the causes, because they compare their disks, event loops, state machines and
    networks. A *degradation* says that one of these is much slower than on another member
    (`NodeReport.degraded`).

    Example: node 3 has a slow disk. So it is behind the leader, and its state machine waits. The
    result has only the problem "node 3 has a slow disk". If the slow disk is that of leader 1
    instead, "node 3 is behind" remains, because the disk of the leader does not delay its messages.

    The function also adds the links that are degraded or cut, unless another problem explains them,
    and the wrong clocks. If all members are slow, no member is degraded, so it adds a warning for
    that. If entries have failed on several members, only the warning of the last failure remains.

    Invariants:

    - The result has at most one of these degradations for each member: the first in the order event
      loop, disk, state machine, network. A wrong clock is shown in addition.
    - A degradation that is only a warning, such as the slow network of a distant member, does not
      explain why a member lags or does not answer. So these problems remain.
    - A missing leader is the first problem of the result, and the warnings are the last ones.
    """
    reports, known, leader_id = observed.reports(), observed.membership, observed.leader_id()
    problems = _with_last_failure(problems, known)
    views = _merged_views(reports, known)
    causes = _causes_of_members(views, problems)
    serious = {i: cause.kind for i, cause in causes.items() if not cause.is_warning}

    def is_explained(problem: Problem) -> bool:
        i = problem.node_id
        kind = problem.kind
        if kind in _LAGGING:
            return i in serious or serious.get(leader_id) in _DELAYS_MESSAGES
        if kind in (ProblemKind.NO_ANSWER, ProblemKind.UNREACHABLE):
            return serious.get(i) in _DELAYS_MESSAGES
        # The member's own problem repeats its degradation, or follows from its slow disk. A late
        # event loop does not explain a write or a call that has hung for ten seconds.
        return (i, kind) in views and serious.get(i) in (kind, ProblemKind.DISK)

    rest = [problem for problem in problems if not is_explained(problem)]
    # The members that have a line already, which also explains their bad links.
    named = {problem.node_id for problem in rest if problem.kind in _ABSENT}
    named |= {i for i, kind in views if kind is ProblemKind.NETWORK}
    of_links: dict[frozenset[int], Problem] = {}
    for ends, link in links.items():
        if link.degradation and named.isdisjoint(ends):
            of_links[ends], rest = _bad_link(link.degradation, ends, leader_id, rest)
    named |= serious.keys() | {p.node_id for p in rest if p.kind is ProblemKind.NO_CONTACT}
    for ends, problem in _cut_links(links, known) if leader_id else ():
        if named.isdisjoint(ends):
            of_links.setdefault(ends, problem)
    clocks = [problem for problem in views.values() if problem.kind is ProblemKind.CLOCK]
    # Most problems of links have no `node_id`, so only the name tells them apart.
    bad_links = [
        replace(problem, name="-".join(map(str, sorted(ends))))
        for ends, problem in of_links.items()
    ]
    found = [*causes.values(), *bad_links, *rest, *clocks, *_slow_cluster(reports)]
    return sorted(found, key=lambda p: (p.is_warning, p.kind is not ProblemKind.NO_LEADER))


def _with_last_failure(problems: list[Problem], known: Membership) -> list[Problem]:
    """Merge the warnings of failed entries. One bug in `apply` fails on each leader in turn."""
    failures = [p for p in problems if p.kind is ProblemKind.FAILED_ENTRY and p.is_warning]
    if len(failures) < 2:
        return problems
    last, *earlier = sorted(failures, key=lambda problem: problem.seconds or 0)
    others = " and ".join(label_of(known, problem.node_id or 0) for problem in earlier)
    merged = replace(last, text=f"{last.text}. Entries have also failed on {others}")
    return [*(problem for problem in problems if problem not in failures), merged]


def _merged_views(reports: Mapping[int, NodeReport], known: Membership) -> _Views:
    """Return the degradations of single members that any report names, by member and kind.

    If several reports name the same one, a serious one has priority over a warning, and then the
    oldest one.
    """
    found = [
        problem
        for report in reports.values()
        for problem in report.degraded
        if problem.node_id in known.peers and problem.kind is not ProblemKind.LINK
    ]
    found.sort(key=lambda p: (p.node_id, not p.is_warning, p.seconds or 0))  # the last one remains
    return {(problem.node_id, problem.kind): problem for problem in found}


def _causes_of_members(views: _Views, problems: list[Problem]) -> dict[int | None, Problem]:
    """Return the one degradation of each member that can cause its other degradations."""
    causes: dict[int | None, Problem] = {}
    for kind in MEMBER_DEGRADATIONS:
        causes = {i: problem for (i, each), problem in views.items() if each is kind} | causes
    for problem in problems:
        # Only the member knows why its state machine waits, for example for disk space.
        cause = causes.get(problem.node_id)
        if cause and cause.kind is problem.kind is ProblemKind.STATE_MACHINE:
            causes[problem.node_id] = replace(cause, text=problem.text)
    return causes


def _bad_link(
    degradation: Problem, ends: frozenset[int], leader_id: int, problems: list[Problem]
) -> tuple[Problem, list[Problem]]:
    """Return the problem of a degraded link, and the `problems` that the link does not explain.

    Either end can be the cause, so the problem names no member by default. But a link of the
    leader that loses messages explains why its other end lags. The problem then names that member.
    """
    if leader_id in ends and not degradation.is_warning:
        symptoms = (*_LAGGING, ProblemKind.UNREACHABLE)
        explained = [p for p in problems if p.kind in symptoms and p.node_id in ends - {leader_id}]
        if explained:
            link = replace(degradation, node_id=explained[0].node_id, other_id=leader_id)
            return link, [problem for problem in problems if problem not in explained]
    return replace(degradation, node_id=None, other_id=None), problems


def _cut_links(links: Links, known: Membership) -> Iterator[tuple[frozenset[int], Problem]]:
    """Yield a warning for each cut link. A cluster with a leader can work without that link."""
    for ends, link in links.items():
        if link.cut_seconds:
            names = " and ".join(label_of(known, node_id) for node_id in sorted(ends))
            text = (
                f"the link between {names} is cut{link.describe_direction(known)}, which can "
                f"prevent an election: {CHECK_LINK}"
            )
            yield ends, Problem(ProblemKind.LINK, text, is_warning=True, seconds=link.cut_seconds)


def _slow_cluster(reports: Mapping[int, NodeReport]) -> Iterator[Problem]:
    """Warn if all members are slow, because the comparison then finds no degradation."""
    members = [report.health for report in reports.values()]
    loops = [each.loop_seconds for each in members]
    disks = [each.disk_seconds or 0 for each in members]
    links = [link.round_trip_seconds for each in members for link in each.links.values()]
    for times, what, step in (
        (loops, "their event loops are late by", "their load, CPU and memory"),
        (disks, "a flush takes", "their disks, and storage that they share"),
        (links, "a round trip takes", "the network between them"),
    ):
        # Delays of the event loop are a part of the other times.
        if times and min(times) > _SLOW + (0 if times is loops else 5 * min(loops)):
            span = " to ".join(dict.fromkeys(map(format_seconds, (min(times), max(times)))))
            text = f"all members that answer are slow: {what} {span}. Check {step}"
            yield Problem(ProblemKind.SLOW_CLUSTER, text, is_warning=True)
            return
