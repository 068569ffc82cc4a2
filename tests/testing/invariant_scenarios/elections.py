"""Scenarios for the invariants of elections, terms and votes."""

from __future__ import annotations

import re

from raftify.core.election import CAMPAIGN_TRANSFER
from raftify.core.types import ConfState, HardState, Message, MessageType, Role
from raftify.testing.invariants.base import Invariant
from raftify.testing.invariants.elections import (
    ElectionSafety,
    LeaderHasQuorumOfVotes,
    LeaderIsVoter,
    MonotonicTerm,
    NoVoteDuringLease,
    SingleVotePerTerm,
    VoteRequiresUpToDateLog,
)
from tests.support.core.views import FakeNode, at
from tests.testing.invariant_scenarios.base import receive_votes, set_configuration, valid, violates


@valid(ElectionSafety)
def one_leader_per_term(invariant: Invariant) -> None:
    one, two = FakeNode(1).lead(2), FakeNode(2)
    for node in (one, two, one):
        invariant.on_step(node)
    two.lead(3)
    invariant.on_step(two)
    # The old leader may not know yet that there is a later term.
    invariant.on_step(one)


@valid(ElectionSafety)
def single_voter_crashes_before_its_term_is_durable(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    node.disk.hard_state = HardState(1)
    invariant.on_step(node)
    node.start_count = 2
    invariant.on_step(node.lead(2))


@violates(ElectionSafety, "term 2 has two leaders")
def two_leaders_in_a_term(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).lead(2))
    invariant.on_step(FakeNode(2).lead(2))


@violates(ElectionSafety, "process 2")
def leader_restarts_and_leads_the_same_term(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    invariant.on_step(node)
    node.start_count = 2
    invariant.on_step(node)


@valid(LeaderHasQuorumOfVotes)
def elected_by_two_of_three(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    receive_votes(invariant, node, (2,))
    # A vote of the previous term does not count.
    late = Message(MessageType.REQUEST_VOTE_RESPONSE, from_=3, to=1, term=1)
    invariant.on_receive(node, late)
    invariant.on_step(node.lead(2))


@valid(LeaderHasQuorumOfVotes)
def elected_by_both_voter_sets(invariant: Invariant) -> None:
    node = set_configuration(FakeNode(1).follow(2), (1, 4, 5), (1, 2, 3))
    receive_votes(invariant, node, (2, 5))
    invariant.on_step(node.lead(2))
    # Votes are checked only at the election, not after a later membership change.
    invariant.on_step(set_configuration(node, (1, 4, 5, 6, 7)))


@valid(LeaderHasQuorumOfVotes)
def single_voter_elects_itself(invariant: Invariant) -> None:
    invariant.on_step(set_configuration(FakeNode(1), (1,)).lead(2))


@violates(LeaderHasQuorumOfVotes, re.escape("with votes only from [1, 4, 5]"))
def elected_only_by_the_incoming_voters(invariant: Invariant) -> None:
    node = set_configuration(FakeNode(1).follow(2), (1, 4, 5), (1, 2, 3))
    receive_votes(invariant, node, (4, 5))
    invariant.on_step(node.lead(2))


@violates(LeaderHasQuorumOfVotes, re.escape("with votes only from [1, 4, 5]"))
def elected_by_non_voters(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    receive_votes(invariant, node, (4, 5))
    invariant.on_step(node.lead(2))


@violates(LeaderHasQuorumOfVotes, re.escape("leader at term 3 with votes only from [1]"))
def elected_by_votes_of_another_term(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    receive_votes(invariant, node, (2, 3))
    invariant.on_step(node.lead(3))


@violates(LeaderHasQuorumOfVotes, re.escape("with votes only from [1]"))
def elected_despite_a_rejection(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    kind = MessageType.REQUEST_VOTE_RESPONSE
    invariant.on_receive(node, Message(kind, from_=2, to=1, term=2, reject=True))
    invariant.on_step(node.lead(2))


@valid(SingleVotePerTerm)
def repeated_vote_for_the_same_candidate(invariant: Invariant) -> None:
    node = FakeNode(1)
    for term, to in [(2, 2), (2, 2), (3, 3)]:
        invariant.on_send(node, Message(MessageType.REQUEST_VOTE_RESPONSE, to=to, term=term))
    refusal = Message(MessageType.REQUEST_VOTE_RESPONSE, to=3, term=2, reject=True)
    invariant.on_send(node, refusal)
    for term, vote in [(1, 0), (1, 2), (2, 0), (2, 3)]:
        node.raft.term, node.raft.vote = term, vote
        invariant.on_step(node)


@violates(SingleVotePerTerm, "voted for node 2 and then for node 3 in term 2")
def votes_for_two_candidates(invariant: Invariant) -> None:
    node = FakeNode(1)
    for to in (2, 3):
        invariant.on_send(node, Message(MessageType.REQUEST_VOTE_RESPONSE, to=to, term=2))


@violates(SingleVotePerTerm, "voted for node 2 and then for node 1")
def votes_and_campaigns_in_the_same_term(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_send(node, Message(MessageType.REQUEST_VOTE_RESPONSE, to=2, term=2))
    invariant.on_send(node.restart(), Message(MessageType.REQUEST_VOTE, to=2, term=2))


@violates(SingleVotePerTerm, "changed its vote in term 2")
def changes_its_vote_in_memory(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    for vote in (3, 2):
        node.raft.vote = vote
        invariant.on_step(node)


@valid(LeaderIsVoter)
def voter_is_leader(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    invariant.on_step(node)
    node.raft.role = Role.FOLLOWER
    node.raft.restore_conf_state(ConfState((2, 3)), 1)
    invariant.on_step(node)


@violates(LeaderIsVoter, "not a voter")
def non_voter_becomes_leader(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(4).lead(2))


@violates(LeaderIsVoter, "not a voter")
def removed_leader_does_not_step_down(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    invariant.on_step(node)
    node.raft.restore_conf_state(ConfState((2, 3)), 1)
    invariant.on_step(node)


@valid(MonotonicTerm)
def terms_increase(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    for term in (1, 2, 5):
        node.follow(term).disk.hard_state = HardState(term - 1)
        invariant.on_step(node)
    # A term may be lost in a crash if it was sent only in rejections and pre-votes.
    refusal = Message(MessageType.APPEND_RESPONSE, to=2, term=5, reject=True)
    invariant.on_send(node, refusal)
    invariant.on_send(node, Message(MessageType.REQUEST_PRE_VOTE, to=2, term=6))
    invariant.on_start(node.restart().follow(4))


@violates(MonotonicTerm, "the term of node 1 decreased from 3 to 2")
def term_decreases(invariant: Invariant) -> None:
    for term in (3, 2):
        invariant.on_step(FakeNode(1).follow(term))


@violates(MonotonicTerm, "restarted with term 1, but had already reached term 3")
def durable_term_is_lost_by_a_restart(invariant: Invariant) -> None:
    node = FakeNode(1).follow(3)
    node.disk.hard_state = HardState(3)
    invariant.on_step(node)
    invariant.on_start(node.restart())


@violates(MonotonicTerm, "restarted with term 1, but had already reached term 4")
def sent_term_is_lost_by_a_restart(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_send(node, Message(MessageType.APPEND_RESPONSE, to=2, term=4))
    invariant.on_start(node.restart())


@violates(MonotonicTerm, "on the disk of node 1 decreased from 3 to 2")
def durable_term_decreases(invariant: Invariant) -> None:
    node = FakeNode(1).follow(3)
    for term in (3, 2):
        node.disk.hard_state = HardState(term)
        invariant.on_step(node)


def grant_vote(
    invariant: Invariant, index: int, log_term: int, *, node: FakeNode | None = None
) -> None:
    """Let a node vote for node 2 in term 3. The log of node 2 ends at `index` with `log_term`.

    The log of the default `node` ends at index 2 with an entry of term 2.
    """
    if node is None:
        node = FakeNode(1).append(at(2, 2)).follow(3)
    ask = Message(MessageType.REQUEST_VOTE, to=1, from_=2, term=3, index=index, log_term=log_term)
    invariant.on_send(FakeNode(2), ask)
    invariant.on_send(node, Message(MessageType.REQUEST_VOTE_RESPONSE, to=2, from_=1, term=3))


@valid(VoteRequiresUpToDateLog)
def votes_for_up_to_date_logs(invariant: Invariant) -> None:
    grant_vote(invariant, 2, 2)
    grant_vote(invariant, 3, 2)
    # A shorter log with a later last term is more up-to-date.
    grant_vote(invariant, 1, 3)
    # Rejections are not checked.
    no = Message(MessageType.REQUEST_VOTE_RESPONSE, to=2, from_=1, term=3, reject=True)
    invariant.on_send(FakeNode(1).append(at(2, 2), at(3, 2)).follow(3), no)


@valid(VoteRequiresUpToDateLog)
def vote_is_sent_after_the_leader_is_known(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2)).follow(3)
    node.raft.leader_id = 2
    invariant.on_step(node)
    node.raft.leader_id = 0
    grant_vote(invariant, 1, 1, node=node)


@valid(VoteRequiresUpToDateLog)
def vote_of_an_earlier_term(invariant: Invariant) -> None:
    grant_vote(invariant, 1, 1, node=FakeNode(1).append(at(2, 2)).follow(4))


@violates(
    VoteRequiresUpToDateLog,
    r"node 2 in term 3, .* ends at index 9 .* node 1 ends at index 2 \(term 2\)",
)
def vote_for_a_longer_log_of_an_earlier_term(invariant: Invariant) -> None:
    grant_vote(invariant, 9, 1)


@violates(VoteRequiresUpToDateLog, r"less up-to-date: it ends at index 1 \(term 2\)")
def vote_for_a_shorter_log(invariant: Invariant) -> None:
    grant_vote(invariant, 1, 2)


def receive_candidate(
    invariant: Invariant, context: bytes = b"", *, check_quorum: bool = True, elapsed: int = 0
) -> FakeNode:
    """Return a follower of node 2 in term 2 that is about to process a request of node 3."""
    node = FakeNode(1, check_quorum=check_quorum).follow(2)
    node.raft.leader_id, node.raft.election_elapsed = 2, elapsed
    request = Message(MessageType.REQUEST_VOTE, to=1, from_=3, term=3, context=context)
    invariant.on_receive(node, request)
    return node


@valid(NoVoteDuringLease)
def candidate_is_ignored_only_during_the_lease(invariant: Invariant) -> None:
    node = receive_candidate(invariant)
    invariant.on_step(node)
    invariant.on_step(node.follow(3))
    invariant.on_step(receive_candidate(invariant, CAMPAIGN_TRANSFER).follow(3))
    invariant.on_step(receive_candidate(invariant, check_quorum=False).follow(3))
    invariant.on_step(receive_candidate(invariant, elapsed=node.raft.election_timeout).follow(3))


@violates(NoVoteDuringLease, "did not ignore candidate 3 of term 3 .* its leader 2")
def term_of_a_candidate_is_adopted_during_the_lease(invariant: Invariant) -> None:
    invariant.on_step(receive_candidate(invariant).follow(3))


@violates(NoVoteDuringLease, "did not ignore candidate 3")
def pre_vote_is_granted_during_the_lease(invariant: Invariant) -> None:
    node = receive_candidate(invariant)
    node.raft.send(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, to=3, term=3))
    invariant.on_step(node)
