"""The internal state of a node: names as in raft-rs, timers, and the progress of members."""

from __future__ import annotations

import pytest

from raftify.core.progress import ProgressState
from raftify.core.raw_node import RawNode
from raftify.core.types import Entry, EntryType, Message, MessageType, ReadState, Role
from tests.core.network import (
    acknowledge_append,
    all_entries,
    grant_votes,
    make_leader,
    persist_ready,
    role,
    step_append,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("term", 7),
        ("vote", 2),
        ("role", Role.CANDIDATE),
        ("leader_id", 3),
        ("election_elapsed", 4),
        ("heartbeat_elapsed", 2),
        ("randomized_election_timeout", 17),
        ("pending_conf_index", 9),
        ("pending_request_snapshot", 5),
        ("lead_transferee", 2),
        ("priority", 3),
        ("check_quorum", True),
        ("pre_vote", True),
        ("max_committed_size_per_ready", 10),
        ("read_states", [ReadState(1, b"r")]),
        ("msgs", [Message(MessageType.HEARTBEAT, to=2)]),
    ],
)
def test_raft_rs_attributes_can_be_read_and_set(name: str, value: object) -> None:
    core = new_raw_node(initial_storage(VOTERS)).raft
    assert getattr(core, name) != value
    setattr(core, name, value)
    assert getattr(core, name) == value


def test_log_and_tracker_have_raft_rs_names() -> None:
    core = new_raw_node(initial_storage(VOTERS)).raft
    log = core.raft_log
    assert (log.committed, log.applied, log.persisted) == (1, 1, 1)
    assert (log.unstable.offset, log.unstable.entries, log.unstable.snapshot) == (2, [], None)
    progress = core.tracker.progress[2]
    assert (progress.matched, progress.next_idx, progress.state) == (0, 2, ProgressState.PROBE)


# -- ticks -----------------------------------------------------------------------------------


def ticks(raw: RawNode, number: int) -> list[bool]:
    return [raw.tick() for _ in range(number)]


def test_the_election_timer_of_a_learner_keeps_running() -> None:
    """Its timer is not reset. Otherwise the learner would assume that it always has a leader."""
    raw = new_raw_node(initial_storage([1, 2], [3]), 3, check_quorum=True)
    step_append(raw, (2, 2))
    assert ticks(raw, 40) == [False] * 40
    assert raw.raft.election_elapsed == 40


def test_a_pre_candidate_without_responses_retries_after_a_timeout() -> None:
    raw = new_raw_node(initial_storage(VOTERS), pre_vote=True)
    raw.raft.randomized_election_timeout = 12
    assert ticks(raw, 12) == [False] * 11 + [True]
    assert role(raw) is Role.PRE_CANDIDATE
    take_messages(raw)
    assert ticks(raw, 11) == [False] * 11
    assert take_messages(raw) == []
    assert raw.tick()
    assert {message.msg_type for message in take_messages(raw)} == {MessageType.REQUEST_PRE_VOTE}


def test_a_leaders_tick_returns_true_if_it_sent_or_checked_something() -> None:
    raw = new_raw_node(initial_storage(VOTERS), heartbeat_tick=4, check_quorum=True)
    make_leader(raw)
    raw.raft.tracker.progress[2].recent_active = True
    beats, checks = {4, 8}, {10}
    assert ticks(raw, 10) == [i in beats | checks for i in range(1, 11)]


def test_a_new_leader_checks_the_quorum_after_a_full_timeout() -> None:
    raw = new_raw_node(initial_storage(VOTERS), check_quorum=True)
    raw.campaign()
    ticks(raw, 7)
    grant_votes(raw, MessageType.REQUEST_VOTE_RESPONSE, 2)
    assert role(raw) is Role.LEADER
    ticks(raw, 9)
    assert role(raw) is Role.LEADER
    raw.tick()
    assert role(raw) is Role.FOLLOWER


def test_the_first_heartbeat_of_a_new_leader_is_after_a_full_interval() -> None:
    raw = new_raw_node(initial_storage(VOTERS), heartbeat_tick=3)
    make_leader(raw)
    ticks(raw, 2)
    raw.step_down()
    make_leader(raw)
    assert ticks(raw, 3) == [False, False, True]


def test_a_new_term_resets_the_election_timer() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    ticks(raw, 9)
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=5))
    assert raw.raft.election_elapsed == 0


# -- state that ends with a role -------------------------------------------------------------


def test_stepping_down_clears_the_pending_change() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.raft.pending_conf_index = 9
    raw.step_down()
    assert raw.raft.pending_conf_index == 0


def test_a_campaign_cancels_the_snapshot_request() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2))
    raw.request_snapshot()
    raw.campaign()
    assert raw.raft.pending_request_snapshot == 0


# -- progress of members ---------------------------------------------------------------------


def test_a_new_leader_knows_its_own_log_and_commit_index() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2), commit=2)
    persist_ready(raw)
    raw.campaign()
    grant_votes(raw, MessageType.REQUEST_VOTE_RESPONSE, 3)
    own = raw.raft.tracker.progress[1]
    assert (own.matched, own.next_idx, own.committed_index) == (2, 3, 2)
    assert own.state is ProgressState.REPLICATE
    persist_ready(raw)
    acknowledge_append(raw, 2, 3)
    assert (own.matched, own.committed_index) == (3, 3)


def test_followers_report_their_commit_index() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.step(Message(MessageType.APPEND_RESPONSE, from_=2, term=2, index=1, commit=1))
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=3, term=2, commit=1))
    progress = raw.status().progress
    assert (progress[2].committed_index, progress[3].committed_index) == (1, 1)


def test_a_rejection_does_not_change_the_match_index() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    raw.step(
        Message(
            MessageType.APPEND_RESPONSE,
            from_=2,
            term=2,
            index=1,
            reject=True,
            reject_hint=2,
            log_term=2,
        )
    )
    assert raw.raft.tracker.progress[2].matched == 0


def test_skip_bcast_commit_applies_to_commits_by_the_leaders_own_write() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    persist_ready(raw)
    raw.advance_apply()
    raw.skip_bcast_commit(skip=True)
    raw.propose(b"", b"x")
    acknowledge_append(raw, 2, 3)
    take_messages(raw)
    persist_ready(raw)
    assert raw.raft.raft_log.committed == 3
    assert take_messages(raw) == []


def test_a_former_leader_commits_nothing_by_its_own_write() -> None:
    raw = new_raw_node(initial_storage([1]))
    make_leader(raw)
    raw.propose_batch([Entry(data=b"x")])
    raw.step_down()
    persist_ready(raw)
    assert raw.raft.raft_log.persisted == 3
    assert raw.raft.raft_log.committed == 2


def test_only_vote_requests_contain_the_priority() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.set_priority(5)
    raw.step(Message(MessageType.REQUEST_VOTE, from_=2, term=2, index=9, log_term=2, priority=5))
    (response,) = take_messages(raw)
    assert (response.reject, response.priority) == (False, 0)


# -- inflight limit of a follower ------------------------------------------------------------


def test_the_inflight_limit_of_a_follower_can_be_set() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    for voter in (2, 3):
        acknowledge_append(raw, voter, 2)
    take_messages(raw)
    raw.adjust_max_inflight_msgs(2, 0)
    raw.adjust_max_inflight_msgs(9, 1)
    raw.propose(b"", b"x")
    assert [message.to for message in take_messages(raw)] == [3]
    raw.adjust_max_inflight_msgs(2, 1)
    raw.propose(b"", b"y")
    assert {message.to for message in take_messages(raw)} == {2, 3}


# -- unaffected state ------------------------------------------------------------------------


def test_step_down_at_a_follower_does_not_clear_its_leader() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2))
    raw.step_down()
    assert raw.raft.leader_id == 2


def test_a_commit_from_a_vote_request_does_not_clear_the_leader() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    step_append(raw, (2, 2))
    all_entries(raw.raft.raft_log)[0].entry_type = EntryType.CONF_CHANGE
    raw.tick()
    raw.step(Message(MessageType.REQUEST_VOTE, from_=3, term=2, commit=2, commit_term=2))
    assert raw.raft.raft_log.committed == 2
    assert (raw.raft.leader_id, raw.raft.election_elapsed) == (2, 1)


def test_entries_are_not_added_to_heartbeats() -> None:
    raw = new_raw_node(initial_storage([1, 2]), batch_append=True)
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    take_messages(raw)
    raw.ping()
    raw.propose(b"", b"x")
    sent = [(message.msg_type, len(message.entries)) for message in take_messages(raw)]
    assert sent == [(MessageType.HEARTBEAT, 0), (MessageType.APPEND, 1)]


def test_an_acknowledgement_does_not_cause_a_snapshot() -> None:
    """The follower keeps its log. The next append shows whether it needs a snapshot."""
    raw = new_raw_node(initial_storage([1, 2]))
    make_leader(raw)
    raw.propose(b"", b"x")
    persist_ready(raw)
    raw.step(Message(MessageType.HEARTBEAT_RESPONSE, from_=2, term=2))
    take_messages(raw)
    progress = raw.raft.tracker.progress[2]
    progress.become_replicate()
    storage = raw.store()
    assert isinstance(storage, MemoryStorage)
    storage.compact(4)
    acknowledge_append(raw, 2, 1)
    assert take_messages(raw) == []
    assert progress.state is ProgressState.REPLICATE
