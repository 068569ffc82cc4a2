"""Invariants of elections: terms, votes, and the changes of the membership that elects."""

from __future__ import annotations

from functools import lru_cache
from itertools import combinations

from raftify.core.confchange_codec import leave_joint
from raftify.core.election import CAMPAIGN_TRANSFER
from raftify.core.raw_node import describe_configuration
from raftify.core.types import INVALID_ID, Entry, Message, MessageType, Role
from raftify.errors import MalformedMessage
from raftify.node.loop.conf_changes import decode_change
from raftify.testing.invariants.base import (
    Invariant,
    LogInvariant,
    ObservedLogChange,
    VoterSets,
    has_majorities,
    is_conf_change,
    is_quorum,
    voter_sets,
)
from raftify.testing.simulation.observer import NodeView

# -- terms and votes -------------------------------------------------------------------------


#: Messages on which other nodes rely. The node must not return to an earlier term after them.
#: Rejections are not included: the term of a rejection may be lost in a crash.
_BINDING_MESSAGES = frozenset(
    {
        MessageType.REQUEST_VOTE,
        MessageType.REQUEST_VOTE_RESPONSE,
        MessageType.APPEND,
        MessageType.APPEND_RESPONSE,
        MessageType.SNAPSHOT,
        MessageType.HEARTBEAT,
    }
)
_VOTE_REQUESTS = frozenset({MessageType.REQUEST_VOTE, MessageType.REQUEST_PRE_VOTE})


class ElectionSafety(Invariant):
    """At most one leader can be elected in a given term (Raft paper, Figure 3 and section 5.2).

    A restarted process counts as another leader: it may not become leader of the same term again.
    """

    cites = "Raft paper §5.2"
    only_on_state_change = True

    def __init__(self) -> None:
        self._leaders: dict[int, tuple[int, int]] = {}

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None or core.role is not Role.LEADER:
            return
        if node.disk.hard_state.term < core.term:
            # A single voter becomes leader before its term is durable. It sends no messages until
            # then, so after a crash it may become leader of the same term again.
            return
        leader = (node.id, node.start_count)
        first_leader = self._leaders.setdefault(core.term, leader)
        if first_leader != leader:
            self.fail(
                f"term {core.term} has two leaders: node {first_leader[0]} (process "
                f"{first_leader[1]}) and node {leader[0]} (process {leader[1]})"
            )


class LeaderHasQuorumOfVotes(Invariant):
    """A new leader has received votes from a majority of the voters (Raft paper, section 5.2).

    In a joint configuration it needs a majority of both voter sets (thesis 4.3). The check counts
    the votes that the candidate received, and its own vote. It finds a wrong election immediately,
    even if no second leader or lost entry follows from it.
    """

    cites = "Raft paper §5.2, thesis 4.3"
    only_on_state_change = True

    def __init__(self) -> None:
        #: The voters, by the candidate, its process and its term.
        self._votes: dict[tuple[int, int, int], set[int]] = {}
        self._checked: dict[int, tuple[int, int]] = {}

    def on_receive(self, node: NodeView, message: Message) -> None:
        core, is_response = node.raft, message.msg_type is MessageType.REQUEST_VOTE_RESPONSE
        # A delayed vote of an older term does not count.
        if core is None or not is_response or message.reject or message.term != core.term:
            return
        self._votes.setdefault((node.id, node.start_count, core.term), set()).add(message.from_)

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None or core.role is not Role.LEADER:
            return
        election = (node.start_count, core.term)
        if self._checked.get(node.id) == election:
            return
        self._checked[node.id] = election
        voters = {node.id, *self._votes.get((node.id, *election), ())}
        if not is_quorum(core.tracker.conf, voters):
            self.fail(
                f"node {node.id} became leader at term {core.term} with votes only from "
                f"{sorted(voters)}, which are no quorum of "
                f"{describe_configuration(core.tracker.conf)}"
            )


class SingleVotePerTerm(Invariant):
    """A node votes for at most one candidate in a given term (Raft paper, section 5.2).

    This also applies across restarts. The check compares the vote in memory after each step, and
    all votes that leave the node. A vote request counts as a vote for the node itself.
    """

    cites = "Raft paper §5.2"
    only_on_state_change = True

    def __init__(self) -> None:
        self._sent_votes: dict[tuple[int, int], int] = {}
        self._votes: dict[int, tuple[int, int, int]] = {}

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        vote = (node.start_count, core.term, core.vote)
        before = self._votes.get(node.id)
        if before == vote:
            return
        self._votes[node.id] = vote
        if before is not None and before[:2] == vote[:2] and before[2] != INVALID_ID:
            self.fail(
                f"node {node.id} changed its vote in term {core.term} from node {before[2]} to "
                f"node {core.vote}"
            )

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.REQUEST_VOTE:
            candidate = node.id
        elif message.msg_type is MessageType.REQUEST_VOTE_RESPONSE and not message.reject:
            candidate = message.to
        else:
            return
        first = self._sent_votes.setdefault((node.id, message.term), candidate)
        if first != candidate:
            self.fail(
                f"node {node.id} voted for node {first} and then for node {candidate} in term "
                f"{message.term}"
            )


class VoteRequiresUpToDateLog(Invariant):
    """A node votes only for a candidate whose log is at least as up-to-date as its own.

    Raft paper, section 5.4.1: the log whose last entry has the later term is more up-to-date. If
    the terms are equal, the longer log is. The check compares the candidate's vote request with the
    log of the voter when the vote is sent. This finds a wrong vote immediately, even if no
    committed entry is lost.

    A vote is sent only after it is durable. By then the voter may already have received entries
    from the new leader, so nodes that have known a leader in the term are not checked.
    """

    cites = "Raft paper §5.4.1"

    def __init__(self) -> None:
        self._requests: dict[tuple[int, int], Message] = {}
        #: For each node the last term in which it knew the leader.
        self._leader_known_in: dict[int, int] = {}

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is not None and core.leader_id:
            self._leader_known_in[node.id] = core.term

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.REQUEST_VOTE:
            self._requests[node.id, message.term] = message
        elif message.msg_type is MessageType.REQUEST_VOTE_RESPONSE and not message.reject:
            request = self._requests.get((message.to, message.term))
            if request is not None:
                self._check(node, request)

    def _check(self, node: NodeView, request: Message) -> None:
        core = node.raft
        if (
            core is None
            or core.term != request.term
            or self._leader_known_in.get(node.id) == core.term
        ):
            return
        own = (core.raft_log.last_term(), core.raft_log.last_index())
        if own > (request.log_term, request.index):
            self.fail(
                f"node {node.id} voted for node {request.from_} in term {core.term}, whose log is "
                f"less up-to-date: it ends at index {request.index} (term {request.log_term}), the "
                f"log of node {node.id} ends at index {own[1]} (term {own[0]})"
            )


class VoteRejectedForCause(Invariant):
    """A node that has not voted yet does not reject a candidate with an up-to-date log.

    Raft paper, sections 5.2 and 5.4.1. Otherwise the cluster might never elect a leader.

    There is one exception, the election priority: if both logs end at the same entry, a node that
    can be elected itself may reject the candidate. This does not apply to the target of a leader
    transfer (thesis 3.10). Pre-votes are not checked, and neither are nodes that have known a
    leader in the term. A rejection is sent only after the term is durable. By then the node may
    know that it was removed, so the check uses the earlier state.

    A node also rejects each request of a lower term (section 5.1). That response looks the same, so
    the node is not checked against that candidate in its current term.
    """

    cites = "Raft paper §5.2, §5.4.1"

    def __init__(self) -> None:
        #: The receiver, its term and the sender of each request of a lower term.
        self._old_requests: set[tuple[int, int, int]] = set()
        self._requests: dict[tuple[int, int], Message] = {}
        self._leader_known_in: dict[int, int] = {}
        #: For each node that cannot be elected: the term since which this is the case.
        self._not_promotable_since: dict[int, int] = {}

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        if core.leader_id:
            self._leader_known_in[node.id] = core.term
        if core.promotable:
            self._not_promotable_since.pop(node.id, None)
        else:
            self._not_promotable_since.setdefault(node.id, core.term)

    def on_receive(self, node: NodeView, message: Message) -> None:
        term = node.raft.term if node.raft else 0
        if message.msg_type is MessageType.REQUEST_VOTE and message.term < term:
            self._old_requests.add((node.id, term, message.from_))

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.REQUEST_VOTE:
            self._requests[node.id, message.term] = message
        elif message.msg_type is MessageType.REQUEST_VOTE_RESPONSE and message.reject:
            request = self._requests.get((message.to, message.term))
            is_old = (node.id, message.term, message.to) in self._old_requests
            if request is not None and not is_old:
                self._check_rejection(node, request)

    def _check_rejection(self, node: NodeView, request: Message) -> None:
        core = node.raft
        if core is None or core.term != request.term or core.vote or core.leader_id:
            return
        if self._leader_known_in.get(node.id) == core.term:
            return
        own = (core.raft_log.last_term(), core.raft_log.last_index())
        candidate = (request.log_term, request.index)
        is_transfer_target = request.context == CAMPAIGN_TRANSFER
        not_promotable = self._not_promotable_since.get(node.id, core.term) < core.term
        if candidate > own or (candidate == own and (is_transfer_target or not_promotable)):
            self.fail(
                f"node {node.id} rejected node {request.from_} in term {core.term} without having "
                f"voted for another candidate: its own log ends at index {own[1]} (term {own[0]}), "
                f"that of the candidate at index {candidate[1]} (term {candidate[0]})"
            )


class NoVoteDuringLease(Invariant):
    """With `check_quorum`, a node ignores candidates for an election timeout after a heartbeat.

    Raft thesis 4.2.3 and 6.4.1: otherwise a removed node could disrupt the cluster, and a second
    leader could commit writes while the first one answers reads by its lease. The node must neither
    adopt the term of the request nor grant a pre-vote. The target of a leader transfer is exempt.
    """

    cites = "Raft thesis 4.2.3, 6.4.1"

    def __init__(self) -> None:
        #: For each node the request that it must ignore, its leader, and its number of messages.
        self._requests: dict[int, tuple[Message, int, int]] = {}

    def on_start(self, node: NodeView) -> None:
        self._requests.pop(node.id, None)

    def on_receive(self, node: NodeView, message: Message) -> None:
        core = node.raft
        self._requests.pop(node.id, None)
        if (
            message.msg_type in _VOTE_REQUESTS
            and message.context != CAMPAIGN_TRANSFER
            and core is not None
            and message.term > core.term
            and core.check_quorum
            and core.leader_id
            and core.election_elapsed < core.election_timeout
        ):
            self._requests[node.id] = (message, core.leader_id, len(core.msgs))

    def on_step(self, node: NodeView) -> None:
        if node.id not in self._requests or (core := node.raft) is None:
            return
        request, leader_id, sent = self._requests.pop(node.id)
        has_granted = any(
            m.msg_type is MessageType.REQUEST_PRE_VOTE_RESPONSE and not m.reject
            for m in core.msgs[sent:]
        )
        if has_granted or (core.term == request.term and core.role is Role.FOLLOWER):
            self.fail(
                f"node {node.id} did not ignore candidate {request.from_} of term {request.term} "
                f"during the lease of its leader {leader_id}"
            )


class LeaderIsVoter(Invariant):
    """Only a voter can be leader, and a removed leader steps down (Raft thesis 4.2.2)."""

    cites = "Raft thesis 4.2.2"
    only_on_state_change = True

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if (
            core is not None
            and core.role is Role.LEADER
            and node.id not in core.tracker.conf.voters
        ):
            self.fail(
                f"node {node.id} is leader of term {core.term}, but not a voter of "
                f"{describe_configuration(core.tracker.conf)}"
            )


class MonotonicTerm(Invariant):
    """The term of a node never decreases, not even across restarts (Raft paper, Figure 2).

    After a restart, the term must not be lower than the last durable term, nor lower than the term
    of any message on which other nodes rely.
    """

    cites = "Raft paper §5.1"
    only_on_state_change = True

    def __init__(self) -> None:
        self._term: dict[int, int] = {}
        self._durable: dict[int, int] = {}
        self._sent: dict[int, int] = {}

    def on_start(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        min_term = max(self._durable.get(node.id, 0), self._sent.get(node.id, 0))
        if core.term < min_term:
            self.fail(
                f"node {node.id} restarted with term {core.term}, but had already reached term "
                f"{min_term}"
            )
        self._term[node.id] = core.term

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        before = self._term.get(node.id, 0)
        if core.term != before:
            if core.term < before:
                self.fail(f"the term of node {node.id} decreased from {before} to {core.term}")
            self._term[node.id] = core.term
        durable = node.disk.hard_state.term
        known = self._durable.get(node.id, 0)
        if durable < known:
            self.fail(f"the term on the disk of node {node.id} decreased from {known} to {durable}")
        self._durable[node.id] = durable

    def on_send(self, node: NodeView, message: Message) -> None:
        kind = message.msg_type
        if kind in _BINDING_MESSAGES and not message.reject:
            self._sent[node.id] = max(message.term, self._sent.get(node.id, 0))


# -- membership changes ----------------------------------------------------------------------


class OneChangeAtATime(LogInvariant):
    """A leader proposes a membership change only after it has applied the previous one.

    Raft thesis 4.1: only the quorums of consecutive configurations are guaranteed to overlap. With
    two pending changes, a cluster could grow from three to five voters, and a quorum of each
    configuration could act without the other. A new leader may find several changes of earlier
    leaders in its log. It must apply all of them before it proposes one.
    """

    cites = "Raft thesis 4.1"

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        core, log = node.raft, step.log
        if core is None or core.role is not Role.LEADER:
            return
        for index in range(step.first_changed, log.last + 1):
            entry = log.entry(index)
            if not is_conf_change(entry) or log.term(index) != core.term:
                continue
            for before in range(max(core.raft_log.applied + 1, log.first), index):
                if is_conf_change(log.entry(before)):
                    self.fail(
                        f"node {node.id}, leader of term {core.term}, proposed a membership change "
                        f"at index {index} before it had applied the change at index {before}"
                    )


class ConfChangeAfterCommitInTerm(LogInvariant):
    """A leader proposes a membership change only after it has committed an entry of its term.

    Raft thesis 4.1 with the correction of 2015 (raft-dev, "bug in single-server membership
    changes"). Before, the leader may not know a committed change, and its quorums may not overlap
    with those of that configuration. Proposals to leave a joint configuration are excluded: there
    is only one possible next configuration, and its quorums overlap with those of the joint one.
    """

    cites = "Raft thesis 4.1, erratum"

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        log, term = step.log, step.leader_of
        if not term or log.term(step.committed_before) in (None, term):
            return
        for index in range(step.first_changed, log.last + 1):
            entry = log.entry(index)
            if entry is not None and log.term(index) == term and _starts_change(entry):
                self.fail(
                    f"node {node.id}, leader of term {term}, proposed a membership change at index "
                    f"{index} before it had committed an entry of its term: its commit index is "
                    f"{step.committed_before} (term {log.term(step.committed_before)})"
                )


def _starts_change(entry: Entry) -> bool:
    if not is_conf_change(entry):
        return False
    try:
        return not leave_joint(decode_change(entry))
    except MalformedMessage:
        return False


class ConfigurationFollowsLog(LogInvariant):
    """The active configuration of a node follows from its committed log.

    Raft thesis 4.1 and 5.1 (a snapshot contains the configuration of its index); decision
    "Membership before apply". The configuration must be that of an index between the delivered
    index and the commit index. After a restart it can be ahead of the delivered index, because it
    is persisted.

    A node that does not belong to its configuration is not checked: a node whose removal was
    confirmed by the others records it without the entry, so that it knows it after a restart.
    """

    cites = "Raft thesis 4.1, 5.1"
    only_on_state_change = True

    def on_configuration(self, node: NodeView) -> None:
        """Compare the active configuration with those that follow from the committed entries."""
        core = node.raft
        if core is None:
            return
        conf, log = core.tracker.conf, core.raft_log
        configurations = self.tracker.committed.configurations
        members = {*conf.voters.ids(), *conf.learners}
        if log.committed > configurations.last_index or node.id not in members:
            return
        first, last = configurations.position(log.applied), configurations.position(log.committed)
        if conf not in configurations.sequence[first : last + 1]:
            expected = " or ".join(
                map(describe_configuration, configurations.sequence[first : last + 1])
            )
            self.fail(
                f"node {node.id} has {describe_configuration(conf)}, but its log results in "
                f"{expected} between the delivered index {log.applied} and the commit index "
                f"{log.committed}"
            )


class QuorumOverlap(LogInvariant):
    """Each quorum of a configuration overlaps with each quorum of the next one.

    Raft thesis 4.1 and 4.3; also for joint configurations. The check computes the configurations
    from the committed entries.
    """

    cites = "Raft thesis 4.1, 4.3"

    def __init__(self) -> None:
        self._checked = 0

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        sequence = self.tracker.committed.configurations.sequence
        for position in range(max(self._checked, 1), len(sequence)):
            before, after = sequence[position - 1], sequence[position]
            if not overlap(voter_sets(before), voter_sets(after)):
                self.fail(
                    f"a quorum of {describe_configuration(before)} does not overlap with a quorum "
                    f"of the next configuration, {describe_configuration(after)}"
                )
        self._checked = len(sequence)


@lru_cache(maxsize=4096)
def overlap(before: VoterSets, after: VoterSets) -> bool:
    """Return True if all quorums of `before` and `after` overlap. Tries all sets of voters."""
    voters = frozenset[int]().union(*before, *after)
    subsets = (set(ids) for size in range(len(voters) + 1) for ids in combinations(voters, size))
    return not any(has_majorities(before, s) and has_majorities(after, voters - s) for s in subsets)
