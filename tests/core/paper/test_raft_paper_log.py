"""Further statements of sections 5.3, 5.4, 5.5, 7 and 8 of the Raft paper."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftify.core.types import Entry, Message, MessageType, Role
from raftify.errors import CommittedLogConflict
from tests.core.network import (
    Network,
    Node,
    acknowledge_append,
    all_entries,
    entries,
    make_leader,
    persist_ready,
    role,
    step_append,
    storage_with_log,
    take_messages,
)
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

VOTERS = [1, 2, 3]

# -- §5.3 Log replication ------------------------------------------------------------------


def test_appends_to_a_slow_follower_are_retried_indefinitely() -> None:
    """§5.3: "If followers crash or run slowly, or if network packets are lost, the leader retries
    AppendEntries RPCs indefinitely (even after it has responded to the client) until all followers
    eventually store all log entries."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network.propose(1, b"a", b"b")
    assert network[1].applied == [b"a", b"b"]
    network.tick(1, 50)
    network.recover()
    network.tick(1, 2)
    assert network[3].terms() == network[1].terms()
    assert network[3].applied == [b"a", b"b"]


def test_an_entry_is_committed_after_one_round_trip() -> None:
    """§5.3: "in the normal case a new entry can be replicated with a single round of RPCs to a
    majority of the cluster; and a single slow follower will not impact performance."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network[1].raw.propose(b"", b"x")
    network.deliver(network.collect())
    network.deliver(network.collect())
    assert network.raft(1).raft_log.committed == 3


def test_a_leader_only_appends_to_its_log() -> None:
    """§5.3, Figure 3 (Leader Append-Only): "a leader never overwrites or deletes entries in its
    log; it only appends new entries." This also applies if another node sends appends with the same
    term.
    """
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.propose(b"", b"x")
    before = all_entries(raw.raft.raft_log)
    for kind in (MessageType.APPEND, MessageType.SNAPSHOT):
        raw.step(
            Message(
                kind,
                from_=2,
                term=2,
                index=1,
                log_term=1,
                entries=entries((2, 2), data=b"other"),
                snapshot=initial_storage(VOTERS).snapshot(1, 1),
            )
        )
    assert all_entries(raw.raft.raft_log) == before
    assert role(raw) is Role.LEADER


def test_an_index_has_one_entry_per_term() -> None:
    """§5.3: "a leader creates at most one entry with a given log index in a given term, and log
    entries never change their position in the log."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"a", b"b")
    network.elect(2)
    network.propose(2, b"c")
    network.elect(1)
    network.propose(1, b"d")
    seen: dict[tuple[int, int], bytes] = {}
    for message in network.log:
        for entry in message.entries:
            if message.msg_type is MessageType.APPEND:
                assert seen.setdefault((entry.term, entry.index), entry.data) == entry.data
    assert len(seen) == 7


def test_next_index_begins_after_the_leaders_last_entry() -> None:
    """§5.3: "When a leader first comes to power, it initializes all nextIndex values to the index
    just after the last one in its log"; Figure 2: matchIndex "initialized to 0".
    """
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1]))
    make_leader(raw)
    for follower in (2, 3):
        progress = raw.raft.tracker.progress[follower]
        assert (progress.next_idx, progress.matched) == (4, 0)


def test_a_rejection_decrements_the_next_index_until_the_logs_match() -> None:
    """§5.3: "After a rejection, the leader decrements nextIndex and retries the AppendEntries RPC.
    Eventually nextIndex will reach a point where the leader and follower logs match."
    """
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1]))
    raw.campaign()
    persist_ready(raw)
    raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=2, term=2))
    rejected = 3
    while rejected:
        sent = [m for m in take_messages(raw) if m.to == 2 and m.msg_type is MessageType.APPEND]
        assert [(m.index, len(m.entries)) for m in sent] == [(rejected, 4 - rejected)]
        # A follower that returns only the preceding index as a hint.
        raw.step(
            Message(
                MessageType.APPEND_RESPONSE,
                from_=2,
                term=2,
                index=rejected,
                reject=True,
                reject_hint=rejected - 1,
            )
        )
        rejected -= 1
    [sent_whole] = [m for m in take_messages(raw) if m.to == 2]
    assert (sent_whole.index, [e.index for e in sent_whole.entries]) == (0, [1, 2, 3, 4])


def test_one_rejection_per_conflicting_term_is_sufficient() -> None:
    """§5.3: "with this optimization, one AppendEntries RPC will be required for each term with
    conflicting entries, rather than one RPC per entry."
    """
    leader_log = [1] * 3 + [4] * 10
    follower_log = [1] * 3 + [2] * 10 + [3] * 10
    network = Network(
        Node(config(i), storage_with_log(VOTERS, log, term=5))
        for i, log in ((1, leader_log), (2, follower_log), (3, leader_log))
    )
    network.elect(1)
    rejections = [m for m in network.log if m.from_ == 2 and m.reject and m.to == 1]
    assert [m.msg_type for m in rejections].count(MessageType.APPEND_RESPONSE) == 1
    assert network[2].terms() == network[1].terms()


def test_a_new_leader_restores_consistency_with_appends() -> None:
    """§5.3: "a leader does not need to take any special actions to restore log consistency when it
    comes to power. It just begins normal operation".
    """
    network = Network(
        Node(config(i), storage_with_log(VOTERS, log, term=3))
        for i, log in ((1, [1, 2]), (2, [1, 1, 1]), (3, [1, 2]))
    )
    network.elect(1)
    kinds = {m.msg_type for m in network.log if m.from_ == 1}
    assert kinds == {MessageType.REQUEST_VOTE, MessageType.APPEND}
    assert network[2].terms() == [1, 2, 4]


# -- §5.4 Safety ---------------------------------------------------------------------------


@pytest.mark.parametrize(("candidate", "wins"), [(2, True), (3, True), (4, False), (5, False)])
def test_a_candidate_without_a_committed_entry_cannot_win(candidate: int, wins: bool) -> None:
    """§5.4.1: "it prevents a candidate from winning an election unless its log contains all
    committed entries". §5.4.3, Leader Completeness: at least one voter of every majority has the
    entry.
    """
    members = range(1, 6)
    network = Network.of(members)
    network.elect(1)
    network.isolate(4, 5)
    network.propose(1, b"x")
    assert network[1].applied == [b"x"]
    network.recover()
    network.isolate(1)
    network[candidate].raw.campaign()
    network.settle()
    assert (network.raft(candidate).role is Role.LEADER) is wins


def test_later_leaders_have_all_committed_entries() -> None:
    """§5.4, Leader Completeness: "if a log entry is committed in a given term, then that entry will
    be present in the logs of the leaders for all higher-numbered terms." State Machine Safety: all
    nodes apply the same entry at an index.
    """
    network = Network.of(VOTERS)
    for number, leader in enumerate((1, 2, 3, 2, 1)):
        network.elect(leader)
        network.propose(leader, b"%d" % number)
        assert network[leader].applied == [b"%d" % i for i in range(number + 1)]
    assert network[1].applied == network[2].applied == network[3].applied


# -- §5.5 Follower and candidate crashes ---------------------------------------------------


def test_a_restarted_follower_catches_up() -> None:
    """§5.5: "If a follower or candidate crashes, then future RequestVote and AppendEntries RPCs
    sent to it will fail. Raft handles these failures by retrying indefinitely".
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"a")
    network.isolate(2)
    network.propose(1, b"b")
    network[2].restart()
    network.recover()
    network.tick(1, 2)
    assert network[2].applied == [b"a", b"b"]


# -- §7 Log compaction ---------------------------------------------------------------------


def test_each_server_compacts_its_log_independently() -> None:
    """§7: "each server takes snapshots independently, covering just the committed entries in its
    log"; a follower does so "without the knowledge of the leader".
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"a", b"b", b"c")
    network[2].storage.compact(5)
    assert (network.raft(2).raft_log.first_index(), network.raft(1).raft_log.first_index()) == (
        5,
        2,
    )
    network.propose(1, b"d")
    assert network[2].applied == network[1].applied == [b"a", b"b", b"c", b"d"]
    network.elect(2)


def test_the_entry_after_a_snapshot_is_checked_against_it() -> None:
    """§7: "the last included index ..., and the last included term ... are preserved to support the
    AppendEntries consistency check for the first log entry following the snapshot, since that entry
    needs a previous log index and term."
    """
    # The snapshot of the initial members has index 1 and term 1.
    append = Message(MessageType.APPEND, from_=2, term=2, index=1, log_term=1)
    append.entries = entries((2, 2))
    raw = new_raw_node(initial_storage(VOTERS))
    with pytest.raises(CommittedLogConflict):
        raw.step(replace(append, log_term=2))
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(append)
    assert raw.raft.raft_log.last_index() == 2


def test_a_snapshot_is_sent_only_if_entries_are_compacted() -> None:
    """§7: "leaders must occasionally send snapshots to followers that lag behind. This happens when
    the leader has already discarded the next log entry that it needs to send to a follower."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network.propose(1, b"a", b"b")
    network[1].storage.compact(4)
    network.recover()
    network.tick(1, 3)
    sent = {m.to for m in network.log if m.msg_type is MessageType.SNAPSHOT}
    assert sent == {3}
    assert network[3].snapshots[0].metadata.index == 4


def test_entries_after_a_matching_snapshot_are_kept() -> None:
    """§7: "If instead the follower receives a snapshot that describes a prefix of its log ..., then
    log entries covered by the snapshot are deleted but entries following the snapshot are still
    valid and must be retained." As in raft-rs, the covered entries are kept as well.
    """
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2), (3, 2), (4, 2))
    persist_ready(raw)
    take_messages(raw)
    storage = initial_storage(VOTERS)
    storage.append([Entry(term=2, index=2), Entry(term=2, index=3)])
    storage.commit_to_and_set_conf_states(3, None)
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=2, snapshot=storage.snapshot(3, 1)))
    log = raw.raft.raft_log
    assert [entry.index for entry in all_entries(log)] == [2, 3, 4]
    assert log.committed == 3


def test_entries_that_conflict_with_a_snapshot_are_removed() -> None:
    """§7: "the follower discards its entire log; it is all superseded by the snapshot and may
    possibly have uncommitted entries that conflict with the snapshot."
    """
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2), (3, 2), (4, 2), (5, 2))
    persist_ready(raw)
    take_messages(raw)
    storage = initial_storage(VOTERS)
    storage.append([Entry(term=3, index=2), Entry(term=3, index=3)])
    storage.commit_to_and_set_conf_states(3, None)
    raw.step(Message(MessageType.SNAPSHOT, from_=2, term=3, snapshot=storage.snapshot(3, 1)))
    log = raw.raft.raft_log
    assert (log.first_index(), log.last_index(), log.committed) == (4, 3, 3)
    [response] = take_messages(raw)
    assert (response.index, response.reject) == (3, False)


# -- §8 Client interaction -----------------------------------------------------------------


def test_entries_of_earlier_terms_wait_for_the_empty_entry() -> None:
    """§8: "at the start of its term, it may not know which [entries are committed]. To find out, it
    needs to commit an entry from its term."
    """
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1], commit=1))
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    assert raw.raft.raft_log.committed == 1
    acknowledge_append(raw, 2, 3)
    assert raw.raft.raft_log.committed == 3
