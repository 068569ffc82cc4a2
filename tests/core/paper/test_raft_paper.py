"""Sections 5.1 and 5.2 of the extended Raft paper. Each test quotes the statement that it tests.

The nodes use neither pre-vote nor check-quorum, which are not part of the paper.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftify.core.raw_node import RawNode
from raftify.core.types import HardState, Message, MessageType, Role
from tests.core.network import Node, entries, make_leader, role, storage_with_log, take_messages
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

VOTERS = [1, 2, 3]


def become_candidate(raw: RawNode) -> None:
    raw.campaign()
    take_messages(raw)


def become_follower_of_2(raw: RawNode) -> None:
    raw.step(Message(MessageType.APPEND, from_=2, term=raw.raft.term + 1))
    take_messages(raw)


# -- §5.1 Raft basics ----------------------------------------------------------------------


@pytest.mark.parametrize("become", [become_follower_of_2, become_candidate, make_leader])
def test_a_higher_term_makes_a_server_a_follower(
    become: Callable[[RawNode], None],
) -> None:
    """§5.1: "If one server's current term is smaller than the other's, then it updates its current
    term to the larger value. If a candidate or leader discovers that its term is out of date, it
    immediately reverts to follower state."
    """
    raw = new_raw_node(initial_storage(VOTERS))
    become(raw)
    raw.step(Message(MessageType.APPEND, from_=3, term=9))
    assert (raw.raft.term, raw.raft.role, raw.raft.leader_id) == (9, Role.FOLLOWER, 3)


def test_a_stale_term_is_rejected() -> None:
    """§5.1: "If a server receives a request with a stale term number, it rejects the request."."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.raft.become_follower(5, 2)
    raw.step(
        Message(MessageType.APPEND, from_=3, term=4, index=1, log_term=1, entries=entries((2, 4)))
    )
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=4, index=9, log_term=4))
    [response] = take_messages(raw)
    assert response.msg_type is MessageType.REQUEST_VOTE_RESPONSE
    assert (response.to, response.term, response.reject) == (3, 5, True)
    assert raw.raft.raft_log.last_index() == 1
    assert (raw.raft.leader_id, raw.raft.vote) == (2, 0)


# -- §5.2 Leader election ------------------------------------------------------------------


def test_servers_start_as_followers() -> None:
    """§5.2: "When servers start up, they begin as followers."."""
    assert new_raw_node(initial_storage(VOTERS)).raft.role is Role.FOLLOWER
    assert (
        new_raw_node(storage_with_log(VOTERS, [1, 2], term=7, vote=1, commit=1)).raft.role
        is Role.FOLLOWER
    )


def test_a_leader_sends_heartbeats_every_interval() -> None:
    """§5.2: "Leaders send periodic heartbeats ... to all followers in order to maintain their
    authority."
    """
    raw = new_raw_node(initial_storage(VOTERS), heartbeat_tick=3, election_tick=10)
    make_leader(raw)
    counts = []
    for _ in range(6):
        raw.tick()
        counts.append(sorted((m.msg_type.name, m.to) for m in take_messages(raw)))
    beat = [("HEARTBEAT", 2), ("HEARTBEAT", 3)]
    assert counts == [[], [], beat, [], [], beat]


@pytest.mark.parametrize("initial_role", ["follower", "candidate"])
def test_an_election_starts_without_a_leader(initial_role: str) -> None:
    """§5.2: "If a follower receives no communication over a period of time called the election
    timeout, then it ... begins an election"; "To begin an election, a follower increments its
    current term and transitions to candidate state. It then votes for itself and issues RequestVote
    RPCs in parallel to each of the other servers"; a candidate whose election ends without a winner
    "will time out and start a new election by incrementing its term".
    """
    raw = new_raw_node(initial_storage(VOTERS))
    if initial_role == "candidate":
        become_candidate(raw)
    before = raw.raft.term
    for _ in range(2 * raw.raft.election_timeout):
        raw.tick()
        if raw.raft.term > before:
            break
    assert (raw.raft.term, raw.raft.role, raw.raft.vote) == (before + 1, Role.CANDIDATE, 1)
    asked = take_messages(raw)
    assert sorted((m.msg_type, m.to, m.term) for m in asked) == [
        (MessageType.REQUEST_VOTE, 2, before + 1),
        (MessageType.REQUEST_VOTE, 3, before + 1),
    ]


@pytest.mark.parametrize(
    ("size", "votes", "expected"),
    [
        (1, {}, Role.LEADER),
        (3, {2: True, 3: True}, Role.LEADER),
        (3, {2: True}, Role.LEADER),
        (5, {2: True, 3: True, 4: True, 5: True}, Role.LEADER),
        (5, {2: True, 3: True, 4: True}, Role.LEADER),
        (5, {2: True, 3: True}, Role.LEADER),
        # A majority rejects: follower again.
        (3, {2: False, 3: False}, Role.FOLLOWER),
        (5, {2: False, 3: False, 4: False, 5: False}, Role.FOLLOWER),
        (5, {2: True, 3: False, 4: False, 5: False}, Role.FOLLOWER),
        # Undecided.
        (3, {}, Role.CANDIDATE),
        (5, {2: True}, Role.CANDIDATE),
        (5, {2: False, 3: False}, Role.CANDIDATE),
        (5, {}, Role.CANDIDATE),
    ],
)
def test_a_candidate_needs_a_majority(size: int, votes: dict[int, bool], expected: Role) -> None:
    """§5.2: "A candidate wins an election if it receives votes from a majority of the servers in
    the full cluster for the same term."
    """
    raw = new_raw_node(initial_storage(range(1, size + 1)))
    raw.campaign()
    for voter, granted in votes.items():
        raw.step(
            Message(
                MessageType.REQUEST_VOTE_RESPONSE,
                from_=voter,
                term=raw.raft.term,
                reject=not granted,
            )
        )
    assert role(raw) is expected
    assert raw.raft.term == 2


def test_a_repeated_vote_counts_once() -> None:
    """§5.2: votes are counted per server. The network can deliver a response twice."""
    raw = new_raw_node(initial_storage(range(1, 6)))
    raw.campaign()
    for _ in range(3):
        raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=2, term=raw.raft.term))
    assert role(raw) is Role.CANDIDATE


@pytest.mark.parametrize(
    ("voted_for", "candidate_id", "granted"),
    [(0, 2, True), (0, 3, True), (2, 2, True), (3, 3, True), (2, 3, False), (3, 2, False)],
)
def test_one_vote_per_term_first_come_first_served(
    voted_for: int, candidate_id: int, granted: bool
) -> None:
    """§5.2: "Each server will vote for at most one candidate in a given term, on a
    first-come-first-served basis."
    """
    raw = new_raw_node(initial_storage(VOTERS))
    raw.raft.load_state(HardState(term=2, vote=voted_for, commit=1))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=candidate_id, term=2, index=9, log_term=2))
    [response] = take_messages(raw)
    assert (response.msg_type, response.reject) == (MessageType.REQUEST_VOTE_RESPONSE, not granted)
    assert raw.raft.vote == (candidate_id if granted else voted_for)


@pytest.mark.parametrize("term", [2, 3])
def test_a_candidate_follows_a_leader_with_at_least_its_term(term: int) -> None:
    """§5.2: "If the leader's term ... is at least as large as the candidate's current term, then
    the candidate recognizes the leader as legitimate and returns to follower state."
    """
    for msg_type in (MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT):
        raw = new_raw_node(initial_storage(VOTERS))
        become_candidate(raw)
        message = Message(msg_type, from_=2, term=term)
        if msg_type is MessageType.SNAPSHOT:
            message.snapshot = initial_storage(VOTERS).snapshot(1, 1)
        raw.step(message)
        assert (role(raw), raw.raft.leader_id, raw.raft.term) == (Role.FOLLOWER, 2, term)


def test_election_timeouts_are_random() -> None:
    """§5.2: "election timeouts are chosen randomly from a fixed interval"; "Each candidate restarts
    its randomized election timeout at the start of an election".
    """
    raw = new_raw_node(initial_storage(VOTERS), election_tick=10)
    timeouts = set()
    for _ in range(300):
        raw.raft.become_follower(raw.raft.term + 1, 2)
        timeouts.add(raw.raft.randomized_election_timeout)
    assert timeouts == set(range(10, 20))
    timeouts.clear()
    for _ in range(300):
        raw.campaign()
        timeouts.add(raw.raft.randomized_election_timeout)
    assert timeouts == set(range(10, 20))


@pytest.mark.slow
def test_random_timeouts_make_split_votes_rare() -> None:
    """§5.2: "Raft uses randomized election timeouts to ensure that split votes are rare"."""
    collisions = 0
    for seed in range(200):
        nodes = [Node(config(i), initial_storage(range(1, 6)), seed) for i in range(1, 6)]
        timeouts = sorted(node.raft.randomized_election_timeout for node in nodes)
        collisions += timeouts[0] == timeouts[1]
    assert collisions < 100
