"""A node that is the only voter: elections, commits and reads."""

from __future__ import annotations

from raftify.core.raw_node import RawNode
from raftify.core.types import (
    ConfState,
    HardState,
    MessageType,
    Role,
    Snapshot,
    SnapshotMetadata,
)
from tests.core.changes import ADD, conf_change
from tests.core.network import (
    acknowledge_append,
    make_leader,
    persist_ready,
    role,
    write_ready,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node


def single_voter_in_both_halves() -> RawNode:
    """Return a node that is the only voter in both halves of a joint configuration."""
    conf_state = ConfState(voters=(1,), voters_outgoing=(1,))
    storage = MemoryStorage()
    storage.apply_snapshot(Snapshot(metadata=SnapshotMetadata(conf_state, 1, 1)))
    storage.set_hardstate(HardState(term=1, commit=1))
    return new_raw_node(storage)


def test_a_single_voter_in_both_halves_campaigns_only_with_a_persisted_log() -> None:
    """raft-rs does not treat it as a single voter.

    It elects the node immediately, and then panics.
    """
    raw = single_voter_in_both_halves()
    make_leader(raw)
    raw.propose(b"", b"x")
    raw.step_down()
    assert raw.why_cannot_campaign() == "its log is not persisted yet"
    raw.campaign()
    assert role(raw) is Role.FOLLOWER
    persist_ready(raw)
    raw.campaign()
    assert role(raw) is Role.LEADER


def test_a_single_voter_in_both_halves_answers_reads() -> None:
    """raft-rs waits for heartbeat responses, but there is no other voter."""
    raw = single_voter_in_both_halves()
    make_leader(raw)
    raw.read_index(b"r")
    assert [(read.index, read.request_ctx) for read in raw.ready().read_states] == [(2, b"r")]


def test_a_leader_elected_during_a_ready_sends_nothing_before_its_term_is_persisted() -> None:
    """After a crash, it could be elected in the same term again and send different entries."""
    raw = new_raw_node(initial_storage([1], [2]))
    make_leader(raw)
    acknowledge_append(raw, 2, 2)
    persist_ready(raw)
    raw.step_down()
    ready = raw.ready()
    raw.campaign()
    assert role(raw) is Role.LEADER
    write_ready(raw, ready)
    light = raw.advance_append(ready)
    assert light.messages == []

    ready = raw.ready()
    assert ready.hs == HardState(term=3, vote=1, commit=2)
    assert ready.messages == []
    assert [message.msg_type for message in ready.persisted_messages] == [MessageType.APPEND]


def test_a_membership_change_is_written_with_the_commit_of_the_previous_one() -> None:
    """A sole voter gets its commit index in `LightReady`, which a driver need not write.

    After a crash with two changes in its log, this node was the sole voter again. It elected itself
    in a term in which the other two voters had a leader.
    """
    storage = initial_storage([1])
    raw = new_raw_node(storage)
    make_leader(raw)
    raw.advance_apply()
    raw.propose_conf_change(b"", conf_change(ADD, 2))
    first = raw.ready()
    storage.append(first.entries)
    index = first.entries[0].index
    assert raw.advance(first).commit_index == index
    raw.apply_conf_change(conf_change(ADD, 2))
    raw.advance_apply()

    raw.propose_conf_change(b"", conf_change(ADD, 3))
    second = raw.ready()
    assert second.must_sync
    assert second.hs == HardState(raw.term, vote=1, commit=index)
