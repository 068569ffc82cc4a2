"""Scenarios for the invariants of durability."""

from __future__ import annotations

import re
from typing import Any

from raftify.core.types import HardState, Message, MessageType
from raftify.settings.peers import Membership
from raftify.testing.invariants.base import Invariant
from raftify.testing.invariants.durability import (
    AckedEntriesAreKept,
    AckMatchesLeaderLog,
    CommittedEntriesAreDurable,
    DurableOnQuorum,
    MatchIndexWasAcked,
    NextIndexIsAfterMatchIndex,
    PersistedIsDurable,
    ReportedCommitIsDurable,
    SnapshotHasDurableMembership,
    SyncBeforeApply,
    SyncBeforeSend,
)
from tests.support.core.views import FakeDisk, FakeNode, at, snapshot
from tests.testing.invariant_scenarios.base import ADD, change, set_configuration, valid, violates


def start_leader_and_follower(invariant: Invariant) -> FakeNode:
    """Start node 1 as the leader of term 3 and node 2 as a follower, and return the follower.

    Both logs have the same entry 2.
    """
    leader, follower = FakeNode(1).append(at(2, 2)), FakeNode(2).append(at(2, 2))
    for node in (leader, follower):
        invariant.on_start(node)
    invariant.on_step(leader.lead(3).append(at(3, 3)))
    invariant.on_step(follower.follow(3))
    return follower


def acknowledge(invariant: Invariant, node: FakeNode, index: int, term: int = 3) -> None:
    kind = MessageType.APPEND_RESPONSE
    invariant.on_send(node, Message(kind, from_=node.id, to=1, term=term, index=index))


@valid(AckMatchesLeaderLog)
def acknowledged_entries_match_the_leader(invariant: Invariant) -> None:
    node = start_leader_and_follower(invariant)
    acknowledge(invariant, node, 2)
    invariant.on_step(node.append(at(3, 3)))
    acknowledge(invariant, node, 3)


@valid(AckMatchesLeaderLog)
def acknowledged_to_a_leader_of_an_earlier_term(invariant: Invariant) -> None:
    node = start_leader_and_follower(invariant).append(at(3, 2), at(4, 2))
    acknowledge(invariant, node, 4, term=2)
    refusal = Message(MessageType.APPEND_RESPONSE, to=1, term=3, index=4, reject=True)
    invariant.on_send(node, refusal)


@violates(AckMatchesLeaderLog, r"acknowledged index 3 \(term 2\).* has an entry of term 3 there")
def acknowledged_entry_of_a_different_term(invariant: Invariant) -> None:
    acknowledge(invariant, start_leader_and_follower(invariant).append(at(3, 2)), 3)


@violates(AckMatchesLeaderLog, "has no entry there and ends at index 3")
def acknowledged_more_than_the_leader_has(invariant: Invariant) -> None:
    node = start_leader_and_follower(invariant).append(at(3, 3), at(4, 3))
    acknowledge(invariant, node, 4)


@valid(AckedEntriesAreKept)
def truncated_by_the_leader_of_a_later_term(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2), at(3, 2))
    invariant.on_start(node)
    acknowledge(invariant, node, 3, term=2)
    acknowledge(invariant, node, 2, term=2)  # delayed duplicate
    invariant.on_step(node.append(at(4, 2)))
    invariant.on_step(node.follow(3).append(at(2, 3)))


@valid(AckedEntriesAreKept)
def snapshot_covers_all_acknowledged_entries(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2))
    invariant.on_start(node)
    acknowledge(invariant, node, 2, term=2)
    node.raft.raft_log.restore(snapshot(5, 2))
    invariant.on_step(node)


@violates(AckedEntriesAreKept, "acknowledged index 4 in term 2, but its log ends at index 2")
def snapshot_removes_acknowledged_entries(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2), at(3, 2), at(4, 2))
    invariant.on_start(node)
    acknowledge(invariant, node, 4, term=2)
    node.raft.raft_log.restore(snapshot(2, 2))
    invariant.on_step(node)


@violates(AckedEntriesAreKept, "acknowledged index 2 in term 2, but its log ends at index 1")
def acknowledged_entry_is_lost_by_a_restart(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2))
    invariant.on_start(node)
    acknowledge(invariant, node, 2, term=2)
    invariant.on_start(node.restart().follow(2))


@valid(PersistedIsDurable)
def persisted_index_follows_the_disk(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2))
    invariant.on_start(node)
    log = node.raft.raft_log
    log.persisted = 2
    invariant.on_step(node.append(at(3, 2), durable=False))
    # A snapshot replaces the log and is then written to the disk.
    log.restore(snapshot(5, 2))
    invariant.on_step(node)
    node.disk = FakeDisk(snapshot_index=5, before=(5, 2))
    log.persisted = 5
    invariant.on_step(node)


@violates(PersistedIsDurable, r"up to index 2 \(term 2\), but its disk has no entry there")
def persisted_before_the_write(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2), durable=False)
    node.raft.raft_log.persisted = 2
    invariant.on_step(node)


@violates(
    PersistedIsDurable, r"up to index 2 \(term 3\), but its disk has an entry of term 2 there"
)
def persisted_although_the_disk_has_an_older_entry(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2))
    node.raft.raft_log.persisted = 2
    invariant.on_step(node)
    invariant.on_step(node.append(at(2, 3), durable=False))


@violates(PersistedIsDurable, "up to index 3, but it ends at index 2")
def persisted_beyond_the_truncated_log(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2), at(3, 2))
    node.raft.raft_log.persisted = 3
    invariant.on_step(node.append(at(2, 3)))


@valid(DurableOnQuorum)
def durable_on_two_of_three(invariant: Invariant) -> None:
    leader, other, third = FakeNode(1).lead(2), FakeNode(2), FakeNode(3)
    for node in (leader, other, third):
        invariant.on_start(node)
    # The entry need not be durable on the leader itself (thesis 10.2.1).
    leader.append(at(2, 2), durable=False)
    for node in (other, third):
        node.append(at(2, 2))
    invariant.on_step(leader)
    invariant.on_step(leader.commit(2))


@valid(DurableOnQuorum)
def snapshot_counts_as_durable(invariant: Invariant) -> None:
    leader, other, third = FakeNode(1).lead(2), FakeNode(2), FakeNode(3)
    for node in (leader, other, third):
        invariant.on_start(node)
    other.disk = FakeDisk(snapshot_index=5, before=(5, 2))
    invariant.on_step(leader.append(at(2, 2)))
    invariant.on_step(leader.commit(2))


@violates(DurableOnQuorum, re.escape("durable only on [1], no quorum"))
def durable_on_one_of_three(invariant: Invariant) -> None:
    leader, other, third = FakeNode(1).lead(2), FakeNode(2), FakeNode(3)
    for node in (leader, other, third):
        invariant.on_start(node)
    other.append(at(2, 2), durable=False)
    invariant.on_step(leader.append(at(2, 2)))
    invariant.on_step(leader.commit(2))


@valid(DurableOnQuorum)
def durable_on_a_majority_of_both_voter_sets(invariant: Invariant) -> None:
    leader, other, third = start_joint_cluster(invariant)
    for node in (other, third):
        node.append(at(2, 2))
    invariant.on_step(leader.commit(2))


@violates(DurableOnQuorum, re.escape("durable only on [1, 4], no quorum"))
def durable_only_on_a_majority_of_the_incoming_voters(invariant: Invariant) -> None:
    leader, other, _ = start_joint_cluster(invariant)
    other.append(at(2, 2))
    invariant.on_step(leader.commit(2))


def start_joint_cluster(invariant: Invariant) -> tuple[FakeNode, FakeNode, FakeNode]:
    """Start nodes 1, 4 and 2 in a joint configuration. Leader 1 has an uncommitted entry."""
    leader, other, third = FakeNode(1).lead(2), FakeNode(4), FakeNode(2)
    for node in (leader, other, third, FakeNode(3)):
        invariant.on_start(set_configuration(node, (1, 4), (1, 2, 3)))
    invariant.on_step(leader.append(at(2, 2)))
    return leader, other, third


@valid(SyncBeforeApply)
def applied_after_commit_and_sync(invariant: Invariant) -> None:
    invariant.on_apply(FakeNode(1).append(at(2, 2)).commit(2), [at(2, 2)], [b""])
    early = FakeNode(1).append(at(2, 2), durable=False).commit(2)
    early.raft.max_apply_unpersisted_log_limit = 10
    invariant.on_apply(early, [at(2, 2)], [b""])


@violates(SyncBeforeApply, "its commit index is 1")
def applied_before_commit(invariant: Invariant) -> None:
    invariant.on_apply(FakeNode(1).append(at(2, 2)), [at(2, 2)], [b""])


@violates(SyncBeforeApply, "before it was durable: its disk has no entry there")
def applied_before_sync(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), durable=False).commit(2)
    invariant.on_apply(node, [at(2, 2)], [b""])


@valid(CommittedEntriesAreDurable)
def follower_delivers_durable_entries(invariant: Invariant) -> None:
    node = FakeNode(1).follow(1).append(at(2, 1))
    invariant.on_step(node.commit(2).hand_out(2))
    invariant.on_step(node.append(at(3, 1), durable=False).commit(3))


@valid(CommittedEntriesAreDurable)
def leader_delivers_entries_before_they_are_durable(invariant: Invariant) -> None:
    node = FakeNode(1).lead(1).append(at(2, 1), at(3, 1), durable=False)
    invariant.on_step(node.commit(2).hand_out(2))
    # The next entry removes the leader, so it steps down.
    invariant.on_step(node.commit(3).hand_out(3).follow(1))
    invariant.on_step(node)


@violates(CommittedEntriesAreDurable, "delivered entry 2 .* its disk has no entry there")
def former_leader_delivers_an_entry_before_it_is_durable(invariant: Invariant) -> None:
    node = FakeNode(1).lead(1)
    invariant.on_step(node)
    invariant.on_step(node.follow(2).append(at(2, 2), durable=False))
    invariant.on_step(node.commit(2).hand_out(2))


@violates(CommittedEntriesAreDurable, "delivered entry 2 .* its disk has an entry of term 1 there")
def follower_delivers_an_entry_that_replaces_a_durable_one(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 1)).follow(2).append(at(2, 2), durable=False)
    invariant.on_step(node.commit(2).hand_out(2))


def voted(term: int, vote: int) -> FakeNode:
    node = FakeNode(1).follow(term)
    node.disk.hard_state = HardState(term, vote, 1)
    return node


@valid(SyncBeforeSend)
def messages_after_the_sync(invariant: Invariant) -> None:
    invariant.on_send(voted(2, 3), Message(MessageType.REQUEST_VOTE_RESPONSE, to=3, term=2))
    invariant.on_send(voted(2, 1), Message(MessageType.REQUEST_VOTE, to=3, term=2))
    # The disk is already in a later term, so the node cannot vote again in this one.
    invariant.on_send(voted(3, 2), Message(MessageType.REQUEST_VOTE_RESPONSE, to=3, term=2))
    node = voted(2, 3).append(at(2, 2))
    invariant.on_send(node, Message(MessageType.APPEND_RESPONSE, to=3, term=2, index=2))
    invariant.on_send(
        node, Message(MessageType.APPEND_RESPONSE, to=3, term=2, index=9, reject=True)
    )
    node.disk.snapshot_index = 7
    invariant.on_send(node, Message(MessageType.APPEND_RESPONSE, to=3, term=2, index=7))
    invariant.on_send(voted(2, 1), Message(MessageType.HEARTBEAT, to=3, term=2))


@violates(SyncBeforeSend, "voted for node 3 in term 2 .* its disk has term 1")
def vote_before_the_sync(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    invariant.on_send(node, Message(MessageType.REQUEST_VOTE_RESPONSE, to=3, term=2))


@violates(
    SyncBeforeSend, "voted for node 3 in term 2 .* its disk has term 2 with a vote for node 2"
)
def vote_differs_from_the_durable_one(invariant: Invariant) -> None:
    invariant.on_send(voted(2, 2), Message(MessageType.REQUEST_VOTE_RESPONSE, to=3, term=2))


@violates(SyncBeforeSend, "requested votes in term 2")
def campaign_before_the_own_vote_is_durable(invariant: Invariant) -> None:
    invariant.on_send(voted(2, 0), Message(MessageType.REQUEST_VOTE, to=3, term=2))


@violates(SyncBeforeSend, "acknowledged index 2 .* ends at index 1")
def acknowledgement_before_the_sync(invariant: Invariant) -> None:
    node = voted(2, 3).append(at(2, 2), durable=False)
    invariant.on_send(node, Message(MessageType.APPEND_RESPONSE, to=3, term=2, index=2))


@violates(SyncBeforeSend, r"acknowledged index 2 \(term 2\) .* its disk has an entry of term 1")
def acknowledgement_of_an_entry_that_differs_on_disk(invariant: Invariant) -> None:
    node = voted(2, 3).append(at(2, 2))
    node.disk.terms = [1]
    invariant.on_send(node, Message(MessageType.APPEND_RESPONSE, to=3, term=2, index=2))


@violates(SyncBeforeSend, "acknowledged index 1 in term 2 .* its disk has term 1")
def acknowledgement_before_the_term_is_durable(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2)
    invariant.on_send(node, Message(MessageType.APPEND_RESPONSE, to=3, term=2, index=1))


@violates(SyncBeforeSend, "could be elected again in term 2")
def leader_sends_messages_before_its_term_is_durable(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    node.disk.hard_state = HardState(1)
    invariant.on_send(node, Message(MessageType.APPEND, to=3, term=2, index=1))


def start_node_with_a_change(invariant: Invariant, upto: int) -> FakeNode:
    """Return a node with commit index `upto` and a membership change at index 3."""
    node = FakeNode(1)
    invariant.on_start(node)
    node.append(at(2, 2), change(3, (ADD, 4)), at(4, 2)).commit(upto)
    invariant.on_step(node)
    return node


def response(commit: int, kind: MessageType = MessageType.APPEND_RESPONSE) -> Message:
    return Message(kind, to=2, term=2, index=4, commit=commit)


@valid(ReportedCommitIsDurable)
def reported_commit_index_is_durable(invariant: Invariant) -> None:
    node = start_node_with_a_change(invariant, 4)
    invariant.on_send(node, response(2))
    # Only responses report a durable commit index, not heartbeats and vote requests.
    invariant.on_send(node, response(4, MessageType.HEARTBEAT))
    invariant.on_send(node, response(4, MessageType.REQUEST_VOTE))
    node.disk.membership = Membership(index=3)
    invariant.on_send(node, response(4))
    invariant.on_send(node, response(4, MessageType.HEARTBEAT_RESPONSE))


@violates(
    ReportedCommitIsDurable,
    "reported commit index 3, .* at index 3 is not durable: .* membership of index 1",
)
def change_is_reported_before_the_sync(invariant: Invariant) -> None:
    invariant.on_send(start_node_with_a_change(invariant, 4), response(3))


@violates(
    ReportedCommitIsDurable,
    "reported commit index 4, .* at index 3 is not durable: .* membership of index 1",
)
def change_is_reported_by_heartbeat_before_the_sync(invariant: Invariant) -> None:
    invariant.on_send(
        start_node_with_a_change(invariant, 4), response(4, MessageType.HEARTBEAT_RESPONSE)
    )


@valid(SnapshotHasDurableMembership)
def snapshot_is_stored_after_its_membership(invariant: Invariant) -> None:
    node = start_node_with_a_change(invariant, 4)
    node.disk.snapshot_index = 2
    invariant.on_step(node)
    node.disk.snapshot_index, node.disk.membership = 4, Membership(index=3)
    invariant.on_step(node)


@violates(SnapshotHasDurableMembership, "snapshot at index 3, .* change at index 3: .* of index 1")
def snapshot_is_stored_before_its_membership(invariant: Invariant) -> None:
    node = start_node_with_a_change(invariant, 4)
    node.disk.snapshot_index = 3
    invariant.on_step(node)


def receive_append_response(
    invariant: Invariant, node: FakeNode, index: int, **fields: Any
) -> None:
    """Let `node`, the leader of term 3, receive a response of node 2. Default: in the same term."""
    fields = {"term": 3, **fields}
    response = Message(MessageType.APPEND_RESPONSE, to=1, from_=2, index=index, **fields)
    invariant.on_receive(node, response)


def set_match_index(node: FakeNode, index: int) -> FakeNode:
    """Set the match index of node 2 at a leader, and return the leader."""
    node.raft.tracker.progress[2].matched = index
    return node


@valid(MatchIndexWasAcked)
def match_index_was_acknowledged(invariant: Invariant) -> None:
    node = FakeNode(1).lead(3)
    invariant.on_step(node)
    receive_append_response(invariant, node, 4)
    receive_append_response(invariant, node, 2)
    invariant.on_step(set_match_index(node, 4))
    # A snapshot request also reports how far the log matches.
    receive_append_response(invariant, node, 4, reject=True, reject_hint=6, request_snapshot=5)
    invariant.on_step(set_match_index(node, 6))
    # Neither the leader's own match index nor that of a follower is checked.
    node.raft.tracker.progress[1].matched = 9
    invariant.on_step(node)
    invariant.on_step(set_match_index(node.follow(4), 9))


@violates(MatchIndexWasAcked, "match index 4 for node 2, which acknowledged only index 0")
def match_index_of_an_earlier_term(invariant: Invariant) -> None:
    node = FakeNode(1).lead(3)
    receive_append_response(invariant, node, 4)
    invariant.on_step(set_match_index(node, 4))
    invariant.on_step(node.lead(5))


@violates(MatchIndexWasAcked, "match index 4 .* acknowledged only index 0")
def match_index_from_a_rejection(invariant: Invariant) -> None:
    node = FakeNode(1).lead(3)
    receive_append_response(invariant, node, 4, reject=True, reject_hint=4)
    invariant.on_step(set_match_index(node, 4))


@violates(MatchIndexWasAcked, "match index 4 .* acknowledged only index 3")
def match_index_from_a_delayed_response(invariant: Invariant) -> None:
    node = FakeNode(1).lead(3)
    receive_append_response(invariant, node, 3)
    receive_append_response(invariant, node, 4, term=2)
    invariant.on_step(set_match_index(node, 4))


@valid(NextIndexIsAfterMatchIndex)
def next_index_after_match_index(invariant: Invariant) -> None:
    node = set_match_index(FakeNode(1).lead(3), 4)
    node.raft.tracker.progress[2].next_idx = 5
    receive_append_response(invariant, node, 4)
    invariant.on_step(node)
    # The progress of a follower is not used.
    node.raft.tracker.progress[2].next_idx = 4
    receive_append_response(invariant, node.follow(3), 4)
    invariant.on_step(node)


@violates(NextIndexIsAfterMatchIndex, "would send entry 4 to node 2, which has all entries up to 4")
def next_index_at_match_index(invariant: Invariant) -> None:
    node = set_match_index(FakeNode(1).lead(3), 4)
    node.raft.tracker.progress[2].next_idx = 4
    receive_append_response(invariant, node, 2, reject=True)
    invariant.on_step(node)
