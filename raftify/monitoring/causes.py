"""Reduces the problems of a cluster to one for each fault. It does no I/O.

One fault has many symptoms, and an operator who reads all of them looks in the wrong place.
`symptoms.py` finds the symptoms. The members know the causes, because they compare their
disks, event loops, state machines and networks. A *degradation* says that one of these is much
slower than on another member (`NodeReport.degraded`). `with_causes` adds the degradations to the
problems, and removes the symptoms that they explain. The other problems remain.

Example: node 3 has a slow disk. So it is behind the leader, and its state machine waits. The result
has only the problem "node 3 has a slow disk". If the slow disk is that of leader 1 instead, "node 3
is behind" remains, because the disk of the leader does not delay its messages.

`with_causes` also adds the links that are degraded or cut, unless another problem explains them,
and the wrong clocks. If all members are slow, no member is degraded, so it adds a warning for that.
If entries have failed on several members, only the warning of the last failure remains.
`own_problems` lists the problems in one report, for the status and for the metrics.

Invariants:

- The result has at most one of these degradations for each member: the first in the order event
  loop, disk, state machine, network. A wrong clock is shown in addition.
- A degradation that is only a warning, such as the slow network of a distant member, does not
  explain why a member lags or does not answer. So these problems remain.
- A missing leader is the first problem of the result, and the warnings are the last ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from raftify.errors.text import format_days, format_seconds
from raftify.monitoring.links import CHECK_LINK, Links
from raftify.peers import Membership, label_of
from raftify.wire.problem import Problem, ProblemKind
from raftify.wire.report import NodeReport, RunningState

#: The degradations of a member. Each can cause the following ones.
_KINDS: Final = (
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
#: The whole cluster is slow if its best event loop, disk or link needs more than these seconds.
_SLOW: Final = 0.25
_CERTIFICATE_WARNING_DAYS: Final = 14

#: Degradations of single members, by member and kind.
_Views = Mapping[tuple[int | None, str], Problem]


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


def with_causes(
    problems: Iterable[Problem],
    reports: Mapping[int, NodeReport],
    links: Links,
    known: Membership,
    leader_id: int,
) -> list[Problem]:
    """Add the degradations that `reports` name, and remove the problems that these explain."""
    problems = _with_last_failure(list(problems), known)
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
    for kind in _KINDS:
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
