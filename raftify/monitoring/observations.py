"""Observations: the latest responses of a cluster, and the facts that follow. It does no I/O.

An operator needs the status most when there is no leader, so no node can compute it. The caller
asks each node for its `NodeReport` (`poller.py`), and `Observations` keeps the latest report or
error of each address. It also keeps the last elections and membership changes. Only `record` and
`forget_responses` change this state.

The *seeds* are the addresses that the user has given. The cluster with the most seeds is selected,
and the newest membership in its reports names the further addresses.

The caller's own network can be the fault. Example: the calls to node 3 fail from time 10 on. At
time 11, the leader reports a message of node 3 that is 0.1 s old. So node 3 still runs: it *is
heard*. If the last message were from time 9.9, node 3 could be down. Such a decision can need a
second poll, so `is_complete` tells the poller when the first status is reliable.

A member *is behind* if it has not applied an entry that the leader had committed about a second
ago.

Two normal events look like an outage for a moment: the first start of a cluster (`is_starting`),
and a transfer of the leadership (`is_changing_leader`). Both have a time limit.

`find_links` compares the reports of both ends of each link. `ClusterStatus` is the result that
`diagnosis.py` derives from all these facts.

Invariants:

- A node of another cluster never counts as a member, even at the address of one.
- `has_leader` is True if the leader answers or is heard. It is False if so many voters have no
  leader that the rest is no majority. Otherwise it is None: unknown.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations
from math import inf
from statistics import median_low
from typing import Final

from raftify.core.types import Role
from raftify.errors import PeerRejected, PeerUnreachable, PermissionDenied, RaftifyError
from raftify.errors.text import short_line
from raftify.settings.peers import Membership, Peer, label_of
from raftify.storage.log_state import BOOTSTRAP_TERM
from raftify.wire.report import NodeReport, Problem, ProblemKind

#: A member has caught up if it has applied all entries that were committed this many seconds ago.
#: A limit in entries would be too high for an idle cluster, or too low for a busy one.
_MAX_LAG_SECONDS: Final = 1.0
#: Seconds that suffice for new nodes to create a cluster.
_START_SECONDS: Final = 10.0
#: More elections than this in `_RECENT_SECONDS` are no planned transfers.
_MAX_TRANSFERS: Final = 5
_RECENT_SECONDS: Final = 10.0
_MAX_EVENTS: Final = 50
#: The values of `NodeReport.security`, the weakest first.
_SECURITY: Final = ("insecure", "loopback", "signed", "secret", "tls")
_NO_RESPONSE: Final = PeerUnreachable("no response yet")

#: The reports do not show why a link fails. The log of a member has the error of its connection.
CHECK_LINK: Final = "read the logs of these members"
#: A message that is younger than this many election timeouts shows that its sender runs. A node
#: sends one probe in each election timeout.
RECENT_TIMEOUTS: Final = 2.5
#: Election timeouts without a probe after which a link counts as cut.
CUT_TIMEOUTS: Final = 5
#: A warning of these kinds describes a fault that has ended, and that can happen again.
_PAST_FAULTS: Final = (ProblemKind.FAILED_ENTRY, ProblemKind.METHOD, ProblemKind.EVENT_LOOP)


@dataclass(slots=True)
class Observations:
    """The latest responses of a cluster. Times are seconds on a monotonic clock."""

    seeds: Sequence[str]
    #: Nodes with another `Config.cluster_id` belong to another cluster. Empty: any.
    cluster_id: str = ""
    #: The report with the newest membership. It remains when its node stops.
    _newest: NodeReport | None = None
    #: By address: when the last call ended, and its report or error.
    _results: dict[str, tuple[float, NodeReport | RaftifyError]] = field(default_factory=dict)
    #: By address: when the call for its report began, and since when all calls have failed.
    _asked: dict[str, float] = field(default_factory=dict)
    _failed: dict[str, float] = field(default_factory=dict)
    #: The times and commit indexes of the leader's recent reports. The first pair is about
    #: `_max_lag` old, and the members must have applied its index.
    _commits: deque[tuple[float, int]] = field(default_factory=deque)
    #: The time and the text of each event, by its kind and its term or log index.
    _events: dict[tuple[str, int], tuple[float, str]] = field(default_factory=dict)
    #: Since when the reports look like those of a transfer of the leadership; otherwise infinite.
    _change_start: float = inf

    @property
    def membership(self) -> Membership:
        """The newest membership that a member has reported."""
        return self._newest.membership if self._newest else Membership()

    @property
    def reported_cluster_id(self) -> str:
        """The `Config.cluster_id` of the selected cluster; empty before the first report."""
        return self._newest.cluster_id if self._newest else ""

    def addresses(self) -> set[str]:
        """Return the addresses to ask."""
        return {*self.seeds, *(peer.address for peer in self.membership.peers.values())}

    def record(
        self, address: str, result: NodeReport | RaftifyError, now: float, duration: float = 0.0
    ) -> None:
        """Record the report of the node at `address`, or why there is none.

        The call has taken `duration` seconds.
        """
        if not isinstance(result, RaftifyError):
            self._asked[address] = now - duration
            self._failed.pop(address, None)
        else:
            self._failed.setdefault(address, now)
        self._results[address] = now, result
        chosen = self._choose_cluster()
        if chosen and not (self._newest and _same_cluster(chosen, self._newest)):
            self._newest = chosen  # the first responses, or the cluster was recovered
            self._commits.clear()
            self._events.clear()
            for each in [*self._results]:
                self._use_report(each)
        else:
            self._use_report(address)
        self._change_start = min(self._change_start, now) if self._looks_like_transfer() else inf

    def _looks_like_transfer(self) -> bool:
        """Return True if the members do not agree on a leader, although none of them has failed.

        A failure shows as a member that does not answer, has restarted, or has had no message or no
        leader for an election timeout.
        """
        reports = self.reports().values()
        for each in reports:
            contacts = (age for age in each.last_contact_seconds.values() if age is not None)
            silence = max(min(contacts, default=inf), each.without_leader_seconds or 0)
            if silence > each.election_timeout or not each.leader_changes:
                return False
        agree = self.leader() and len({(each.term, each.leader_id) for each in reports}) == 1
        return not agree and len(reports) == len(self.membership.peers) > 1

    def is_changing_leader(self, now: float) -> bool:
        """Return True during a transfer of the leadership, unless it takes too long.

        The reports are of different moments, so they contradict each other until the next poll.
        Many transfers in a row do not count, because calls can then time out.
        """
        ages = (now - time for time, kind, _ in self.events() if kind == "election")
        is_rare = sum(age < _RECENT_SECONDS for age in ages) <= _MAX_TRANSFERS
        return is_rare and 0 <= now - self._change_start < 2 * self._max_lag()

    def is_starting(self) -> bool:
        """Return True while nodes that have just started create a cluster.

        A new node beside a silent address can be a lost disk. So if no member is known, all
        addresses must answer.
        """
        reports = self.all_reports()
        return (
            bool(self.reports() or not (self._newest or self.all_errors()))
            and all(self.has_wanted_id(each) and _is_young(each) for each in reports)
            and any(not each.leader_id for each in reports)
            and any((each.without_leader_seconds or 0) < _START_SECONDS for each in reports)
        )

    def is_refused(self) -> bool:
        """Return True if each seed rejects the caller, or has another `cluster_id`.

        The caller's arguments are then wrong, so waiting does not help.
        """
        return all(
            isinstance(result, PeerRejected | PermissionDenied)
            or (isinstance(result, NodeReport) and not self.has_wanted_id(result))
            for result in map(self.result_at, self.seeds)
        )

    def _choose_cluster(self) -> NodeReport | None:
        """Return a report of the cluster with the most seeds. The first seed breaks a tie."""
        reports = [
            r
            for r in map(self.result_at, self.seeds)
            if isinstance(r, NodeReport) and r.membership.peers and self.has_wanted_id(r)
        ]
        return max(reports, key=lambda r: sum(_same_cluster(r, o) for o in reports), default=None)

    def has_wanted_id(self, report: NodeReport) -> bool:
        """Return True if the `cluster_id` of `report` is the one that the user has asked for."""
        return self.cluster_id in ("", report.cluster_id)

    def _use_report(self, address: str) -> None:
        """Take the membership, the commit index and the events from the report of `address`."""
        result = self.report_at(address)
        if result is None or not result.membership.peers:
            return
        now = self._results[address][0]
        if result.membership.index > self.membership.index:
            self._newest = result
        self._results = {a: self._results[a] for a in self.addresses() & self._results.keys()}
        if result is self.leader():
            self._commits.append((now, result.committed))
            while len(self._commits) > 1 and self._commits[1][0] <= now - self._max_lag():
                self._commits.popleft()
        for event in result.events:
            # Keep the earliest time, because a node that was down sees an event late.
            key = event.kind, event.number
            seen = now - event.seconds, short_line(event.text)
            self._events[key] = min(seen, self._events.get(key, seen))
        self._events = dict(sorted(self._events.items(), key=lambda e: e[1])[-_MAX_EVENTS:])

    def forget_responses(self) -> None:
        """Keep only the members and the events, after a gap in the observation."""
        self._results = {}
        self._commits = deque()
        self._asked = {}
        self._failed = {}

    def all_reports(self) -> list[NodeReport]:
        """Return the latest reports, also those of non-members and of other clusters."""
        return [result for _, result in self._results.values() if isinstance(result, NodeReport)]

    def all_errors(self) -> dict[str, RaftifyError]:
        """Return the error of each address whose latest call has failed."""
        return {
            a: error for a, (_, error) in self._results.items() if isinstance(error, RaftifyError)
        }

    def time_of(self, report: NodeReport) -> float:
        """Return when one of the current reports arrived."""
        return next(time for time, result in self._results.values() if result is report)

    def events(self) -> list[tuple[float, str, str]]:
        """Return time, kind and text of the elections and membership changes, oldest first."""
        return [(time, kind, text) for (kind, _), (time, text) in self._events.items()]

    def result_at(self, address: str) -> NodeReport | RaftifyError:
        """Return the latest report or error of `address`."""
        return self._results[address][1] if address in self._results else _NO_RESPONSE

    def report_at(self, address: str) -> NodeReport | None:
        """Return the report of `address`, unless its call failed or it is of another cluster."""
        result = self.result_at(address)
        if isinstance(result, RaftifyError) or self._newest is None:
            return None
        return result if _same_cluster(result, self._newest) else None

    def reports(self) -> dict[int, NodeReport]:
        """Return the reports of the members that answer, by id."""
        found = map(self.report_at, sorted(self._results, key=lambda a: self._results[a][0]))
        return {r.node_id: r for r in found if r and r.node_id in self.membership.peers}

    def leader(self) -> NodeReport | None:
        """Return the report of the leader, unless a member knows a later leader."""
        reports = self.reports().values()
        term = max((r.term for r in reports if r.leader_id), default=0)
        return next((r for r in reports if r.role is Role.LEADER and r.term == term), None)

    def leader_id(self) -> int:
        """Return the id of the leader, also if only other members reach it; 0 if none is known."""
        if leader := self.leader():
            return leader.node_id
        reports = self.reports()
        latest = max(reports.values(), key=lambda r: (r.term, r.leader_id), default=None)
        i = latest.leader_id if latest else 0
        return i if i not in reports and self.is_heard(i, probes=False) else 0

    def has_leader(self) -> bool | None:
        """Return the value of `ClusterStatus.has_leader`."""
        if self.leader_id():
            return True
        reports, conf = self.reports(), self.membership.conf_state
        # A member whose leader answers, but does not lead, has no leader either.
        without = {i for i, r in reports.items() if not r.leader_id or r.leader_id in reports}
        without |= {i for i in self.membership.peers if i not in reports and self.is_emptied(i)}
        halves = (set(voters) for voters in (conf.voters, conf.voters_outgoing) if voters)
        return False if any(2 * len(v - without) <= len(v) for v in halves) else None

    def _recent_contacts(self, node_id: int, *, probes: bool = True) -> Iterator[float]:
        """Yield the times of the recent messages from `node_id` that the reports name.

        A report has only ages, and was created at some moment of its call. So each time is the
        earliest possible one.

        Args:
            probes: count health probes, too. They also arrive from a member whose disk is slow, but
                they do not show that their sender leads.
        """
        for address, asked in self._asked.items():
            if (report := self.report_at(address)) is None:
                continue
            limit = RECENT_TIMEOUTS * max(report.election_timeout, _MAX_LAG_SECONDS)
            probe = report.last_probe_seconds.get(node_id) if probes else None
            for age in (report.last_contact_seconds.get(node_id), probe):
                if age is not None and age < limit:
                    yield asked - age

    def is_heard(self, node_id: int, *, probes: bool = True) -> bool:
        """Return True if a member has sent a message after the calls to it began to fail.

        A recent message from before is no proof: the member may have stopped a moment ago.
        """
        peer = self.membership.peers.get(node_id)
        failed = self._failed.get(peer.address) if peer else None
        contacts = self._recent_contacts(node_id, probes=probes)
        return failed is not None and any(at > failed for at in contacts)

    def is_complete(self, now: float) -> bool:
        """Return True if enough responses have arrived for a first status."""
        reports, peers = self.reports(), self.membership.peers
        # Wait for all seeds: the slowest can belong to another cluster.
        needed = {*self.seeds, *(peer.address for i, peer in peers.items() if i not in reports)}
        if not needed <= self._results.keys() or self.is_changing_leader(now):
            return False
        # A short freeze of this machine or of the members ends all calls at once. So a member
        # counts as not answering only after its second failed call.
        if any(self._failed.get(address) == self._results[address][0] for address in needed):
            return False
        silent = (i for i, p in peers.items() if i not in reports and p.address in self._failed)
        for i in silent:
            probes = all(report.leader_id != i for report in reports.values())
            if [*self._recent_contacts(i, probes=probes)] and not self.is_heard(i, probes=probes):
                return False  # the next reports show whether it has stopped
        # A member that seems to be behind gets `_max_lag` to apply the entries.
        if self.leader() is None or not any(map(self.is_behind, reports.values())):
            return True
        return now - self._commits[0][0] >= self._max_lag()

    def _max_lag(self) -> float:
        """Return the seconds in which a member must apply an entry, including two usual flushes."""
        flushes = [report.health.disk_seconds or 0 for report in self.reports().values()]
        return _MAX_LAG_SECONDS + 2 * median_low(flushes or [0])

    def is_behind(self, report: NodeReport) -> bool:
        """Return True if a member has not applied an entry within `_max_lag` after its commit."""
        return bool(self._commits) and report.applied < self._commits[0][1]

    def security(self) -> str | None:
        """Return the weakest `NodeReport.security` of the members that answer."""
        found = {report.security for report in self.reports().values()}
        return next((name for name in _SECURITY if name in found), None)

    def seconds_since_change(self, now: float) -> float | None:
        """Return the age of the last membership change, if a report names one."""
        ages = (now - time for time, kind, _ in self.events() if kind == "membership")
        return min(ages, default=None)

    def joining_ids(self) -> list[int]:
        """Return the ids of the new nodes that have not caught up yet, as the leader knows them."""
        leader = self.leader()
        peers = leader.membership.peers.values() if leader else ()
        return [peer.node_id for peer in peers if peer.is_joining]

    def is_emptied(self, node_id: int) -> bool:
        """For a member without a report: return True if a new node answers at its address.

        The machine has then started with an empty data directory.
        """
        return self.report_at(self.membership.address_of(node_id)) is not None

    def label(self, node_id: int) -> str:
        """Return the machine name and the id of a member, for messages."""
        return label_of(self.membership, node_id)


def _is_young(report: NodeReport) -> bool:
    """Return True if a node has no entry of any leader, or has just got the first leader."""
    if not report.leader_id:
        return report.last_term in (0, BOOTSTRAP_TERM)
    is_recent = all(event.seconds < _START_SECONDS for event in report.events)
    return report.term == BOOTSTRAP_TERM + 1 and is_recent


def _same_cluster(one: NodeReport, other: NodeReport) -> bool:
    """Return False if the two nodes certainly belong to different clusters."""
    fingerprints = {one.cluster_fingerprint, other.cluster_fingerprint} - {""}
    return one.cluster_id == other.cluster_id and len(fingerprints) < 2


# -- links -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LinkState:
    """The state of the link between two members. The defaults describe a good link.

    Each member sends a *health probe* to each other member once in each election timeout. A link is
    *cut* if no probe has arrived in at least one direction for more than five election timeouts.

    A single report cannot show that a link is cut. If node 2 gets no probes from node 3, node 3 may
    be down. But if node 3 reports that it has been sending probes, the network has lost them. So
    `find_links` compares the reports of both ends. A link to a member without a report never counts
    as cut.

    Example: node 2 has had no probe from node 3 for eight election timeouts, and node 3 had one
    from node 2 a moment ago. Both nodes have run for longer. The link is cut in the direction from
    3 to 2.

    A link that works, but is slow or loses messages, is found by the members themselves
    (`features/probes.py`). `degradation` has their `Problem`.
    """

    #: For how long no probes have arrived in at least one direction; 0 if the link is not cut.
    cut_seconds: float = 0.0
    #: The ids of the sender and the receiver, if the link is cut in only this direction.
    cut_direction: tuple[int, int] | None = None
    #: One end has no leader, and has had no Raft message from the other end since it lost its
    #: leader. For two voters, this shows that they cannot vote for each other.
    is_silent_without_leader: bool = False
    #: The problem, if the members find that the link is slow or loses messages.
    degradation: Problem | None = None

    def describe_direction(self, known: Membership) -> str:
        """Return a remark for a message if only one direction is cut, and otherwise ""."""
        if self.cut_direction is None:
            return ""
        sender, receiver = (label_of(known, node_id) for node_id in self.cut_direction)
        return f" in the direction from {sender} to {receiver}"


#: The links by the ids of their two ends.
Links = Mapping[frozenset[int], LinkState]


def find_links(reports: Mapping[int, NodeReport]) -> Links:
    """Return the link of each pair of `reports`, and each degraded link, ordered by their ids."""
    links = {
        frozenset((i, j)): _compare(one, other)
        for (i, one), (j, other) in combinations(sorted(reports.items()), 2)
    }
    # Use the view of only one member. With a bad network of node 3, one view can name the link
    # 1-3 and another view the link 2-3. Together they would show one fault as two.
    views = (
        [problem for problem in report.degraded if problem.kind is ProblemKind.LINK]
        for _, report in sorted(reports.items())
    )
    for problem in max(views, key=len, default=[]):
        ends = frozenset((problem.node_id or 0, problem.other_id or 0))
        links[ends] = replace(links.get(ends, LinkState()), degradation=problem)
    return {ends: links[ends] for ends in sorted(links, key=sorted)}


def _compare(one: NodeReport, other: NodeReport) -> LinkState:
    forward, back = _probe_silence(one, other), _probe_silence(other, one)
    silence = max(forward, back)
    direction = None
    if forward > CUT_TIMEOUTS and back < RECENT_TIMEOUTS:
        direction = one.node_id, other.node_id
    elif back > CUT_TIMEOUTS and forward < RECENT_TIMEOUTS:
        direction = other.node_id, one.node_id
    return LinkState(
        cut_seconds=silence * one.election_timeout if silence > CUT_TIMEOUTS else 0.0,
        cut_direction=direction,
        is_silent_without_leader=_lacks_messages(one, other) or _lacks_messages(other, one),
    )


def _probe_silence(sender: NodeReport, receiver: NodeReport) -> float:
    """Return the election timeouts for which no probe has arrived, although both nodes ran."""
    if not (
        sender.node_id in receiver.membership.peers and receiver.node_id in sender.membership.peers
    ):
        return 0  # nodes exchange probes only with the members that they know
    age = receiver.last_probe_seconds.get(sender.node_id, float("inf"))
    return min(age, sender.probing_seconds, receiver.probing_seconds) / sender.election_timeout


def _lacks_messages(sender: NodeReport, receiver: NodeReport) -> bool:
    """Return True if `receiver` has had no message from `sender` since it lost its leader."""
    age = receiver.last_contact_seconds.get(sender.node_id)
    return any(
        age is None or age > (problem.seconds or 0)
        for problem in receiver.problems
        if problem.kind is ProblemKind.LEADER
    )


# -- the status ------------------------------------------------------------------------------


@dataclass(slots=True)
class ClusterStatus:
    """The state of a cluster, as `raftify-cli status` and the console show it.

    The names of the fields are the keys in the JSON of `status`, so scripts depend on them.

    `has_leader` is True if the leader answers, or if a member that answers receives its messages.
    It is False if so many voters have no leader that the rest is no majority, also during the
    election after a failure. Otherwise it is None: unknown. `leader_id` is 0 unless it is True.

    `security` is the weakest `NodeReport.security` of the members that answer. `has_digest` is
    False if the state machine of one of them lacks `digest`, so that its state is not compared.
    `joins` says how far each join is that makes progress. Such a join is no problem.
    `cluster_version` is the highest one that a member has reached; None if that is unknown.
    """

    healthy: bool
    cluster_id: str
    has_leader: bool | None
    leader_id: int
    problems: list[Problem]
    members: list[MemberStatus]
    security: str | None = None
    has_digest: bool = True
    joins: list[str] = field(default_factory=list)
    cluster_version: int | None = None

    def label(self, node_id: int | None) -> str:
        """Return the machine name and the id of a member, for messages."""
        peers = {m.node_id: Peer(m.node_id, m.address, name=m.name) for m in self.members}
        return label_of(Membership(peers=peers), node_id or 0)

    def further_lines(self) -> list[tuple[str, str]]:
        """Return the label and the text of each line between the problems and the members."""
        lines = [("join", text) for text in self.joins]
        if self.cluster_version is not None:
            text = f"the cluster is at version {self.cluster_version}"
            if self.has_one_release():
                text += f", and each member has {self.members[0].release()}"
            lines.append(("release", text))
        return lines

    def has_one_release(self) -> bool:
        """Return True if `further_lines` names the release of all members."""
        releases = {member.release() for member in self.members}
        return len(releases) == 1 and None not in releases

    def public_text(self, problem: Problem) -> str:
        """Return a general text for a problem whose own text can quote data, and otherwise ""."""
        if problem.kind is ProblemKind.STATE_MACHINE:
            return f"the state machine of {self.label(problem.node_id)} has failed or is blocked"
        if not isinstance(problem.kind, ProblemKind):
            return f"{self.label(problem.node_id)} has a problem of the kind `{problem.kind}`"
        return ""


@dataclass(slots=True)
class MemberStatus:
    """One row of the table of members in `raftify-cli status`. An unknown value is None."""

    node_id: int
    address: str
    name: str
    role: str = "no answer"
    error: str | None = None
    term: int | None = None
    last_contact_seconds: float | None = None
    compacted_index: int | None = None
    applied: int | None = None
    committed: int | None = None
    last_index: int | None = None
    lag: int | None = None
    data_bytes: int | None = None
    snapshot_age_seconds: float | None = None
    version: str | None = None
    certificate_days_left: float | None = None
    disk_seconds: float | None = None
    loop_seconds: float | None = None
    round_trip_seconds: float | None = None
    machine_version: int | None = None
    entry_classes_hash: str | None = None

    def release(self) -> str | None:
        """Return the version and the hash of the entry classes, such as "2/1a2b3c4d"."""
        parts = self.machine_version, self.entry_classes_hash
        return "/".join(str(part) for part in parts if part) or None


def is_past_fault(problem: Problem) -> bool:
    """Return True if the age of `problem` is that of its last occurrence, and not of its start."""
    return problem.kind in _PAST_FAULTS and problem.is_warning and not problem.is_degradation


def time_label(problem: Problem) -> str:
    """Return the words before the time of `problem`."""
    return "last at" if is_past_fault(problem) else "since"
