"""Explains why a member, the leader or the whole cluster sends no report. It does no I/O.

A call can fail because the node is down, because it refuses the caller, or because the caller's own
network is broken. Each cause needs another next step. Example: the calls to node 3 fail. If the
leader still receives its messages, the problem is "this machine cannot reach node 3". Otherwise it
is "node 3 does not answer".

Without a leader, the first question is whether a majority of the voters runs. A voter is *in reach*
if it answers the caller, or if another member receives its messages. Example: of three voters, only
node 3 is in reach. The problem is then "no majority". The other two can still run behind a broken
link, and have a leader. So the text names both cases, and `has_leader` stays unknown.

A node can also answer without being the expected member: it has an empty data directory, or it
belongs to another cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from raftify.errors import (
    CertificateRejected,
    DeadlineExceeded,
    PeerRejected,
    PeerUnreachable,
    RaftifyError,
)
from raftify.monitoring.cluster_status import MemberStatus
from raftify.monitoring.links import CUT_TIMEOUTS
from raftify.monitoring.observations import Observations
from raftify.wire.problem import Problem, ProblemKind
from raftify.wire.report import NodeReport


def absence(observed: Observations, node_id: int, seconds: float | None) -> Problem:
    """Return the problem of a member that has sent no report."""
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
    """Return why no leader is known: too few voters, an absent leader, or no election."""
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
        return f"{text}If the data is lost, follow docs/runbooks/lost-majority.md"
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
