"""Section 6 of the extended Raft paper, and the thesis on membership, transfers and clients.

Nodes use the configuration that they have applied, not the latest one in their log (decision
"Membership before apply").
"""

from __future__ import annotations

import pytest

from raftify.core.types import ConfChangeTransition, ConfState, Message, MessageType, Role
from raftify.errors import LeaderTransferring, NotLeader, PendingConfChange
from tests.core.changes import (
    ADD,
    LEARNER,
    REMOVE,
    change_membership,
    conf_change,
    conf_change_v2,
    conf_state_of,
    ready_leader,
    start_empty_node,
)
from tests.core.network import (
    Network,
    acknowledge_append,
    make_leader,
    persist_ready,
    role,
    take_messages,
)
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]
EXPLICIT = ConfChangeTransition.EXPLICIT


def joint_cluster() -> Network:
    """Return a cluster with node 1 as leader in the joint configuration of (1 2 3) and (1 4 5)."""
    network = Network.of(VOTERS)
    network.elect(1)
    start_empty_node(network, 4)
    start_empty_node(network, 5)
    change_all = conf_change_v2((ADD, 4), (ADD, 5), (REMOVE, 2), (REMOVE, 3), transition=EXPLICIT)
    change_membership(network, 1, change_all)
    assert conf_state_of(network, 5) == ConfState((1, 4, 5), voters_outgoing=(1, 2, 3))
    return network


# -- §6, thesis 4.3: joint consensus -------------------------------------------------------


def test_joint_entries_go_to_both_configurations() -> None:
    """§6: "Log entries are replicated to all servers in both configurations."."""
    network = joint_cluster()
    network.propose(1, b"x")
    assert [node.applied for node in network.nodes.values()] == [[b"x"]] * 5


@pytest.mark.parametrize("node_id", [2, 4])
def test_joint_any_server_of_both_configurations_can_be_leader(node_id: int) -> None:
    """§6: "Any server from either configuration may serve as leader."."""
    network = joint_cluster()
    network.elect(node_id)
    network.propose(node_id, b"x")
    assert network[1].applied == [b"x"]


@pytest.mark.parametrize(
    ("up", "wins"),
    [
        ({1, 2, 4}, True),
        ({2, 3, 4, 5}, True),
        ({1, 2, 3}, False),
        ({1, 4, 5}, False),
    ],
)
def test_joint_agreement_needs_separate_majorities(up: set[int], wins: bool) -> None:
    """§6: "Agreement (for elections and entry commitment) requires separate majorities from both
    the old and new configurations."
    """
    network = joint_cluster()
    network.isolate(*(set(network.nodes) - up))
    candidate = max(up - {1})
    network[candidate].raw.campaign()
    network.settle()
    assert (network.raft(candidate).role is Role.LEADER) is wins


def test_requests_are_served_during_a_joint_change() -> None:
    """§6: "Joint consensus ... allows the cluster to continue servicing client requests throughout
    the configuration change."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    start_empty_node(network, 4)
    applied = []
    network[1].raw.propose_conf_change(b"", conf_change_v2((ADD, 4), (REMOVE, 3)))
    for number in range(6):
        applied.append(b"%d" % number)
        network.propose(1, applied[-1])
        network.tick(1)
        assert network[1].applied == applied
    assert conf_state_of(network, 1) == ConfState((1, 2, 4))


def test_the_new_configuration_is_proposed_when_the_joint_one_is_committed() -> None:
    """§6: "Once C_old,new has been committed ... it is now safe for the leader to create a log
    entry describing C_new". It must not do so earlier, when the entry is only in its log.
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(1)
    network[1].raw.propose_conf_change(b"", conf_change_v2((REMOVE, 3), (LEARNER, 2)))
    network.settle()
    network.tick(1, 3)
    assert len(network[1].terms()) == 2
    network.recover()
    network.tick(1, 4)
    assert conf_state_of(network, 1) == ConfState((1,), learners=(2,))
    assert len(network[1].terms()) == 3


def test_a_leader_that_removes_itself_does_not_count_itself() -> None:
    """§6: "there will be a period of time ... when the leader is managing a cluster that does not
    include itself; it replicates log entries but does not count itself in majorities."
    """
    raw = ready_leader(VOTERS)
    raw.apply_conf_change(conf_change_v2((REMOVE, 1), (ADD, 4), transition=EXPLICIT))
    raw.propose(b"", b"x")
    persist_ready(raw)
    # If the leader counted itself, it would have a majority of (2 3 4).
    acknowledge_append(raw, 2, 3)
    assert raw.raft.raft_log.committed == 2
    acknowledge_append(raw, 4, 3)
    assert raw.raft.raft_log.committed == 3


def test_new_servers_catch_up_as_learners() -> None:
    """§6: "the new servers join the cluster as non-voting members (the leader replicates log
    entries to them, but they are not considered for majorities)"; thesis 4.2.1.
    """
    network = Network.of(VOTERS)
    network.elect(1)
    start_empty_node(network, 4)
    network.propose(1, b"a")
    change_membership(network, 1, conf_change(LEARNER, 4))
    assert network.raft(4).raft_log.committed == network.raft(1).raft_log.committed == 4
    network.isolate(1, 4)
    network[1].raw.propose(b"", b"x")
    network.settle()
    assert network.raft(1).raft_log.committed == 4
    network.recover()
    change_membership(network, 1, conf_change(ADD, 4))
    assert conf_state_of(network, 4) == ConfState((1, 2, 3, 4))


@pytest.mark.parametrize("check_quorum", [True, False])
def test_removed_servers_do_not_disrupt_a_follower_with_a_leader(check_quorum: bool) -> None:
    """§6: "servers disregard RequestVote RPCs when they believe a current leader exists. ... if a
    server receives a RequestVote RPC within the minimum election timeout of hearing from a current
    leader, it does not update its term or grant its vote."; thesis 4.2.3. This needs check_quorum.
    """
    raw = new_raw_node(initial_storage(VOTERS), check_quorum=check_quorum, election_tick=10)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=2, commit=1))
    take_messages(raw)
    for _ in range(9):
        raw.tick()
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=9, index=9, log_term=9))
    assert (raw.raft.term, raw.raft.vote) == ((2, 0) if check_quorum else (9, 3))


def test_a_node_without_a_leader_votes_after_an_election_timeout() -> None:
    """§6: "This does not affect normal elections, where each server waits at least a minimum
    election timeout before starting an election."
    """
    raw = new_raw_node(initial_storage(VOTERS), check_quorum=True, election_tick=10)
    raw.raft.randomized_election_timeout = 19
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=2, commit=1))
    for _ in range(10):
        raw.tick()
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=3, index=9, log_term=1))
    assert (raw.raft.term, raw.raft.vote) == (3, 3)


# -- thesis 4.1: one server at a time ------------------------------------------------------


def test_the_next_change_waits_for_the_previous_one() -> None:
    """Thesis 4.1: the next change may start only after the previous one is committed, because the
    quorums of configurations that are two changes apart may not overlap. Here it must be applied.
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(1)
    network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 3))
    with pytest.raises(PendingConfChange):
        network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 2))
    network.settle()
    with pytest.raises(PendingConfChange):
        network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 2))
    network.recover()
    network.tick(1, 2)
    network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 2))
    network.settle()
    assert conf_state_of(network, 1) == ConfState((1,))


def test_servers_outside_of_the_own_configuration_get_responses() -> None:
    """Thesis 4.1: a server accepts appends from a leader that is not in its configuration, and
    votes for such candidates, because its own configuration may be outdated.
    """
    raw = new_raw_node(initial_storage([1, 2]))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=9, term=2, index=1, log_term=1))
    [vote] = take_messages(raw)
    assert (vote.to, vote.reject) == (9, False)
    raw.step(Message(MessageType.APPEND, from_=9, term=2, index=1, log_term=1))
    [response] = take_messages(raw)
    assert (response.to, response.reject, raw.raft.leader_id) == (9, False, 9)


def test_a_leader_that_removes_itself_steps_down_after_the_commit() -> None:
    """Thesis 4.2.2: "a leader that is removed from the configuration steps down once the C_new
    entry is committed."
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(1)
    network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 1))
    network.settle()
    assert network.raft(1).role is Role.LEADER
    network.recover()
    network.tick(1, 2)
    assert network.raft(1).role is Role.FOLLOWER
    assert network.raft(1).raft_log.committed == 3
    network.tick_all(30)
    [leader] = network.leaders()
    assert leader in (2, 3)


# -- thesis 3.10: leadership transfer ------------------------------------------------------


def test_a_transfer_step_by_step() -> None:
    """Thesis 3.10: 1. "The prior leader stops accepting new client requests." 2. "The prior leader
    fully updates the target server's log". 3. "The prior leader sends a TimeoutNow request to the
    target server. This request has the same effect as the target server's election timer firing".
    """
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    acknowledge_append(raw, 3, 2)
    take_messages(raw)
    raw.transfer_leader(2)
    with pytest.raises(LeaderTransferring):
        raw.propose(b"", b"x")
    raw.tick()
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    kinds = [m.msg_type for m in take_messages(raw) if m.to == 2]
    assert MessageType.TIMEOUT_NOW not in kinds
    acknowledge_append(raw, 2, 2)
    assert MessageType.TIMEOUT_NOW in [m.msg_type for m in take_messages(raw) if m.to == 2]

    target = new_raw_node(initial_storage(VOTERS), pre_vote=True, check_quorum=True)
    target.step(Message(MessageType.HEARTBEAT, from_=1, term=2, commit=1))
    take_messages(target)
    target.step(Message(MessageType.TIMEOUT_NOW, from_=1, term=2))
    assert (role(target), target.raft.term) == (Role.CANDIDATE, 3)
    assert {m.msg_type for m in take_messages(target)} == {MessageType.REQUEST_VOTE}


def test_a_transfer_is_aborted_after_an_election_timeout() -> None:
    """Thesis 3.10: "If leadership transfer does not complete after about an election timeout, the
    prior leader aborts the transfer and resumes accepting client requests."
    """
    raw = new_raw_node(initial_storage(VOTERS), election_tick=10)
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    raw.transfer_leader(2)
    for _ in range(9):
        raw.tick()
    with pytest.raises(LeaderTransferring):
        raw.propose(b"", b"x")
    raw.tick()
    raw.propose(b"", b"x")
    assert (role(raw), raw.raft.raft_log.last_index()) == (Role.LEADER, 3)


# -- thesis 6.2 to 6.4: clients ------------------------------------------------------------


def test_a_server_that_is_not_leader_returns_the_leader() -> None:
    """Thesis 6.2: a server that is not the leader returns the leader's id if it knows one, or
    forwards the request.
    """
    network = Network.of(VOTERS)
    with pytest.raises(NotLeader) as rejection:
        network[2].raw.propose_batch([])
    assert rejection.value.leader_id == 0
    network.elect(1)
    with pytest.raises(NotLeader) as rejection:
        network[2].raw.propose_batch([])
    assert rejection.value.leader_id == 1
    network.propose(2, b"x")
    assert network[3].applied == [b"x"]


def test_a_leader_without_responses_steps_down() -> None:
    """Thesis 6.2: "a leader in Raft steps down if an election timeout elapses without a successful
    round of heartbeats to a majority of its cluster".
    """
    network = Network.of(VOTERS, check_quorum=True, election_tick=10)
    network.elect(1)
    network.tick(1, 10)
    network.isolate(1)
    network.tick(1, 9)
    assert network.leaders() == [1]
    network.tick(1, 11)
    assert network.leaders() == []
    assert network.raft(1).leader_id == 0


def test_a_read_step_by_step() -> None:
    """Thesis 6.4: the leader waits until it has committed an entry in its term, and saves its
    commit index. After a majority has responded to a new round of heartbeats, it answers with the
    saved index.
    """
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.read_index(b"r")
    assert not [m for m in take_messages(raw) if m.context]
    acknowledge_append(raw, 2, 2)
    beats = [m for m in take_messages(raw) if m.msg_type is MessageType.HEARTBEAT]
    assert sorted(m.to for m in beats) == [2, 3]
    # Later commits do not change the read index.
    raw.propose(b"", b"x")
    persist_ready(raw)
    acknowledge_append(raw, 2, 3)
    assert (raw.raft.raft_log.committed, raw.raft.read_states) == (3, [])
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=3, term=2, context=beats[0].context))
    [read] = raw.raft.read_states
    assert (read.index, read.request_ctx) == (2, b"r")


def test_one_round_of_heartbeats_confirms_all_waiting_reads() -> None:
    """Thesis 6.4: one round of heartbeats confirms any number of reads.

    Here they waited for the first commit of a new leader.
    """
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    for number in range(100):
        raw.read_index(b"%d" % number)
    acknowledge_append(raw, 2, 2)
    beats = [m for m in take_messages(raw) if m.msg_type is MessageType.HEARTBEAT and m.context]
    assert len(beats) == 2, "one heartbeat for each follower"
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=3, term=2, context=beats[0].context))
    assert [r.request_ctx for r in raw.raft.read_states] == [b"%d" % i for i in range(100)]


def test_followers_request_a_read_index_from_the_leader() -> None:
    """Thesis 6.4: a follower requests a read index from the leader, and serves the read itself."""
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, b"x")
    network[3].raw.read_index(b"r")
    network.settle()
    assert [(read.index, read.request_ctx) for read in network[3].reads] == [(3, b"r")]
    assert network[1].reads == []
