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

Invariants:

- A node of another cluster never counts as a member, even at the address of one.
- `has_leader` is True if the leader answers or is heard. It is False if so many voters have no
  leader that the rest is no majority. Otherwise it is None: unknown.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from raftify.core.types import Role
from raftify.errors import PeerRejected, PeerUnreachable, PermissionDenied, RaftifyError
from raftify.errors.text import short_line
from raftify.monitoring.links import RECENT_TIMEOUTS
from raftify.peers import Membership, label_of
from raftify.wire.report import NodeReport

#: A member has caught up if it has applied all entries that were committed this many seconds ago.
#: A limit in entries would be too high for an idle cluster, or too low for a busy one.
_MAX_LAG_SECONDS: Final = 1.0
_MAX_EVENTS: Final = 50
#: The values of `NodeReport.security`, the weakest first.
_SECURITY: Final = ("insecure", "loopback", "signed", "secret", "tls")
_NO_RESPONSE: Final = PeerUnreachable("no response yet")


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
        if not needed <= self._results.keys():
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


def _same_cluster(one: NodeReport, other: NodeReport) -> bool:
    """Return False if the two nodes certainly belong to different clusters."""
    fingerprints = {one.cluster_fingerprint, other.cluster_fingerprint} - {""}
    return one.cluster_id == other.cluster_id and len(fingerprints) < 2
