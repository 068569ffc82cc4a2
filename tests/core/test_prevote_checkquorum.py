"""Pre-vote (thesis section 9.6) and check-quorum (thesis sections 6.2 and 4.2.3)."""

from __future__ import annotations

import pytest

from raftify.core.election import CAMPAIGN_TRANSFER
from raftify.core.types import HardState, Message, MessageType, Role
from tests.core.network import Network, Node, make_leader, role, storage_with_log, take_messages
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

VOTERS = [1, 2, 3]


# -- pre-vote --------------------------------------------------------------------------------


def test_a_pre_vote_request_changes_neither_term_nor_vote() -> None:
    raw = new_raw_node(initial_storage(VOTERS), pre_vote=True)
    raw.raft.load_state(HardState(term=4, vote=3, commit=1))
    raw.campaign()
    assert (role(raw), raw.raft.term, raw.raft.vote) == (Role.PRE_CANDIDATE, 4, 3)
    assert [(m.msg_type, m.term) for m in take_messages(raw)] == [
        (MessageType.REQUEST_PRE_VOTE, 5)
    ] * 2


def test_granting_a_pre_vote_changes_neither_term_nor_vote() -> None:
    """canonical/raft#196: a granted pre-vote is not a vote."""
    raw = new_raw_node(initial_storage(VOTERS), pre_vote=True)
    raw.step(Message(MessageType.REQUEST_PRE_VOTE, from_=2, term=9, index=1, log_term=1))
    [response] = take_messages(raw)
    assert (response.reject, response.term) == (False, 9)
    assert (raw.raft.term, raw.raft.vote, raw.raft.election_elapsed) == (1, 0, 0)
    # The node grants pre-votes to all other nodes as well.
    raw.step(Message(MessageType.REQUEST_PRE_VOTE, from_=3, term=9, index=1, log_term=1))
    assert not take_messages(raw)[0].reject


def test_a_pre_candidate_takes_the_higher_term_of_a_rejection() -> None:
    raw = new_raw_node(initial_storage(VOTERS), pre_vote=True)
    raw.campaign()
    raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=2, term=6, reject=True))
    assert (role(raw), raw.raft.term) == (Role.FOLLOWER, 6)


def test_a_pre_candidate_that_loses_keeps_its_term() -> None:
    raw = new_raw_node(initial_storage(VOTERS), pre_vote=True)
    raw.campaign()
    for voter in (2, 3):
        raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=voter, term=1, reject=True))
    assert (role(raw), raw.raft.term) == (Role.FOLLOWER, 1)


def test_pre_votes_of_an_earlier_campaign_are_not_counted() -> None:
    raw = new_raw_node(initial_storage([1, 2, 3, 4, 5]), pre_vote=True)
    for voter in (2, 3):
        raw.campaign()
        raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=voter, term=2))
        assert (role(raw), raw.raft.term) == (Role.PRE_CANDIDATE, 1)


def test_a_pre_vote_is_granted_only_to_an_up_to_date_log() -> None:
    """ClickHouse/NuRaft#134: otherwise nodes with old logs disrupt leaders repeatedly."""
    network = Network.of(VOTERS, pre_vote=True)
    network.elect(1)
    network.isolate(3)
    network.propose(1, b"x")
    network.recover()
    network.isolate(1)
    network[3].raw.campaign()
    network.settle()
    assert (network.roles()[3], network.raft(3).term) == (Role.PRE_CANDIDATE, 2)
    network.elect(2)


def test_a_returning_partitioned_node_does_not_disrupt_the_leader() -> None:
    network = Network.of(VOTERS, pre_vote=True, check_quorum=True)
    network.elect(1)
    network.isolate(3)
    network.tick_all(100)
    assert network.raft(3).term == 2
    network.recover()
    network.tick_all(30)
    assert network.leaders() == [1]
    assert network.raft(1).term == 2
    network.propose(1, b"x")
    assert network[3].applied == [b"x"]


def test_a_node_with_a_lower_term_can_win() -> None:
    """etcd#8243, canonical/raft#279: a request with a lower term needs a response.

    The leader is unavailable. Node 2 has the longer log and the lower term, and node 3 the
    opposite.
    """
    members = [1, 2, 3]
    nodes = [
        Node(config(1, pre_vote=True), storage_with_log(members, [1, 1, 1], term=1, commit=1)),
        Node(config(2, pre_vote=True), storage_with_log(members, [1, 1, 1], term=1, commit=1)),
        Node(config(3, pre_vote=True), storage_with_log(members, [1, 1], term=5, commit=1)),
    ]
    network = Network(nodes)
    network.isolate(1)
    network.tick_all(80)
    assert network.leaders() == [2]


def test_the_response_to_an_old_pre_vote_request_has_the_current_term() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.raft.become_follower(5, 0)
    raw.step(Message(MessageType.REQUEST_PRE_VOTE, from_=2, term=3, index=9, log_term=3))
    [response] = take_messages(raw)
    assert (response.msg_type, response.term, response.reject) == (
        MessageType.REQUEST_PRE_VOTE_RESPONSE,
        5,
        True,
    )


@pytest.mark.slow
def test_a_rolling_upgrade_to_pre_vote() -> None:
    """hashicorp/raft#530: two nodes use pre-vote and one does not.

    Every order must elect a leader.
    """
    for old in VOTERS:
        nodes = [Node(config(i, pre_vote=i != old), initial_storage(VOTERS)) for i in VOTERS]
        network = Network(nodes)
        for node_id in VOTERS:
            network.elect(node_id)
            assert network.leaders() == [node_id]
        # The node without pre-vote was partitioned. Its term is higher, but its log is behind.
        leader = next(i for i in VOTERS if i != old)
        network.elect(leader)
        network.isolate(old)
        network.propose(leader, b"x")
        network[old].raw.campaign()
        network.settle()
        network.recover()
        network.tick_all(300)
        assert len(network.leaders()) == 1
        network.propose(network.leaders()[0], b"y")
        assert [node.applied for node in network.nodes.values()] == [[b"x", b"y"]] * 3


# -- check-quorum ----------------------------------------------------------------------------


def test_a_leader_with_a_quorum_stays() -> None:
    network = Network.of(VOTERS, check_quorum=True)
    network.elect(1)
    network.isolate(3)
    network.tick_all(100, without=[3])
    assert network.leaders() == [1]


def test_learners_do_not_count_for_the_quorum() -> None:
    network = Network.of([1, 2], [3, 4], check_quorum=True)
    network.elect(1)
    network.isolate(2)
    network.tick_all(20, without=[2])
    assert network.leaders() == []


@pytest.mark.parametrize("kind", [MessageType.REQUEST_VOTE, MessageType.REQUEST_PRE_VOTE])
def test_a_follower_with_an_active_leader_ignores_vote_requests(kind: MessageType) -> None:
    """Thesis 4.2.3: removed nodes must not disrupt the leader (hashicorp/raft#476)."""
    raw = new_raw_node(initial_storage(VOTERS), check_quorum=True)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=1))
    take_messages(raw)
    request = Message(kind, from_=3, term=9, index=9, log_term=9)
    for _ in range(raw.raft.election_timeout):
        raw.step(request)
        assert take_messages(raw) == []
        assert raw.raft.term == 1
        raw.raft.election_elapsed += 1
    raw.step(request)
    assert [m.reject for m in take_messages(raw)] == [False]


def test_a_leader_with_an_active_quorum_ignores_vote_requests() -> None:
    raw = new_raw_node(initial_storage(VOTERS), check_quorum=True)
    make_leader(raw)
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=9, index=9, log_term=9))
    assert (role(raw), raw.raft.term) == (Role.LEADER, 2)


def test_a_transfer_overrides_the_lease() -> None:
    raw = new_raw_node(initial_storage(VOTERS), check_quorum=True)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=1))
    take_messages(raw)
    raw.step(
        Message(
            MessageType.REQUEST_VOTE,
            from_=3,
            term=2,
            index=1,
            log_term=1,
            context=CAMPAIGN_TRANSFER,
        )
    )
    assert [m.reject for m in take_messages(raw)] == [False]


@pytest.mark.parametrize("option", ["check_quorum", "pre_vote"])
@pytest.mark.parametrize("kind", [MessageType.HEARTBEAT, MessageType.APPEND])
def test_a_leader_with_a_lower_term_gets_a_response(option: str, kind: MessageType) -> None:
    """Otherwise a node with a higher term could neither win an election nor follow the leader."""
    raw = new_raw_node(initial_storage(VOTERS), **{option: True})
    raw.raft.become_follower(5, 0)
    raw.step(Message(kind, from_=2, term=3))
    [response] = take_messages(raw)
    assert (response.msg_type, response.term, response.to) == (MessageType.APPEND_RESPONSE, 5, 2)


def test_other_messages_with_a_lower_term_are_dropped() -> None:
    raw = new_raw_node(initial_storage(VOTERS), check_quorum=True, pre_vote=True)
    raw.raft.become_follower(5, 0)
    for kind in MessageType:
        if kind not in (
            MessageType.HEARTBEAT,
            MessageType.APPEND,
            MessageType.REQUEST_PRE_VOTE,
            MessageType.REQUEST_VOTE,
        ):
            raw.raft.step(Message(kind, from_=2, term=3))
    assert take_messages(raw) == []
    assert raw.raft.term == 5


def check_stuck_candidate_is_freed(network: Network) -> None:
    """Increase the term of node 3 while it is partitioned. Afterwards, a leader must be elected."""
    network.elect(1)
    network.isolate(3)
    for _ in range(3):
        network[3].raw.campaign()
    network.settle()
    ahead = network.raft(3).term
    network.recover()
    network.tick_all(30)
    assert len(network.leaders()) == 1
    assert min(network.raft(i).term for i in VOTERS) >= ahead


def test_a_stuck_candidate_is_freed() -> None:
    """FreeStuckCandidate of etcd: without pre-vote, the partitioned node increased its term."""
    network = Network.of(VOTERS, check_quorum=True)
    check_stuck_candidate_is_freed(network)


def test_a_stuck_candidate_without_check_quorum_is_freed() -> None:
    """Short fault run 7: others ignored its vote requests, and it did not respond to the leader.

    raft-rs sends this response only if the candidate itself has check_quorum or pre_vote enabled.
    The options can differ between nodes during a rolling change.
    """
    network = Network.of(VOTERS, check_quorum=True)
    network.raft(3).check_quorum = False
    check_stuck_candidate_is_freed(network)


def test_a_follower_of_a_newer_leader_ignores_the_old_one() -> None:
    """The node is not stuck, because it has a leader. raft-rs does not respond, either."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.raft.become_follower(5, 3)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=3))
    assert take_messages(raw) == []


def test_the_leader_lease_expires_at_a_learner() -> None:
    """etcd: the election timer of a learner also runs. Otherwise it would reject votes forever."""
    raw = new_raw_node(initial_storage([1, 2], [3]), 3, check_quorum=True)
    raw.step(Message(MessageType.HEARTBEAT, from_=1, term=1))
    take_messages(raw)
    for _ in range(10):
        raw.tick()
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=2, index=1, log_term=1))
    assert [m.reject for m in take_messages(raw)] == [False]


# -- both ------------------------------------------------------------------------------------


def test_a_pre_candidate_clears_its_leader() -> None:
    """raft-rs#84, etcd#8334: otherwise two pre-candidates reject each other forever."""
    network = Network.of(VOTERS, pre_vote=True, check_quorum=True)
    network.elect(1)
    network.isolate(1)
    network.cut(2, 3)
    # Node 2 does not win its pre-vote. It also clears its leader, node 1.
    network[2].raw.campaign()
    network.settle()
    assert network.roles()[2] is Role.PRE_CANDIDATE
    assert network.raft(2).leader_id == 0
    network.recover()
    network.isolate(1)
    network.raft(3).election_elapsed = 0
    for _ in range(10):
        network.raft(3).election_elapsed += 1
    network.elect(3)


def test_one_way_links_do_not_increase_terms() -> None:
    """A node that can send but not receive messages must not disrupt the leader repeatedly."""
    network = Network.of(VOTERS, pre_vote=True, check_quorum=True)
    network.elect(1)
    network.drop(1, 3)
    network.drop(2, 3)
    network.tick_all(100)
    assert network.leaders() == [1]
    assert network.raft(1).term == 2
