"""Log replication and safety: sections 5.3 to 5.5 and 8 of the Raft paper."""

from __future__ import annotations

import pytest

from raftify.core.types import Entry, Message, MessageType
from tests.core.network import (
    Network,
    Node,
    acknowledge_append,
    all_entries,
    entries,
    make_leader,
    persist_ready,
    storage_with_log,
    take_messages,
)
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

VOTERS = [1, 2, 3]


# -- §5.3 Log replication ------------------------------------------------------------------


def test_a_leader_appends_and_sends_proposals() -> None:
    """§5.3: "The leader appends the command to its log as a new entry, then issues AppendEntries
    RPCs in parallel to each of the other servers"; "the leader includes the index and term of the
    entry in its log that immediately precedes the new entries".
    """
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    for follower in (2, 3):
        acknowledge_append(raw, follower, 2)
    take_messages(raw)
    raw.propose(b"", b"x")
    expected = Entry(term=2, index=3, data=b"x")
    assert raw.raft.raft_log.unstable.entries == [expected]
    sent = sorted(take_messages(raw), key=lambda m: m.to)
    assert [(m.msg_type, m.to, m.index, m.log_term, m.commit, m.entries) for m in sent] == [
        (MessageType.APPEND, to, 2, 2, 2, [expected]) for to in (2, 3)
    ]


@pytest.mark.parametrize(
    ("size", "acceptors", "committed"),
    [
        (1, [], True),
        (3, [], False),
        (3, [2], True),
        (3, [2, 3], True),
        (5, [], False),
        (5, [2], False),
        (5, [2, 3], True),
        (5, [2, 3, 4, 5], True),
    ],
)
def test_an_entry_commits_when_it_is_on_a_majority(
    size: int, acceptors: list[int], committed: bool
) -> None:
    """§5.3: "A log entry is committed once the leader that created the entry has replicated it on a
    majority of the servers"; "This also commits all preceding entries in the leader's log".
    """
    raw = new_raw_node(initial_storage(range(1, size + 1)))
    make_leader(raw)
    raw.propose(b"", b"x")
    persist_ready(raw)
    for follower in acceptors:
        acknowledge_append(raw, follower, 3)
    assert (raw.raft.raft_log.committed == 3) is committed


def test_followers_learn_the_commit_index_and_apply_in_order() -> None:
    """§5.3: "The leader keeps track of the highest index it knows to be committed, and it includes
    that index in future AppendEntries RPCs ... Once a follower learns that a log entry is
    committed, it applies the entry to its local state machine (in log order)."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"a", b"b", b"c")
    assert [node.applied for node in network.nodes.values()] == [[b"a", b"b", b"c"]] * 3
    assert {m.commit for m in network.log if m.msg_type is MessageType.APPEND} >= {1, 2, 5}


@pytest.mark.parametrize(
    ("terms", "previous", "accepted", "hint", "hint_term"),
    [
        # The log has the preceding entry.
        ([1, 2], (0, 0), True, 0, 0),
        ([1, 2], (1, 1), True, 0, 0),
        ([1, 2], (2, 2), True, 0, 0),
        # It has another one there.
        ([1, 2], (1, 2), False, 1, 1),
        # It ends before; the whole term that cannot match is skipped.
        ([1, 2], (3, 3), False, 2, 2),
        ([1, 2], (3, 1), False, 1, 1),
    ],
)
def test_the_consistency_check(
    terms: list[int], previous: tuple[int, int], accepted: bool, hint: int, hint_term: int
) -> None:
    """§5.3: "If the follower does not find an entry in its log with the same index and term, then
    it refuses the new entries"; "the follower can include the term of the conflicting entry and the
    first index it stores for that term".
    """
    raw = new_raw_node(storage_with_log(VOTERS, terms))
    raw.raft.become_follower(3, 2)
    raw.step(Message(MessageType.APPEND, from_=2, term=3, index=previous[0], log_term=previous[1]))
    [response] = take_messages(raw)
    assert (response.msg_type, response.reject) == (MessageType.APPEND_RESPONSE, not accepted)
    assert (response.reject_hint, response.log_term) == (hint, hint_term)
    assert response.index == previous[0]


@pytest.mark.parametrize(
    ("previous", "new", "terms", "unstable"),
    [
        ((2, 2), [(3, 3)], [1, 2, 3], [3]),
        ((1, 1), [(2, 3), (3, 4)], [1, 3, 4], [3, 4]),
        ((0, 0), [(1, 1)], [1, 2], []),
        ((0, 0), [(1, 3)], [3], [3]),
    ],
)
def test_conflicting_entries_are_overwritten(
    previous: tuple[int, int], new: list[tuple[int, int]], terms: list[int], unstable: list[int]
) -> None:
    """§5.3: "the leader handles inconsistencies by forcing the followers' logs to duplicate its
    own"; "If an existing entry conflicts with a new one ..., delete the existing entry and all that
    follow it"; "Append any new entries not already in the log" (Figure 2).
    """
    raw = new_raw_node(storage_with_log(VOTERS, [1, 2]))
    raw.step(
        Message(
            MessageType.APPEND,
            from_=2,
            term=4,
            index=previous[0],
            log_term=previous[1],
            entries=entries(*new),
        )
    )
    log = raw.raft.raft_log
    assert [entry.term for entry in all_entries(log)] == terms
    assert [entry.term for entry in log.unstable.entries] == unstable


LEADERS_LOG = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]


@pytest.mark.parametrize(
    "terms",
    [
        [1, 1, 1, 4, 4, 5, 5, 6, 6],
        [1, 1, 1, 4],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        [1, 1, 1, 4, 4, 4, 4],
        [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ],
    ids="abcdef",
)
def test_a_leader_repairs_the_logs_of_followers(terms: list[int]) -> None:
    """§5.3, Figure 7: any follower's log becomes equal to the leader's, and a node with a shorter
    log does not replace the leader.
    """
    # Term 8 of the figure starts when node 1 is elected. Node 3 has the same log.
    nodes = [
        Node(config(1), storage_with_log(VOTERS, LEADERS_LOG, term=7)),
        Node(config(2), storage_with_log(VOTERS, terms, term=7)),
        Node(config(3), storage_with_log(VOTERS, LEADERS_LOG, term=7)),
    ]
    network = Network(nodes)
    network.elect(1)
    network.propose(1, b"x")
    network.tick(1)
    assert network[2].terms() == network[1].terms() == [*LEADERS_LOG, 8, 8]
    assert network.committed() == {1: 12, 2: 12, 3: 12}


# -- §5.4 Safety ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("terms", "index", "log_term", "granted"),
    [
        # The same last term: the longer log, or one as long.
        ([1], 1, 1, True),
        ([1], 2, 1, True),
        ([1, 1], 1, 1, False),
        # The later last term, whatever the length.
        ([1], 1, 2, True),
        ([1, 1], 1, 2, True),
        ([2], 1, 1, False),
        ([2], 2, 1, False),
        ([2, 1], 1, 1, False),
    ],
)
def test_votes_are_granted_only_to_up_to_date_candidates(
    terms: list[int], index: int, log_term: int, granted: bool
) -> None:
    """§5.4.1: "the voter denies its vote if its own log is more up-to-date than that of the
    candidate."
    """
    raw = new_raw_node(storage_with_log(VOTERS, terms, term=2))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=3, index=index, log_term=log_term))
    [response] = take_messages(raw)
    assert response.reject is not granted


def test_a_vote_request_describes_the_candidates_log() -> None:
    """§5.4.1: "the RPC includes information about the candidate's log"."""
    raw = new_raw_node(storage_with_log(VOTERS, [1, 2]))
    raw.campaign()
    for message in take_messages(raw):
        assert (message.index, message.log_term, message.term) == (2, 2, 3)


@pytest.mark.parametrize(("index", "committed"), [(1, 0), (2, 0), (3, 3)])
def test_only_entries_of_the_current_term_commit_by_counting(index: int, committed: int) -> None:
    """§5.4.2, Figure 8: "Raft never commits log entries from previous terms by counting replicas.
    Only log entries from the leader's current term are committed by counting replicas".
    """
    raw = new_raw_node(storage_with_log([1, 2], [1, 2]))
    make_leader(raw)
    acknowledge_append(raw, 2, index)
    assert raw.raft.raft_log.committed == committed


def test_figure_8() -> None:
    """§5.4.2, Figure 8: an entry of term 2 on a majority is not committed and can be replaced.

    PySyncObj#110, async-raft#108.
    """
    members = range(1, 6)
    logs = {1: [1, 2], 2: [1, 2], 3: [1, 2], 4: [1], 5: [1, 3]}
    network = Network(
        Node(config(i), storage_with_log(members, log, term=3)) for i, log in logs.items()
    )
    # (c) S1 is leader at term 4. S2 and S3 have its entry of term 2, but not the one of term 4.
    network.filter(lambda m: not any(entry.term == 4 for entry in m.entries))
    network.isolate(1, 2, 3)
    network.elect(1)
    for follower in (2, 3):
        acknowledge_append(network[1].raw, follower, 2)
    network.settle()
    assert network.committed() == dict.fromkeys(members, 0)
    # (d) S1 is unavailable. S5 wins with the votes of S3 and S4, and replaces the entry.
    network.recover()
    network.isolate(1)
    network.tick_all(45, without=[1, 2, 3, 4])
    assert network.leaders() == [1, 5]
    network.propose(5, b"x")
    assert network[3].terms() == network[5].terms() == [1, 3, 5, 5]
    assert network.committed()[3] == 4


def test_a_new_leader_commits_an_entry_of_its_term_first() -> None:
    """§8: "Raft handles this by having each leader commit a blank no-op entry into the log at the
    start of its term."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    last = all_entries(network.raft(1).raft_log)[-1]
    assert (last.term, last.data) == (2, b"")
    assert network.committed() == {1: 2, 2: 2, 3: 2}


# -- §5.5, Figure 2 ------------------------------------------------------------------------


def test_repeated_requests_change_nothing() -> None:
    """§5.5: "Raft RPCs are idempotent, so this causes no harm."."""
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"a")
    before = [(node.terms(), list(node.applied)) for node in network.nodes.values()]
    network.deliver(list(network.log))
    network.settle()
    assert [(node.terms(), node.applied) for node in network.nodes.values()] == before
    assert network.leaders() == [1]


def test_a_follower_commits_only_entries_up_to_the_last_new_one() -> None:
    """Figure 2: "If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index of last
    new entry)".
    """
    for new, commit, expected in (
        ([(2, 1)], 1, 1),
        ([(2, 1)], 2, 2),
        ([(2, 1)], 3, 2),
        ([], 9, 1),
    ):
        raw = new_raw_node(initial_storage(VOTERS))
        raw.step(
            Message(
                MessageType.APPEND,
                from_=2,
                term=2,
                index=1,
                log_term=1,
                entries=entries(*new),
                commit=commit,
            )
        )
        assert raw.raft.raft_log.committed == expected


def test_term_and_vote_survive_a_restart() -> None:
    """Figure 2: "Persistent state on all servers: (Updated on stable storage before responding to
    RPCs)". A node that loses its vote could vote twice.
    """
    network = Network.of(VOTERS)
    network[2].raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=5, index=9, log_term=1))
    network[2].process()
    network[2].restart()
    assert (network.raft(2).term, network.raft(2).vote) == (5, 3)
    network[2].raw.step(Message(MessageType.REQUEST_VOTE, from_=1, term=5, index=9, log_term=1))
    [response] = network[2].process()
    assert response.reject
