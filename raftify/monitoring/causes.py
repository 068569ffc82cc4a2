"""Reduces the problems of a cluster to one for each fault, with the members' measurements."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations
from typing import Final

from raftify.errors.text import format_seconds
from raftify.raft.peers import Membership, label_of
from raftify.raft.wire.report import NodeReport, ReportedEvent

CHECK_LINK: Final = "check the network, firewall, MTU and certificates between these machines"
#: Election timeouts for which a message shows that its sender runs. Each has one probe.
RECENT_TIMEOUTS: Final = 2.5
#: Election timeouts without a probe after which a link counts as cut.
CUT_TIMEOUTS: Final = 5
#: The degradations of a member. Each can cause the following ones.
_KINDS: Final = ("event loop", "disk", "state machine", "network")
#: These also delay the messages of a leader, and the responses to this machine.
_DELAYS_MESSAGES: Final = ("event loop", "network")
_LAGGING: Final = ("behind", "no contact")
#: Seconds above which even the best member or link is slow.
_SLOW: Final = 0.25


@dataclass(slots=True)
class ClusterProblem:
    """A problem that has lasted for `seconds`; None: it began before the observation.

    A cluster that has only warnings is healthy.
    """

    kind: str
    node_id: int | None
    text: str
    seconds: float | None = None
    is_warning: bool = False


def with_causes(
    problems: Iterable[ClusterProblem],
    reports: Mapping[int, NodeReport],
    known: Membership,
    leader_id: int,
) -> list[ClusterProblem]:
    """Add the degradations that `reports` name, and remove the problems that these explain."""
    problems = list(problems)
    views = _merged_views(reports, known)
    causes = _causes_of_members(views, problems)
    serious = {i: cause.kind for i, cause in causes.items() if not cause.is_warning}

    def is_explained(problem: ClusterProblem) -> bool:
        i, kind = problem.node_id or 0, problem.kind
        if kind in _LAGGING:
            return i in serious or serious.get(leader_id) in _DELAYS_MESSAGES
        if kind in ("no answer", "unreachable"):
            return serious.get(i) in _DELAYS_MESSAGES
        # A disk can stop the state machine. A late event loop explains no call of ten seconds.
        return (i, kind) in views and serious.get(i) in (kind, "disk")

    rest = [problem for problem in problems if not is_explained(problem)]
    absent = {p.node_id for p in rest if p.kind in ("no answer", "no leader", "not running")}
    named = absent | {i for i, kind in views if kind == "network"}
    links = {ends: p for ends, p in _bad_links(reports, known).items() if named.isdisjoint(ends)}
    for ends, link in links.items():
        for problem in [p for p in rest if p.kind in (*_LAGGING, "unreachable")]:
            if not link.is_warning and leader_id in ends and problem.node_id in ends - {leader_id}:
                link.node_id = problem.node_id
                rest.remove(problem)
    named |= serious.keys() | {p.node_id for p in rest if p.kind == "no contact"}
    for ends, link in _cut_links(reports, known) if leader_id else ():
        if named.isdisjoint(ends):
            links.setdefault(ends, link)
    clocks = [problem for (_, kind), problem in views.items() if kind == "clock"]
    found = [*causes.values(), *links.values(), *rest, *clocks, *_slow_cluster(reports)]
    return sorted(found, key=lambda problem: (problem.is_warning, problem.kind != "no leader"))


def _problem_of(event: ReportedEvent, node_id: int | None) -> ClusterProblem:
    kind = event.kind.removeprefix("warning: ")
    return ClusterProblem(kind, node_id, event.text, event.seconds, event.is_warning)


def _merged_views(
    reports: Mapping[int, NodeReport], known: Membership
) -> dict[tuple[int, str], ClusterProblem]:
    """Return the degradations of single members, by member and kind."""
    events = [e for report in reports.values() for e in report.degraded if e.number in known.peers]
    events.sort(key=lambda e: (e.number, not e.is_warning, e.seconds))  # the last one remains
    found = {(e.number, p.kind): p for e in events for p in [_problem_of(e, e.number)]}
    return {key: problem for key, problem in found.items() if problem.kind != "link"}


def _causes_of_members(
    views: Mapping[tuple[int, str], ClusterProblem], problems: list[ClusterProblem]
) -> dict[int, ClusterProblem]:
    causes: dict[int, ClusterProblem] = {}
    for kind in _KINDS:
        causes = {i: problem for (i, each), problem in views.items() if each == kind} | causes
    for problem in problems:
        # Only the member knows why its state machine waits, for example for disk space.
        cause = causes.get(problem.node_id or 0)
        if cause and cause.kind == problem.kind == "state machine":
            cause.text = problem.text
    return causes


def _bad_links(
    reports: Mapping[int, NodeReport], known: Membership
) -> dict[frozenset[int], ClusterProblem]:
    """Use one view only. Several views can each have another link of the same member."""
    views = ([e for e in r.degraded if e.kind.endswith("link")] for _, r in sorted(reports.items()))
    return {
        frozenset(i for i in known.peers if label_of(known, i) in e.text): _problem_of(e, None)
        for e in max(views, key=len, default=[])
    }


def _cut_links(
    reports: Mapping[int, NodeReport], known: Membership
) -> Iterator[tuple[frozenset[int], ClusterProblem]]:
    for (i, one), (j, other) in combinations(sorted(reports.items()), 2):
        if seconds := cut_seconds(one, other):
            text = (
                f"the link between {label_of(known, i)} and {label_of(known, j)} is cut"
                f"{direction(one, other, known)}, which can prevent an election: {CHECK_LINK}"
            )
            yield frozenset((i, j)), ClusterProblem("link", None, text, seconds, is_warning=True)


def _silence(sender: NodeReport, receiver: NodeReport) -> float:
    """Return the election timeouts for which no probe has arrived, although both nodes ran."""
    if not (
        sender.node_id in receiver.membership.peers and receiver.node_id in sender.membership.peers
    ):
        return 0
    age = receiver.last_probe_seconds.get(sender.node_id, float("inf"))
    return min(age, sender.probing_seconds, receiver.probing_seconds) / sender.election_timeout


def cut_seconds(one: NodeReport, other: NodeReport) -> float:
    """Return for how long a link has been cut in any direction, or 0."""
    silence = max(_silence(one, other), _silence(other, one))
    return silence * one.election_timeout if silence > CUT_TIMEOUTS else 0


def direction(one: NodeReport, other: NodeReport, known: Membership) -> str:
    """Return a remark if a link is cut in only one direction, and otherwise ""."""
    for a, b in ((one, other), (other, one)):
        if _silence(a, b) > CUT_TIMEOUTS and _silence(b, a) < RECENT_TIMEOUTS:
            ends = f"from {label_of(known, a.node_id)} to {label_of(known, b.node_id)}"
            return f" in the direction {ends}"
    return ""


def _slow_cluster(reports: Mapping[int, NodeReport]) -> Iterator[ClusterProblem]:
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
            yield ClusterProblem("slow cluster", None, text, is_warning=True)
            return
