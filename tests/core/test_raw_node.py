"""RawNode: configuration, startup, status and group commit."""

from __future__ import annotations

import random

import pytest

from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from raftify.core.types import (
    NO_LIMIT,
    ConfChange,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    Role,
    Snapshot,
    SnapshotMetadata,
    SoftState,
)
from raftify.errors import ConfigError, InvariantViolation
from tests.core.network import (
    acknowledge_append,
    entries,
    make_leader,
    open_and_write_ready,
    persist_ready,
    role,
    storage_with_log,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node

VOTERS = [1, 2, 3]


# -- settings --------------------------------------------------------------------------------


def test_the_defaults_are_safe_and_valid() -> None:
    settings = RaftConfig(id=1)
    settings.validate()
    assert settings.check_quorum
    assert settings.pre_vote
    assert settings.max_apply_unpersisted_log_limit == 0
    assert settings.max_uncommitted_size < NO_LIMIT
    assert settings.election_tick_range() == (10, 20)


def test_all_invalid_settings_are_reported() -> None:
    settings = RaftConfig(
        id=0,
        election_tick=2,
        heartbeat_tick=0,
        min_election_tick=1,
        max_election_tick=1,
        max_inflight_msgs=0,
        applied=-1,
        max_apply_unpersisted_log_limit=-1,
        read_only_option=1,  # type: ignore[arg-type] # a caller without mypy can do this
        check_quorum=False,
        max_uncommitted_size=1,
    )
    settings.read_only_option = type(RaftConfig().read_only_option).LEASE_BASED
    with pytest.raises(ConfigError) as caught:
        settings.validate()
    for part in (
        "id must not be 0",
        "applied must not be negative",
        "max_apply_unpersisted_log_limit must not be negative",
        "heartbeat_tick must be greater than 0",
        "min_election_tick 1 must not be less than election_tick",
        "min_election_tick 1 must be less than max_election_tick 1",
        "max_inflight_msgs",
        "LEASE_BASED needs check_quorum",
        "max_uncommitted_size must not be less",
    ):
        assert part in str(caught.value)
    with pytest.raises(ConfigError, match="election_tick must be greater than heartbeat_tick"):
        RaftConfig(id=1, election_tick=1).validate()


def test_the_read_only_option_must_not_be_an_int() -> None:
    """An int equals the option with its value, but reads were never answered."""
    settings = RaftConfig(id=1, read_only_option=1)  # type: ignore[arg-type] # without mypy
    with pytest.raises(ConfigError, match="read_only_option must be a ReadOnlyOption, not 1"):
        settings.validate()


def test_an_invalid_configuration_is_rejected() -> None:
    with pytest.raises(ConfigError):
        RawNode(config(0), initial_storage(VOTERS), random=random.Random(1))


# -- startup ---------------------------------------------------------------------------------


def test_a_new_node_has_no_ready() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    assert not raw.has_ready()
    assert raw.status().ss == SoftState()
    assert raw.status().hs == HardState(term=1, commit=1)


def test_a_restarted_node_delivers_only_committed_entries() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1], commit=2))
    ready = raw.ready()
    assert [entry.index for entry in ready.committed_entries] == [1, 2]
    assert (ready.hs, ready.ss, ready.entries, ready.must_sync) == (None, None, [], False)
    raw.advance(ready)
    assert not raw.has_ready()
    assert raw.status().applied == 2


def test_a_restarted_node_continues_after_the_applied_index() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1, 1], commit=3), applied=2)
    assert [entry.index for entry in raw.ready().committed_entries] == [3]


def test_a_restart_from_a_snapshot() -> None:
    storage = MemoryStorage()
    storage.apply_snapshot(Snapshot(metadata=SnapshotMetadata(ConfState((1, 2)), 5, 2)))
    storage.append(entries((6, 2)))
    storage.set_hardstate(HardState(term=2, commit=6))
    raw = new_raw_node(storage)
    assert [entry.index for entry in raw.ready().committed_entries] == [6]


def test_an_inconsistent_storage_is_rejected() -> None:
    """etcd#5664 and similar bugs: invalid indexes at the start must raise a clear error."""
    with pytest.raises(InvariantViolation, match="storage lost entries"):
        new_raw_node(storage_with_log(VOTERS, [1], commit=5))
    with pytest.raises(InvariantViolation, match="the log ends at 1"):
        new_raw_node(storage_with_log(VOTERS, [1], commit=1), applied=2)
    storage = MemoryStorage()
    storage.set_conf_state(ConfState((1, 2), learners=(2,)))
    with pytest.raises(InvariantViolation, match="invalid configuration"):
        new_raw_node(storage)


# -- status and proposals --------------------------------------------------------------------


def test_status_is_a_copy() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    status = raw.status()
    assert (status.id, status.first_index, status.last_index, status.persisted) == (1, 2, 2, 2)
    acknowledge_append(raw, 2, 2)
    assert status.progress[2].matched == 0
    assert raw.status().progress[2].matched == 2


def test_propose_batch_returns_term_and_index() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    make_leader(raw)
    batch = [Entry(data=b"a"), Entry(data=b"b")]
    assert raw.propose_batch(batch) == (2, 3)
    assert [(entry.term, entry.index) for entry in batch] == [(2, 3), (2, 4)]


def test_both_types_of_membership_changes_are_accepted() -> None:
    raw = new_raw_node(initial_storage([1]))
    make_leader(raw)
    raw.advance(open_and_write_ready(raw))
    raw.propose_conf_change(b"v1", ConfChange(0, ConfChangeType.ADD_LEARNER_NODE, 2))
    assert raw.raft.raft_log.unstable.entries[-1].entry_type is EntryType.CONF_CHANGE
    ready = open_and_write_ready(raw)
    raw.advance(ready)
    raw.apply_conf_change(ConfChange(0, ConfChangeType.ADD_LEARNER_NODE, 2))
    raw.advance_apply()
    assert raw.status().conf_state == ConfState((1,), learners=(2,))
    with pytest.raises(Exception, match="refusing empty"):
        raw.propose_conf_change(b"v2", ConfChangeV2())


# -- group commit ----------------------------------------------------------------------------


def test_the_driver_broadcasts_a_commit_index_that_the_core_has_skipped() -> None:
    raw = new_raw_node(initial_storage(VOTERS), skip_bcast_commit=True)
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    assert (raw.committed, raw.raft.msgs) == (2, [])
    raw.broadcast_commit()
    assert [(each.to, each.commit) for each in raw.raft.msgs] == [(2, 2)]


def test_group_commit_waits_for_two_groups() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.assign_commit_groups({1: 1})
    raw.enable_group_commit(enable=True)
    raw.assign_commit_groups({1: 1, 2: 1, 3: 2, 9: 7})
    make_leader(raw)
    assert raw.check_group_commit_consistent() is None
    acknowledge_append(raw, 2, 2)
    assert raw.raft.raft_log.committed == 1, "both nodes are in group 1"
    acknowledge_append(raw, 3, 2)
    assert raw.raft.raft_log.committed == 2
    persist_ready(raw)
    raw.advance_apply()
    assert raw.check_group_commit_consistent() is True
    raw.propose(b"", b"x")
    persist_ready(raw)
    acknowledge_append(raw, 2, 3)
    assert raw.raft.raft_log.committed == 2
    raw.assign_commit_groups({2: 2})
    assert raw.raft.raft_log.committed == 3
    raw.propose(b"", b"y")
    persist_ready(raw)
    raw.clear_commit_group()
    raw.assign_commit_groups({1: 1, 2: 1, 3: 2})
    acknowledge_append(raw, 2, 4)
    take_messages(raw)
    raw.enable_group_commit(enable=False)
    assert raw.raft.raft_log.committed == 4
    assert {m.to for m in take_messages(raw)} == {2, 3}
    with pytest.raises(ConfigError, match="must be at least 1"):
        raw.assign_commit_groups({1: 0})
    assert role(raw) is Role.LEADER


# -- stepping down ---------------------------------------------------------------------------


def test_a_leader_can_step_down() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.step_down()
    assert (role(raw), raw.raft.term) == (Role.FOLLOWER, 1)
    make_leader(raw)
    raw.read_index(b"r")
    raw.step_down()
    assert (role(raw), raw.raft.term, raw.raft.leader_id) == (Role.FOLLOWER, 2, 0)
    assert raw.ready().dropped_reads == [b"r"]


def test_a_candidate_that_was_removed_can_win() -> None:
    raw = new_raw_node(initial_storage(VOTERS))
    raw.campaign()
    persist_ready(raw)
    del raw.raft.tracker.progress[1]
    raw.step(Message(MessageType.REQUEST_VOTE_RESPONSE, from_=2, term=2))
    persist_ready(raw)
    for voter in (2, 3):
        acknowledge_append(raw, voter, 2)
    assert raw.raft.raft_log.committed == 2
