"""Lists all problems that the responses of a cluster show. It does no I/O.

`find_symptoms` has the order of the checks. It adds the problems that each node reports about
itself to those that only a comparison of the reports shows. For example, a member has no contact
with the leader, is behind, or has another version of a library. `absences.py` describes the members
without a report, and `joins.py` the new nodes.

One fault can have several symptoms. `causes.py` reduces them afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from raftify.core.progress import ProgressState
from raftify.monitoring.absences import absence, missing_leader, no_member, seed_problems
from raftify.monitoring.causes import own_problems, unfinished_change
from raftify.monitoring.cluster_status import MemberStatus
from raftify.monitoring.joins import find_joins
from raftify.monitoring.links import CHECK_LINK, RECENT_TIMEOUTS, Links
from raftify.monitoring.observations import Observations
from raftify.wire.problem import Problem, ProblemKind
from raftify.wire.report import NodeReport, RunningState, has_problem

#: The smallest number of voters that keeps a majority if one of them fails.
_REDUNDANT_VOTERS: Final = 3
_JUST_STARTED: Final = "it has just started or resumed, so check again in a few seconds"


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
                yield problem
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
