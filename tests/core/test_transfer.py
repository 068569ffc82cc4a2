"""Leader transfers (thesis section 3.10)."""

from __future__ import annotations

import pytest

from raftify.core.types import ConfChange, ConfChangeType, Message, MessageType, Role
from raftify.errors import LeaderTransferring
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


@pytest.mark.parametrize("with_checks", [False, True])
def test_transfer_to_an_up_to_date_follower(with_checks: bool) -> None:
    network = Network.of(VOTERS, check_quorum=with_checks, pre_vote=with_checks)
    network.elect(1)
    network[1].raw.transfer_leader(2)
    network.settle()
    assert network.leaders() == [2]
    kinds = {m.msg_type for m in network.log if m.from_ == 2}
    assert MessageType.REQUEST_PRE_VOTE not in kinds, "no pre-vote is needed"


def test_a_follower_forwards_the_request() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network[2].raw.transfer_leader(2)
    network.settle()
    assert network.leaders() == [2]


def test_a_follower_without_a_leader_drops_the_request() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.transfer_leader(2)
    assert take_messages(raw) == []


def test_transfer_to_a_lagging_follower() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network.propose(1, b"a", b"b")
    network.recover()
    network[1].raw.transfer_leader(3)
    network.settle()
    network.tick(1)
    assert network.leaders() == [3]
    assert network[3].applied == [b"a", b"b"]


def test_a_lagging_transferee_receives_entries_immediately() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    acknowledge_append(raw, 3, 2)
    raw.propose(b"", b"x")
    raw.report_unreachable(3)
    take_messages(raw)
    raw.transfer_leader(3)
    [message] = take_messages(raw)
    assert (message.msg_type, message.to) == (MessageType.APPEND, 3)
    assert [entry.index for entry in message.entries] == [3]


def test_a_transfer_has_a_full_election_timeout() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network.propose(1, b"x")
    leader = network.raft(1)
    network.tick(1, leader.election_timeout - 1)
    network[1].raw.transfer_leader(3)
    network.tick(1, leader.election_timeout - 1)
    assert leader.lead_transferee == 3
    network.tick(1)
    assert leader.lead_transferee is None


def test_a_lost_timeout_now_is_sent_again_after_a_heartbeat() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network[1].raw.transfer_leader(3)
    network.settle()
    network.recover()
    network.tick(1, network.raft(1).heartbeat_timeout)
    assert network.leaders() == [3]


@pytest.mark.parametrize("sender", [2, 3], ids=["another voter", "the lagging transferee"])
def test_other_heartbeat_responses_cause_no_timeout_now(sender: int) -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    acknowledge_append(raw, 2, raw.raft.raft_log.last_index())
    raw.transfer_leader(3)
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=sender, term=raw.raft.term))
    assert MessageType.TIMEOUT_NOW not in {m.msg_type for m in take_messages(raw)}


def test_transfer_to_a_follower_that_needs_a_snapshot() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network.propose(1, *[b"x"] * 5)
    network[1].storage.compact(6)
    network.recover()
    network[1].raw.transfer_leader(3)
    network.settle()
    network.tick(1)
    network.tick(1)
    assert network.leaders() == [3]


def test_invalid_transferees_are_ignored() -> None:
    network = Network.of([1, 2], [3])
    network.elect(1)
    for invalid in (1, 3, 9):
        network[1].raw.transfer_leader(invalid)
        network.settle()
        assert network.leaders() == [1]
        assert network.raft(1).lead_transferee is None


def test_proposals_are_rejected_for_at_most_one_election_timeout() -> None:
    """openraft#2088, hashicorp/raft#487: an unavailable transferee blocks writes only briefly."""
    network = Network.of(VOTERS, election_tick=10)
    network.elect(1)
    network.isolate(3)
    network[1].raw.transfer_leader(3)
    network.settle()
    with pytest.raises(LeaderTransferring, match="node 3"):
        network[1].raw.propose(b"", b"x")
    assert network[1].raw.status().lead_transferee == 3
    network.tick(1, 9)
    assert network.raft(1).lead_transferee == 3
    network.tick(1, 1)
    assert network.raft(1).lead_transferee is None
    network.propose(1, b"x")
    assert network[2].applied == [b"x"]


def test_reads_work_during_a_transfer() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network[1].raw.transfer_leader(3)
    network[1].raw.read_index(b"r")
    network.settle()
    assert [read.request_ctx for read in network[1].reads] == [b"r"]


def test_a_second_transfer_replaces_the_first() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(3)
    network[1].raw.transfer_leader(3)
    network.settle()
    network[1].raw.transfer_leader(2)
    network.settle()
    assert network.leaders() == [2]


def test_a_repeated_request_does_not_extend_the_timeout() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.transfer_leader(3)
    raw.tick()
    take_messages(raw)
    raw.transfer_leader(3)
    assert take_messages(raw) == []
    assert raw.raft.election_elapsed == 1


def test_stepping_down_ends_the_transfer() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.transfer_leader(3)
    raw.step(Message(MessageType.HEARTBEAT, from_=2, term=9))
    assert raw.raft.lead_transferee is None


def test_removing_the_transferee_ends_the_transfer() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    raw.transfer_leader(3)
    raw.apply_conf_change(ConfChange(0, ConfChangeType.ADD_LEARNER_NODE, 4))
    assert raw.raft.lead_transferee == 3
    raw.apply_conf_change(ConfChange(0, ConfChangeType.REMOVE_NODE, 3))
    assert raw.raft.lead_transferee is None


def test_a_delayed_timeout_now_does_not_disrupt_a_later_leader() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    timeout_now = Message(MessageType.TIMEOUT_NOW, from_=1, to=3, term=2)
    network.elect(2)
    network.deliver([timeout_now])
    network.settle()
    assert network.leaders() == [2]


def test_a_candidate_ignores_timeout_now() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    term = raw.raft.term
    raw.step(Message(MessageType.TIMEOUT_NOW, from_=2, term=term))
    assert (role(raw), raw.raft.term) == (Role.CANDIDATE, term)


def test_timeout_now_is_sent_after_the_last_entry_is_acknowledged() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.propose(b"", b"x")
    persist_ready(raw)
    raw.transfer_leader(2)
    assert MessageType.TIMEOUT_NOW not in [m.msg_type for m in take_messages(raw)]
    acknowledge_append(raw, 2, 2)
    assert MessageType.TIMEOUT_NOW not in [m.msg_type for m in take_messages(raw)]
    acknowledge_append(raw, 2, 3)
    assert [m.to for m in take_messages(raw) if m.msg_type is MessageType.TIMEOUT_NOW] == [2]


def test_a_leader_votes_for_a_transferee_with_lower_priority() -> None:
    """The logs are equally up to date, so without an exception the priority would decide."""
    network = Network.of([1, 2])
    network[1].raw.set_priority(2)
    network.elect(1)
    network[1].raw.transfer_leader(2)
    network.settle()
    assert network.leaders() == [2]
