"""Simple membership changes: conditions, effects, and known bugs of other implementations."""

from __future__ import annotations

import pytest

from raftify.core.confchange_codec import encode_conf_change
from raftify.core.types import (
    ConfChangeTransition,
    Entry,
    EntryType,
    Message,
    MessageType,
    Role,
)
from raftify.errors import ConfChangeRejected, PendingConfChange, ProposalDropped
from tests.core.changes import (
    ADD,
    LEARNER,
    LEAVE,
    REMOVE,
    change_membership,
    conf_change,
    conf_change_v2,
    conf_state_of,
    ready_leader,
    start_empty_node,
)
from tests.core.network import Network, acknowledge_append, make_leader, persist_ready
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]

# -- conditions ------------------------------------------------------------------------------


def test_only_one_change_can_be_pending() -> None:
    """The second of two concurrent calls gets an error (openraft, "parallel membership change")."""
    raw = ready_leader(VOTERS)
    raw.propose_conf_change(b"", conf_change(ADD, 4))
    with pytest.raises(PendingConfChange, match="at index 3"):
        raw.propose_conf_change(b"", conf_change(ADD, 5))
    acknowledge_append(raw, 2, 3)
    persist_ready(raw)
    assert [entry.index for entry in persist_ready(raw).committed_entries] == [3]
    with pytest.raises(PendingConfChange):
        raw.propose_conf_change(b"", conf_change(ADD, 5))
    raw.apply_conf_change(conf_change(ADD, 4))
    raw.advance_apply()
    raw.propose_conf_change(b"", conf_change(ADD, 5))


def test_a_new_leader_waits_for_its_first_commit() -> None:
    """The bug in the single-server algorithm (hydro#3192).

    Before a leader has committed an entry in its term, it may not know another leader's change. The
    quorums of the two changes may not overlap.
    """
    raw = new_raw_node(initial_storage([1, 2, 3, 4]), applied=1)
    make_leader(raw)
    assert not raw.raft.has_pending_conf()
    with pytest.raises(PendingConfChange, match="not committed an entry in its term 2"):
        raw.propose_conf_change(b"", conf_change(REMOVE, 1))
    for voter in (2, 3):
        acknowledge_append(raw, voter, 2)
    raw.propose_conf_change(b"", conf_change(REMOVE, 1))


def test_two_removals_at_two_nodes_do_not_fork_the_cluster() -> None:
    """hydro#3192: the partitioned node 1 removes node 2, and node 2 removes node 1."""
    network = Network.of([1, 2, 3, 4])
    network.elect(1)
    network.isolate(1)
    network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 2))
    network.settle()
    network.elect(2)
    change_membership(network, 2, conf_change(REMOVE, 1))
    assert conf_state_of(network, 2).voters == (2, 3, 4)
    network.propose(2, b"kept")
    # Node 1 has its own change in the log, and contact to one other node. It cannot win.
    network.recover()
    network.isolate(1, 3)
    network.tick_all(60, without=[2, 4])
    assert network.roles()[1] is not Role.LEADER or not network[1].applied
    network.recover()
    network.tick_all(60)
    for node_id in (2, 3, 4):
        assert conf_state_of(network, node_id).voters == (2, 3, 4)
        assert network[node_id].applied == [b"kept"]


def test_a_forwarded_change_that_is_rejected_becomes_an_empty_entry() -> None:
    """As in raft-rs: no caller waits for the error of a forwarded proposal."""
    raw = ready_leader(VOTERS)
    data = encode_conf_change(conf_change(ADD, 4))
    forwarded = Message(
        MessageType.PROPOSE,
        from_=2,
        entries=[
            Entry(EntryType.CONF_CHANGE, data=data),
            Entry(data=b"x"),
            Entry(EntryType.CONF_CHANGE, data=data),
        ],
    )
    raw.step(forwarded)
    tail = raw.raft.raft_log.entries(3)
    assert [(e.entry_type, e.data) for e in tail] == [
        (EntryType.CONF_CHANGE, data),
        (EntryType.NORMAL, b"x"),
        (EntryType.NORMAL, b""),
    ]
    assert raw.raft.pending_conf_index == 3


@pytest.mark.parametrize("kind", [EntryType.CONF_CHANGE, EntryType.CONF_CHANGE_V2])
def test_a_batch_with_an_invalid_change_is_dropped(kind: EntryType) -> None:
    raw = ready_leader(VOTERS)
    valid = Entry(EntryType.CONF_CHANGE, data=encode_conf_change(conf_change(ADD, 4)))
    with pytest.raises(ProposalDropped, match="cannot decode"):
        raw.propose_batch([valid, Entry(kind, data=b"\xff")])
    assert raw.raft.raft_log.last_index() == 2
    assert not raw.raft.has_pending_conf()


def test_a_joint_configuration_must_be_left_before_other_changes() -> None:
    raw = ready_leader([1])
    with pytest.raises(ConfChangeRejected, match="not in joint state"):
        raw.propose_conf_change(b"", LEAVE)
    raw.apply_conf_change(conf_change_v2((ADD, 2), transition=ConfChangeTransition.EXPLICIT))
    with pytest.raises(ConfChangeRejected, match="must transition out of joint"):
        raw.propose_conf_change(b"", conf_change(ADD, 3))
    raw.propose_conf_change(b"", LEAVE)


def test_a_follower_forwards_a_change() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    network[3].raw.propose_conf_change(b"", conf_change(LEARNER, 4))
    network.settle()
    assert conf_state_of(network, 2).learners == (4,)


# -- effects ---------------------------------------------------------------------------------


def test_a_new_learner_receives_a_snapshot_that_includes_it() -> None:
    """etcd#13760, raft-rs#472: the latest snapshot can be older than the membership change."""
    network = Network.of(VOTERS)
    network.elect(1)
    network.propose(1, *[b"x"] * 5)
    for node_id in VOTERS:
        network[node_id].storage.compact(5)
    start_empty_node(network, 4)
    change_membership(network, 1, conf_change(LEARNER, 4))
    network.tick(1)
    [received] = network[4].snapshots
    assert 4 in received.metadata.conf_state.learners
    assert network.committed()[4] == network.committed()[1]


def test_a_new_voter_counts_as_active() -> None:
    network = Network.of([1], check_quorum=True)
    network.elect(1)
    network.tick(1, 9)
    change_membership(network, 1, conf_change(ADD, 2))
    network.tick(1, 1)
    assert network.leaders() == [1]


def test_the_entry_after_a_change_needs_the_new_quorum() -> None:
    """openraft#364: an entry after the change must not be committed with the old quorum."""
    raw = ready_leader([1])
    raw.propose_conf_change(b"", conf_change(ADD, 2))
    persist_ready(raw)
    assert persist_ready(raw).committed_entries[-1].index == 3, (
        "the change itself needs the old quorum"
    )
    raw.apply_conf_change(conf_change(ADD, 2))
    raw.advance_apply()
    raw.propose(b"", b"x")
    persist_ready(raw)
    assert raw.raft.raft_log.committed == 3
    acknowledge_append(raw, 2, 4)
    assert raw.raft.raft_log.committed == 4


def test_a_removal_can_commit_pending_entries() -> None:
    raw = ready_leader([1, 2])
    raw.propose_conf_change(b"", conf_change(REMOVE, 2))
    raw.propose(b"", b"x")
    acknowledge_append(raw, 2, 3)
    persist_ready(raw)
    assert raw.raft.raft_log.committed == 3
    persist_ready(raw)
    raw.apply_conf_change(conf_change(REMOVE, 2))
    assert raw.raft.raft_log.committed == 4


def test_a_removed_node_does_not_count_for_the_quorum() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    change_membership(network, 1, conf_change(REMOVE, 3))
    assert sorted(network[1].raw.status().progress) == [1, 2]
    network.isolate(2)
    network.propose(1, b"x")
    assert network[1].applied == []


def test_a_removed_follower_does_not_disrupt_the_cluster() -> None:
    """hashicorp/raft#476: a node that was removed while partitioned campaigns forever."""
    network = Network.of(VOTERS, check_quorum=True, pre_vote=True)
    network.elect(1)
    network.isolate(3)
    change_membership(network, 1, conf_change(REMOVE, 3))
    network.recover()
    term = network.raft(1).term
    network.tick_all(100)
    assert network.leaders() == [1]
    assert [network.raft(i).term for i in (1, 2)] == [term, term]


def test_a_change_survives_a_restart() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    change_membership(network, 1, conf_change(REMOVE, 3))
    for node_id in (1, 2):
        network[node_id].restart(applied=network.committed()[node_id])
        assert conf_state_of(network, node_id).voters == (1, 2)
