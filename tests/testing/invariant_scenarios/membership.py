"""Scenarios for the invariants of membership changes."""

from __future__ import annotations

from dataclasses import replace

from raftify.core.election import CAMPAIGN_TRANSFER
from raftify.core.types import Message, MessageType
from raftify.testing.invariants.base import Invariant
from raftify.testing.invariants.elections import (
    ConfChangeAfterCommitInTerm,
    ConfigurationFollowsLog,
    OneChangeAtATime,
    QuorumOverlap,
    VoteRejectedForCause,
)
from tests.support.core.views import FakeNode, at
from tests.testing.invariant_scenarios.base import (
    ADD,
    REMOVE,
    change,
    set_configuration,
    valid,
    violates,
)


def reject_vote(
    invariant: Invariant,
    index: int,
    log_term: int,
    *,
    own_id: int = 1,
    context: bytes = b"",
    vote: int = 0,
) -> FakeNode:
    """Let a node reject node 2 in term 3, and return the node.

    The log of node 2 ends at `index` with an entry of `log_term`. The log of the other node ends at
    index 2 with an entry of term 2.
    """
    node = FakeNode(own_id).append(at(2, 2)).follow(3)
    node.raft.vote = vote
    ask = Message(
        MessageType.REQUEST_VOTE, to=1, from_=2, term=3, index=index, log_term=log_term,
        context=context,
    )  # fmt: skip
    no = Message(MessageType.REQUEST_VOTE_RESPONSE, to=2, from_=1, term=3, reject=True)
    invariant.on_send(FakeNode(2), ask)
    invariant.on_send(node, no)
    return node


@valid(VoteRejectedForCause)
def rejections_with_a_reason(invariant: Invariant) -> None:
    reject_vote(invariant, 9, 1)
    reject_vote(invariant, 2, 2)
    reject_vote(invariant, 3, 2, vote=3)
    # A vote request of another term is not compared.
    other = Message(MessageType.REQUEST_VOTE_RESPONSE, to=2, from_=1, term=4, reject=True)
    invariant.on_send(FakeNode(1).follow(4), other)


@valid(VoteRejectedForCause)
def rejection_of_an_earlier_request(invariant: Invariant) -> None:
    old = Message(MessageType.REQUEST_VOTE, to=1, from_=2, term=2)
    invariant.on_receive(FakeNode(1).follow(3), old)
    reject_vote(invariant, 3, 2)


@valid(VoteRejectedForCause)
def rejection_by_a_node_that_was_just_removed(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(4).follow(3))
    reject_vote(invariant, 2, 2, own_id=4)


@valid(VoteRejectedForCause)
def rejection_by_a_node_that_has_known_the_leader(invariant: Invariant) -> None:
    node = FakeNode(1).follow(3)
    node.raft.leader_id = 3
    invariant.on_step(node)
    reject_vote(invariant, 3, 2)


@violates(
    VoteRejectedForCause, r"own log ends at index 2 \(term 2\), .* candidate at index 3 \(term 2"
)
def longer_log_is_rejected(invariant: Invariant) -> None:
    reject_vote(invariant, 3, 2)


@violates(VoteRejectedForCause, r"candidate at index 1 \(term 3\)")
def shorter_log_of_a_later_term_is_rejected(invariant: Invariant) -> None:
    reject_vote(invariant, 1, 3)


@violates(VoteRejectedForCause, "without having voted for another candidate")
def transfer_target_is_rejected(invariant: Invariant) -> None:
    reject_vote(invariant, 2, 2, context=CAMPAIGN_TRANSFER)


@violates(VoteRejectedForCause, "node 4 rejected node 2")
def rejection_by_a_node_that_cannot_be_elected(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(4).follow(2))
    reject_vote(invariant, 2, 2, own_id=4)


@valid(QuorumOverlap)
@valid(ConfigurationFollowsLog)
def all_voters_are_replaced_with_a_joint_configuration(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    many = [(kind, i) for kind, ids in [(ADD, (4, 5, 6)), (REMOVE, (1, 2, 3))] for i in ids]
    set_configuration(node.append(change(2, *many)).commit(2).hand_out(2), (4, 5, 6), (1, 2, 3))
    invariant.on_step(node)
    set_configuration(node.append(change(3)).commit(3).hand_out(3), (4, 5, 6))
    invariant.on_step(node)


@violates(QuorumOverlap, "does not overlap")
def all_voters_are_replaced_at_once(invariant: Invariant) -> None:
    assert isinstance(invariant, QuorumOverlap)
    node = FakeNode(1)
    invariant.on_start(node)
    known = invariant.tracker.committed.configurations
    known.sequence.append(set_configuration(FakeNode(4), (4, 5, 6)).raft.tracker.conf)
    invariant.on_step(node.append(at(2, 2)).commit(2))


@valid(ConfChangeAfterCommitInTerm)
def change_after_a_commit_in_the_term(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2).append(at(2, 2))
    invariant.on_start(node)
    invariant.on_step(node.commit(2).hand_out(2))
    invariant.on_step(node.append(change(3, (ADD, 4))))


@valid(ConfChangeAfterCommitInTerm)
def change_of_the_previous_leader(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    invariant.on_start(node)
    invariant.on_step(node.append(change(2, (ADD, 4))))
    invariant.on_step(node.lead(3).append(at(3, 3)))


@valid(ConfChangeAfterCommitInTerm)
def new_leader_leaves_a_joint_configuration(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2).append(at(2, 2))
    invariant.on_start(node)
    invariant.on_step(node.append(change(3)))


@violates(ConfChangeAfterCommitInTerm, "change at index 3 before .* its commit index is 1")
def change_before_a_commit_in_the_term(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2).append(at(2, 2))
    invariant.on_start(node)
    invariant.on_step(node)
    invariant.on_step(node.append(change(3, (ADD, 4))))


@valid(OneChangeAtATime)
def one_change_after_the_other(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    invariant.on_start(node)
    invariant.on_step(node.append(change(2, (ADD, 4))).commit(2).hand_out(2))
    invariant.on_step(node.append(change(3, (ADD, 5))))


@valid(OneChangeAtATime)
def new_leader_has_several_changes_in_its_log(invariant: Invariant) -> None:
    node = FakeNode(1).append(change(2, (ADD, 4)), change(3, (ADD, 5)))
    invariant.on_start(node)
    invariant.on_step(node.lead(3).append(at(4, 3)).commit(4).hand_out(3))
    invariant.on_step(node.append(replace(change(5, (ADD, 6)), term=3)))


@violates(
    OneChangeAtATime, "leader of term 2, .* at index 4 before it had applied the change at index 2"
)
def two_pending_changes(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    invariant.on_start(node)
    invariant.on_step(node.append(change(2, (ADD, 4))))
    invariant.on_step(node.append(at(3, 2), change(4, (ADD, 5))).commit(2))


@violates(OneChangeAtATime, "before it had applied the change at index 2")
def new_leader_does_not_wait_for_an_earlier_change(invariant: Invariant) -> None:
    node = FakeNode(1).append(change(2, (ADD, 4)))
    invariant.on_start(node)
    node.lead(3).append(at(3, 3), replace(change(4, (ADD, 5)), term=3))
    invariant.on_step(node.commit(3))


@violates(
    ConfigurationFollowsLog,
    r"voters=\(1 2 3\), but its log results in voters=\(1 2 3 4\)&&\(1 2 3\)",
)
def change_is_not_applied(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    invariant.on_step(node.append(change(2, (ADD, 4))).commit(2).hand_out(2))


@violates(ConfigurationFollowsLog, "node 1 has")
def change_is_applied_before_its_commit(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    invariant.on_step(set_configuration(node.append(change(2, (ADD, 4))), (1, 2, 3, 4), (1, 2, 3)))
