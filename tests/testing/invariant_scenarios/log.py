"""Scenarios for the invariants of the log, the commit index and snapshots."""

from __future__ import annotations

import re

from raftify.core.types import HardState, Message, MessageType
from raftify.testing.invariants.base import Invariant
from raftify.testing.invariants.log import (
    CommitsInOwnTerm,
    CommittedNeverChanges,
    IndexOrder,
    LeaderAppendOnly,
    LeaderCompleteness,
    LogMatching,
    MonotonicCommit,
    SnapshotKeepsMatchingLog,
    TruncateOnlyOnConflict,
)
from tests.support.core.views import FakeDisk, FakeNode, at, snapshot
from tests.testing.invariant_scenarios.base import valid, violates


@valid(LeaderAppendOnly)
def leader_appends_and_follower_truncates(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2)
    for index in (2, 3, 4):
        invariant.on_step(node.append(at(index, 2)))
    node.follow(3).append(at(3, 3))
    invariant.on_step(node)
    invariant.on_step(node.lead(4).append(at(4, 4)))


@violates(LeaderAppendOnly, "leader of term 2, replaced or deleted its entries from index 2")
def leader_replaces_an_entry(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2).append(at(2, 2), at(3, 2))
    invariant.on_step(node)
    invariant.on_step(node.append(at(2, 2, b"other"), at(3, 2)))


@violates(LeaderAppendOnly, "deleted its entries from index 3")
def leader_deletes_an_entry(invariant: Invariant) -> None:
    node = FakeNode(1).lead(2).append(at(2, 2), at(3, 2))
    invariant.on_step(node)
    node.raft.raft_log.unstable.entries.pop()
    node.raft.raft_log.unstable.end -= 1
    invariant.on_step(node)


@valid(LogMatching)
def logs_diverge_with_different_terms(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).append(at(2, 2), at(3, 2)))
    invariant.on_step(FakeNode(2).append(at(2, 2), at(3, 3)))
    invariant.on_step(FakeNode(3).append(at(2, 2)))


@valid(LogMatching)
def single_voter_loses_entries_that_were_not_durable(invariant: Invariant) -> None:
    """A single voter leads before its term is durable, and after a crash again in this term."""
    node = FakeNode(1).append(at(2, 2), durable=False)
    invariant.on_step(node)
    invariant.on_step(node.restart().append(at(2, 2, b"other")))


@violates(LogMatching, "differs from that in another log")
def entry_differs_after_it_became_durable(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), durable=False)
    invariant.on_step(node)
    node.disk.hard_state = HardState(2, 1, 1)
    invariant.on_step(node.append(at(3, 2)))
    invariant.on_step(FakeNode(2).append(at(2, 2, b"other")))


@violates(LogMatching, "differs from that in another log")
def same_index_and_term_with_different_data(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).append(at(2, 2)))
    invariant.on_step(FakeNode(2).append(at(2, 2, b"other")))


@violates(LogMatching, "follows an entry of term 2 on node 2, but an entry of term 1")
def same_entry_after_different_entries(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).append(at(2, 1), at(3, 3)))
    invariant.on_step(FakeNode(2).append(at(2, 2), at(3, 3)))


@violates(LogMatching, "differs from that in another log")
def replaced_entry_returns_with_different_data(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2))
    invariant.on_step(node)
    invariant.on_step(node.append(at(2, 3)))
    invariant.on_step(node.append(at(2, 2, b"other")))


@violates(LogMatching, "node 1 has entry 3 of term 1 after an entry of the later term 2")
def old_entries_remain_after_a_replaced_one(invariant: Invariant) -> None:
    """The last entry is unchanged. The violation is visible only at the last written entry."""
    node = FakeNode(1).append(at(2, 1), at(3, 1), at(4, 1)).hand_to_storage()
    invariant.on_step(node)
    log = node.raft.raft_log
    node.append(at(2, 2))
    node.stored.append([at(2, 2), at(3, 1), at(4, 1)])
    log.unstable.stable_entries(2, 2)
    assert log.last_index() == 4
    invariant.on_step(node)


@valid(TruncateOnlyOnConflict)
def follower_truncates_on_conflict(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2).append(at(2, 2), at(3, 2), at(4, 2))
    invariant.on_step(node)
    invariant.on_step(node.follow(3).append(at(3, 3)))
    # The leader of term 4 replaces the entry again and has not sent any entries after it.
    invariant.on_step(node.append(at(4, 3), at(5, 3)))
    invariant.on_step(node.follow(4).append(at(3, 3)))
    # A snapshot may replace the whole log.
    invariant.on_step(node.append(at(4, 4)))
    node.raft.raft_log.restore(snapshot(9, 4))
    invariant.on_step(node)


@violates(TruncateOnlyOnConflict, "deleted the entries after index 3 in term 2")
def repeated_append_truncates_the_log(invariant: Invariant) -> None:
    node = FakeNode(1).follow(2).append(at(2, 2), at(3, 2), at(4, 2))
    invariant.on_step(node)
    invariant.on_step(node.append(at(2, 2), at(3, 2)))


@valid(LeaderCompleteness)
def new_leader_has_all_committed_entries(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).lead(2).append(at(2, 2)).commit(2))
    invariant.on_step(FakeNode(2).append(at(2, 2), at(3, 3)).lead(3))
    # A leader of an earlier term need not have entries that were committed later.
    invariant.on_step(FakeNode(3).append(at(2, 1)).lead(1))


@violates(LeaderCompleteness, "without the committed entry 2 of term 2")
def new_leader_lacks_a_committed_entry(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).lead(2).append(at(2, 2)).commit(2))
    invariant.on_step(FakeNode(2).append(at(2, 1)).lead(3))


@valid(CommittedNeverChanges)
def nodes_commit_the_same_entries(invariant: Invariant) -> None:
    for node in (FakeNode(1), FakeNode(2)):
        invariant.on_step(node.append(at(2, 2), at(3, 2)).commit(2))
        invariant.on_step(node.append(at(3, 3)).commit(3))


@violates(CommittedNeverChanges, "committed an entry of term 3 at index 2")
def nodes_commit_different_entries(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).append(at(2, 2)).commit(2))
    invariant.on_step(FakeNode(2).append(at(2, 3)).commit(2))


@violates(CommittedNeverChanges, "node 1 replaced entries from index 2")
def node_replaces_a_committed_entry(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2)).commit(2)
    invariant.on_step(node)
    invariant.on_step(node.append(at(2, 3)))


@violates(CommittedNeverChanges, "committed an entry of term 3")
def restarted_node_commits_a_different_entry(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2)).commit(2)
    invariant.on_step(node)
    invariant.on_step(node.restart().append(at(2, 3)).commit(2))


@valid(CommitsInOwnTerm)
def earlier_entries_commit_with_one_of_the_own_term(invariant: Invariant) -> None:
    """As in Figure 8 (e) of the paper. A follower commits what its leader has committed."""
    leader = FakeNode(1).append(at(2, 2), at(3, 2)).lead(4)
    invariant.on_step(leader.append(at(4, 4)))
    invariant.on_step(leader.commit(4))
    follower = FakeNode(2).append(at(2, 2), at(3, 2), at(4, 4)).follow(4)
    invariant.on_step(follower)
    invariant.on_step(follower.commit(3))


@valid(CommitsInOwnTerm)
def commit_index_known_before_the_election(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2)).follow(2)
    invariant.on_step(node)
    invariant.on_step(node.commit(3).lead(4).append(at(4, 4)))


@violates(CommitsInOwnTerm, "leader of term 4, advanced the commit index to 2, .* term 2")
def entry_of_an_earlier_term_is_committed_by_counting(invariant: Invariant) -> None:
    """As in Figure 8 (c) of the paper, before the crash that leads to (d)."""
    leader = FakeNode(1).append(at(2, 2)).lead(4)
    invariant.on_step(leader.append(at(3, 4)))
    invariant.on_step(leader.commit(2))


@valid(SnapshotKeepsMatchingLog)
def snapshots_that_are_ignored_or_installed(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2), at(3, 2))
    receive_snapshot(invariant, node, 2, 2)
    invariant.on_step(node.commit(2).append(at(4, 2)))
    receive_snapshot(invariant, node, 3, 3)
    node.raft.raft_log.restore(snapshot(3, 3))
    invariant.on_step(node)
    receive_snapshot(invariant, node, 1, 1)
    invariant.on_step(node)
    # A duplicate of the pending snapshot is ignored.
    receive_snapshot(invariant, node, 3, 3)
    invariant.on_step(node)
    node.append(at(4, 3)).raft.pending_request_snapshot = 3
    receive_snapshot(invariant, node, 4, 3)
    node.raft.raft_log.restore(snapshot(4, 3))
    invariant.on_step(node)


@violates(SnapshotKeepsMatchingLog, "replaced its entries 2 to 3 by a snapshot of index 2")
def snapshot_replaces_a_matching_log(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2), at(3, 2))
    receive_snapshot(invariant, node, 2, 2)
    node.raft.raft_log.restore(snapshot(2, 2))
    invariant.on_step(node)


@violates(SnapshotKeepsMatchingLog, "replaced its entries 2 to 3 by a snapshot of index 2")
def requested_snapshot_replaces_later_entries(invariant: Invariant) -> None:
    node = FakeNode(2).follow(2).append(at(2, 2), at(3, 2))
    node.raft.pending_request_snapshot = 2
    receive_snapshot(invariant, node, 2, 2)
    node.raft.raft_log.restore(snapshot(2, 2))
    invariant.on_step(node)


def receive_snapshot(invariant: Invariant, node: FakeNode, index: int, term: int) -> None:
    kind, message = MessageType.SNAPSHOT, snapshot(index, term)
    invariant.on_receive(node, Message(kind, from_=1, to=2, term=node.raft.term, snapshot=message))


@valid(MonotonicCommit)
def commit_index_increases(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2))
    invariant.on_step(node.commit(2))
    invariant.on_step(node.commit(3))
    # A commit index that was not durable may be lost by a restart.
    invariant.on_start(node.restart())


@violates(MonotonicCommit, "commit index of node 1 decreased from 3 to 2")
def commit_index_decreases(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2))
    invariant.on_step(node.commit(3))
    invariant.on_step(node.commit(2))


@violates(MonotonicCommit, "restarted with commit index 1, but 3 was durable")
def durable_commit_index_is_lost_by_a_restart(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2)).commit(3)
    node.disk.hard_state = HardState(2, 0, 3)
    invariant.on_step(node)
    invariant.on_start(node.restart())


@violates(MonotonicCommit, "durable commit index of node 1 decreased from 3 to 2")
def durable_commit_index_decreases(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2)).commit(3)
    for commit in (3, 2):
        node.disk.hard_state = HardState(2, 0, commit)
        invariant.on_step(node)


@valid(IndexOrder)
def indexes_in_order(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2), at(4, 2)).commit(3).hand_out(3)
    node.applied = 2
    invariant.on_step(node)
    invariant.on_apply(node, [at(2, 2), at(3, 2)], [b"", b""])


@valid(IndexOrder)
def received_snapshot_is_ahead_of_the_state_machine(invariant: Invariant) -> None:
    node = FakeNode(1)
    node.disk.snapshot_index = node.applied = 1
    invariant.on_start(node)
    invariant.on_restore(node, 1)
    node.raft.raft_log.restore(snapshot(5, 2))
    invariant.on_step(node)
    node.disk = FakeDisk(snapshot_index=5, before=(5, 2))
    node.raft.raft_log.unstable.stable_snap(5)
    node.stored.apply_snapshot(snapshot(5, 2))
    invariant.on_step(node.hand_out(5))
    invariant.on_restore(node, 5)
    node.applied = 5
    invariant.on_step(node)
    invariant.on_apply(node, [at(6, 2)], [b""])


@valid(IndexOrder)
def new_process_restores_its_snapshot(invariant: Invariant) -> None:
    node = FakeNode(1)
    node.applied = 0
    invariant.on_start(node)
    invariant.on_step(node)
    invariant.on_restore(node, 1)
    invariant.on_apply(node, [at(2, 2), at(3, 2)], [b"", b""])
    invariant.on_apply(node, [at(4, 2)], [b""])


@violates(IndexOrder, "snapshot 3, applied 2")
def snapshot_beyond_the_applied_index(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    node.append(at(2, 2), at(3, 2)).commit(3).hand_out(3)
    node.applied = 2
    node.disk.snapshot_index = 3
    invariant.on_step(node)


@violates(IndexOrder, re.escape("is at index 2, but received the entries [4]"))
def gap_in_applied_entries(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    invariant.on_restore(node, 1)
    invariant.on_apply(node, [at(2, 2)], [b""])
    invariant.on_apply(node, [at(4, 2)], [b""])


@violates(IndexOrder, re.escape("is at index 0, but received the entries [2]"))
def snapshot_was_not_restored(invariant: Invariant) -> None:
    node = FakeNode(1)
    invariant.on_start(node)
    invariant.on_apply(node, [at(2, 2)], [b""])


@violates(IndexOrder, "compacted 3, snapshot 2")
def compacted_beyond_the_snapshot(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2), at(4, 2)).commit(4).hand_out(4)
    node.disk = FakeDisk(snapshot_index=2, before=(3, 2), terms=[2])
    invariant.on_step(node)


@violates(IndexOrder, "snapshot 3")
def snapshot_beyond_the_commit_index(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2)).commit(2).hand_out(2)
    node.disk.snapshot_index = 3
    invariant.on_step(node)


@violates(IndexOrder, "applied 3, delivered 2")
def applied_beyond_the_delivered_index(invariant: Invariant) -> None:
    node = FakeNode(1).append(at(2, 2), at(3, 2)).commit(3).hand_out(2)
    node.applied = 3
    invariant.on_step(node)


@violates(IndexOrder, "committed 3, last 2")
def committed_beyond_the_last_index(invariant: Invariant) -> None:
    invariant.on_step(FakeNode(1).append(at(2, 2)).commit(3))


@violates(IndexOrder, re.escape("received the entries [3, 2]"))
def applied_out_of_order(invariant: Invariant) -> None:
    invariant.on_apply(FakeNode(1), [at(3, 2), at(2, 2)], [b"", b""])
