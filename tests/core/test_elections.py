"""Elections: votes, priorities, conditions for a campaign, and commit indexes in vote messages."""

from __future__ import annotations

import pytest

from raftify.core.confchange_codec import encode_conf_change
from raftify.core.types import (
    ConfChange,
    ConfChangeType,
    Entry,
    EntryType,
    Message,
    MessageType,
    Role,
)
from raftify.errors import InvariantViolation
from tests.core.network import (
    Network,
    Node,
    make_leader,
    persist_ready,
    role,
    storage_with_log,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

VOTERS = [1, 2, 3]
REQUESTS_AND_RESPONSES = [
    (MessageType.REQUEST_VOTE, MessageType.REQUEST_VOTE_RESPONSE),
    (MessageType.REQUEST_PRE_VOTE, MessageType.REQUEST_PRE_VOTE_RESPONSE),
]


def test_a_vote_is_granted_only_to_an_up_to_date_log() -> None:
    """openraft#1220: processing a vote request must not count as granting it."""
    raw = new_raw_node(storage_with_log(VOTERS, [1, 2, 2]))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=9, index=9, log_term=1))
    [response] = take_messages(raw)
    assert response.reject
    assert (raw.raft.term, raw.raft.vote) == (9, 0)
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=9, index=3, log_term=2))
    [response] = take_messages(raw)
    assert not response.reject
    assert raw.raft.vote == 3


def test_a_follower_with_a_leader_rejects_candidates_of_the_same_term() -> None:
    """Its vote in this term may be unused, because the leader was elected without it."""
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=2))
    take_messages(raw)
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=2, index=9, log_term=2))
    [response] = take_messages(raw)
    assert response.reject
    assert (raw.raft.vote, raw.raft.leader_id) == (0, 2)


@pytest.mark.parametrize(("request_type", "expected_type"), REQUESTS_AND_RESPONSES)
@pytest.mark.parametrize("role_before", list(Role))
def test_every_role_responds_to_vote_requests_with_a_higher_term(
    request_type: MessageType, expected_type: MessageType, role_before: Role
) -> None:
    raw = new_raw_node(initial_storage(VOTERS), pre_vote=True)
    if role_before is Role.LEADER:
        make_leader(raw)
    elif role_before is not Role.FOLLOWER:
        raw.campaign()
        if role_before is Role.CANDIDATE:
            raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=2, term=2))
    take_messages(raw)
    assert role(raw) is role_before
    raw.step(Message(request_type, from_=2, term=7, index=9, log_term=2))
    [response] = take_messages(raw)
    assert (response.msg_type, response.reject, response.term) == (expected_type, False, 7)
    if request_type is MessageType.REQUEST_PRE_VOTE:
        # Only a pre-candidate changes its role: it gives way to the better log.
        assert role(raw) is (Role.FOLLOWER if role_before is Role.PRE_CANDIDATE else role_before)
    else:
        assert (role(raw), raw.raft.vote) == (Role.FOLLOWER, 2)


def test_only_a_granted_vote_resets_the_election_timer() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    for _ in range(5):
        raw.tick()
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=1, index=0, log_term=0))
    assert raw.raft.election_elapsed == 5
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=1, index=1, log_term=1))
    assert raw.raft.election_elapsed == 0


def test_candidates_and_pre_candidates_count_only_responses_of_their_own_type() -> None:
    """canonical/raft#196: a late pre-vote response must not make a candidate leader."""
    raw = new_raw_node(initial_storage(range(1, 6)), pre_vote=True)
    raw.campaign()
    raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=2, term=1))
    raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=3, term=1))
    assert role(raw) is Role.PRE_CANDIDATE
    raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=2, term=2))
    raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=3, term=2))
    assert (role(raw), raw.raft.term, raw.raft.vote) == (Role.CANDIDATE, 2, 1)
    raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=4, term=2))
    raw.step(Message(MessageType.REQUEST_PRE_VOTE_RESPONSE, from_=5, term=2))
    assert (role(raw), raw.raft.vote) == (Role.CANDIDATE, 1)
    persist_ready(raw)
    raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=4, term=2))
    raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=5, term=2))
    assert role(raw) is Role.LEADER


@pytest.mark.parametrize(
    ("own_priority", "candidate_priority", "granted"), [(2, 1, False), (2, 2, True), (2, 3, True)]
)
def test_priority_matters_only_for_equally_up_to_date_logs(
    own_priority: int, candidate_priority: int, granted: bool
) -> None:
    for index, expected in ((1, granted), (2, True)):
        raw = new_raw_node(initial_storage(VOTERS), priority=own_priority)
        raw.step(
            Message(
                MessageType.REQUEST_VOTE,
                from_=2,
                term=2,
                index=index,
                log_term=1,
                priority=candidate_priority,
            )
        )
        [response] = take_messages(raw)
        assert response.reject is not expected


def test_priority_is_ignored_for_a_shorter_log_with_a_newer_term() -> None:
    """Fault run 73: a node had a longer log of an older term, so it could not be elected.

    It rejected the other candidates because of their lower priority, and no leader was elected.
    """
    storage = initial_storage(VOTERS)
    storage.append([Entry(term=1, index=2), Entry(term=1, index=3)])
    raw = new_raw_node(storage, priority=2)
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=3, index=2, log_term=2, priority=1))
    [response] = take_messages(raw)
    assert not response.reject


def test_a_node_that_is_not_a_voter_ignores_priorities() -> None:
    """It may have become a voter with a change whose commit it does not know about."""
    raw = new_raw_node(initial_storage([2, 3]), priority=2)
    assert not raw.raft.promotable
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=2, index=1, log_term=1, priority=1))
    [response] = take_messages(raw)
    assert not response.reject


def test_vote_requests_contain_the_priority() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.set_priority(7)
    raw.campaign()
    assert [message.priority for message in take_messages(raw)] == [7, 7]


# -- conditions for a campaign ---------------------------------------------------------------


def test_a_node_without_configuration_never_campaigns() -> None:
    raw = new_raw_node(MemoryStorage())
    for _ in range(100):
        raw.tick()
    raw.campaign()
    raw.step(Message(MessageType.TIMEOUT_NOW, from_=2, term=1))
    assert role(raw) is Role.FOLLOWER
    assert raw.why_cannot_campaign() == "it has no configuration yet; a leader must send one"


def test_a_learner_never_campaigns() -> None:
    raw = new_raw_node(initial_storage([1, 2], [3]), 3)
    for _ in range(100):
        raw.tick()
    raw.campaign()
    raw.step(Message(MessageType.TIMEOUT_NOW, from_=2, term=1))
    assert role(raw) is Role.FOLLOWER
    assert raw.why_cannot_campaign() == "it is not a voter in its current configuration"


def test_a_leader_does_not_campaign() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    assert raw.why_cannot_campaign() is None
    make_leader(raw)
    raw.campaign()
    assert (role(raw), raw.raft.term) == (Role.LEADER, 2)
    assert raw.why_cannot_campaign() == "it is already the leader"


def test_a_committed_configuration_change_must_be_applied_first() -> None:
    """The change may add or remove voters (etcd#11510 and others)."""
    storage = initial_storage(VOTERS)
    change = encode_conf_change(ConfChange(0, ConfChangeType.ADD_NODE, 4))
    storage.append([Entry(EntryType.CONF_CHANGE, term=1, index=2, data=change)])
    raw = new_raw_node(storage)
    assert raw.why_cannot_campaign() is None, "not committed yet"
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=1, commit=2))
    assert raw.why_cannot_campaign() == "a committed membership change is not applied yet"
    raw.campaign()
    assert role(raw) is Role.FOLLOWER
    ready = persist_ready(raw)
    assert len(ready.committed_entries) == 1
    raw.apply_conf_change(ConfChange(0, ConfChangeType.ADD_NODE, 4))
    raw.advance_apply()
    assert raw.why_cannot_campaign() is None


def test_a_node_does_not_campaign_while_the_storage_loads_entries() -> None:
    storage = storage_with_log(VOTERS, [1, 1], commit=2)
    storage.trigger_log_unavailable(True)
    raw = new_raw_node(storage)
    raw.campaign()
    assert role(raw) is Role.FOLLOWER
    reason = raw.why_cannot_campaign()
    assert reason is not None
    assert "loading" in reason
    storage.trigger_log_unavailable(False)
    assert raw.why_cannot_campaign() is None


def test_a_single_voter_campaigns_only_after_its_log_is_persisted() -> None:
    """Its own vote elects it immediately, so its entries must not be lost in a crash."""
    raw = new_raw_node(initial_storage([1]))
    raw.campaign()
    assert role(raw) is Role.LEADER
    raw.raft.become_follower(3, 0)
    assert raw.why_cannot_campaign() == "its log is not persisted yet"
    raw.campaign()
    assert role(raw) is Role.FOLLOWER
    persist_ready(raw)
    raw.campaign()
    assert (role(raw), raw.raft.term) == (Role.LEADER, 4)


# -- invalid transitions ---------------------------------------------------------------------


def test_invalid_role_transitions_raise() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    with pytest.raises(InvariantViolation, match="follower to leader"):
        raw.raft.become_leader()
    make_leader(raw)
    with pytest.raises(InvariantViolation, match="leader to candidate"):
        raw.raft.become_candidate()
    with pytest.raises(InvariantViolation, match="leader to pre-candidate"):
        raw.raft.become_pre_candidate()


def test_becoming_leader_with_unpersisted_entries_raises() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step(
        Message(
            MessageType.APPEND,
            from_=2,
            term=1,
            index=1,
            log_term=1,
            entries=[Entry(term=1, index=2)],
        )
    )
    raw.campaign()
    with pytest.raises(InvariantViolation, match="call on_persist_ready before"):
        raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=2, term=2))


def test_vote_messages_need_a_term() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    with pytest.raises(InvariantViolation, match="has no term"):
        raw.raft.send(Message(MessageType.REQUEST_VOTE, to=2))


# -- commit indexes in vote messages ---------------------------------------------------------


def follower_behind(role_before: Role) -> tuple[MemoryStorage, dict[str, bool]]:
    return storage_with_log(VOTERS, [1, 1, 1], commit=1), {
        "pre_vote": role_before is Role.PRE_CANDIDATE
    }


@pytest.mark.parametrize("role_before", [Role.FOLLOWER, Role.CANDIDATE, Role.PRE_CANDIDATE])
def test_vote_messages_advance_the_commit_index(role_before: Role) -> None:
    """As in raft-rs: without a leader, there is no other way to learn the commit index."""
    storage, settings = follower_behind(role_before)
    raw = new_raw_node(storage, **settings)
    if role_before is Role.FOLLOWER:
        # The request is rejected, but its commit index is used.
        raw.step(
            Message(
                MessageType.REQUEST_VOTE,
                from_=2,
                term=2,
                index=2,
                log_term=1,
                commit=2,
                commit_term=1,
            )
        )
    else:
        raw.campaign()
        kind = REQUESTS_AND_RESPONSES[role_before is Role.PRE_CANDIDATE][1]
        raw.step(Message(kind, from_=2, term=raw.raft.term, reject=True, commit=2, commit_term=1))
    assert raw.raft.raft_log.committed == 2
    assert role(raw) is role_before


@pytest.mark.parametrize(
    ("commit", "commit_term"), [(0, 0), (2, 0), (0, 1), (1, 1), (2, 9), (9, 1)]
)
def test_the_commit_index_of_a_vote_message_is_used_only_if_the_logs_match(
    commit: int, commit_term: int
) -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1], commit=1))
    raw.step(
        Message(MessageType.REQUEST_VOTE, from_=2, term=2, commit=commit, commit_term=commit_term)
    )
    assert raw.raft.raft_log.committed == 1


def test_a_rejected_vote_contains_the_commit_index() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 2, 2], commit=2))
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=3, index=1, log_term=1))
    [response] = take_messages(raw)
    assert (response.commit, response.commit_term) == (2, 2)


def test_a_candidate_that_commits_a_membership_change_becomes_a_follower() -> None:
    storage = initial_storage(range(1, 6))
    change = encode_conf_change(ConfChange(0, ConfChangeType.ADD_NODE, 6))
    storage.append([Entry(EntryType.CONF_CHANGE, term=1, index=2, data=change)])
    raw = new_raw_node(storage)
    raw.campaign()
    response = Message(
        MessageType.REQUEST_VOTE_RESPONSE, from_=2, term=2, reject=True, commit=2, commit_term=1
    )
    raw.step(response)
    assert role(raw) is Role.FOLLOWER


@pytest.mark.parametrize("kind", [ConfChangeType.ADD_LEARNER_NODE, ConfChangeType.REMOVE_NODE])
def test_a_pre_candidate_learns_a_change_from_a_lower_term(kind: ConfChangeType) -> None:
    """The old leader cannot campaign, and its longer log forbids its vote for the other."""
    network = Network.of([1, 2], pre_vote=True)
    old_leader = network.elect(1).raw
    old_leader.propose_conf_change(b"", ConfChange(0, kind, 1))
    change_index = old_leader.last_index
    network.deliver(network.collect())
    network.drop(1, 2)
    network.propose(1, b"only on the old leader")
    assert network.committed() == {1: change_index, 2: change_index - 1}
    assert network.leaders() == []

    # Node 2 increases its term, but its vote request is lost.
    network.isolate(2)
    network[2].raw.step(Message(MessageType.TIMEOUT_NOW, from_=1, to=2, term=old_leader.term))
    network.settle()
    assert network.raft(2).term > old_leader.term

    network.recover()
    network.tick_all(60)
    assert network.leaders() == [2]


def test_a_leader_ignores_the_commit_index_of_vote_requests() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(1)
    network.propose(1, b"x")
    late = Message(MessageType.REQUEST_VOTE, from_=2, to=1, term=2, commit=3, commit_term=2)
    network.deliver([late])
    assert network.committed()[1] == 2


# -- clusters --------------------------------------------------------------------------------


def test_committed_entries_survive_a_restart_of_all_nodes() -> None:
    """PySyncObj#84, #201: a node that loses its term and vote could overwrite committed entries."""
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network.propose(1, b"a", b"b")
    network.recover()
    for node in network.nodes.values():
        node.restart()
    network.raft(3).randomized_election_timeout = 10
    network.raft(1).randomized_election_timeout = 15
    network.raft(2).randomized_election_timeout = 18
    network.tick_all(60)
    assert len(network.leaders()) == 1
    assert network.leaders() != [3]
    assert [node.applied for node in network.nodes.values()] == [[b"a", b"b"]] * 3


def test_a_restarted_single_node_applies_each_entry_once() -> None:
    """openraft#1246: an empty state machine must apply committed entries again after a restart."""
    network = Network([Node(config(1), initial_storage([1]))])
    network.elect(1)
    network.propose(1, b"a", b"b")
    network[1].restart()
    network.elect(1)
    assert network[1].applied == [b"a", b"b"]


def test_partial_connectivity_leads_to_a_stable_leader() -> None:
    """decentralizedthoughts 2020-12-12: five nodes, links 1-2, 1-3, 2-3, 2-4, 3-5 only."""
    network = Network.of(range(1, 6), check_quorum=True, pre_vote=True)
    links = {(1, 2), (1, 3), (2, 3), (2, 4), (3, 5)}
    for one in range(1, 6):
        for other in range(one + 1, 6):
            if (one, other) not in links:
                network.cut(one, other)
    network.tick_all(60)
    leaders = network.leaders()
    assert len(leaders) == 1
    term = network.raft(leaders[0]).term
    before = network.committed()[leaders[0]]
    network.tick_all(60)
    assert network.leaders() == leaders
    network.propose(leaders[0], b"x")
    assert network.committed()[leaders[0]] == before + 1
    assert network.raft(leaders[0]).term == term
