"""Membership changes with a joint configuration (thesis section 4.3)."""

from __future__ import annotations

import pytest

from raftify.core.types import (
    ConfChangeTransition,
    ConfState,
    EntryType,
    Message,
    Role,
)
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
from tests.core.network import (
    Network,
    acknowledge_append,
    persist_ready,
    role,
    storage_with_log,
    take_messages,
)
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import initial_storage, new_raw_node

VOTERS = [1, 2, 3]


def test_a_node_is_replaced_in_one_change() -> None:
    """tikv#1468, hashicorp/raft#481: two changes would need four voters for some time."""
    network = Network.of(VOTERS)
    network.elect(1)
    start_empty_node(network, 4)
    change_membership(network, 1, conf_change_v2((ADD, 4), (REMOVE, 3)))
    network.tick(1)
    for node_id in (1, 2, 4):
        assert conf_state_of(network, node_id) == ConfState((1, 2, 4))


def test_joint_decisions_need_both_halves() -> None:
    raw = ready_leader(VOTERS)
    explicit = conf_change_v2((ADD, 4), (ADD, 5), (REMOVE, 2), (REMOVE, 3))
    raw.apply_conf_change(explicit)
    raw.propose(b"", b"x")
    persist_ready(raw)
    acknowledge_append(raw, 2, 3)
    assert raw.raft.raft_log.committed == 2, "only the old half has a quorum"
    acknowledge_append(raw, 4, 3)
    assert raw.raft.raft_log.committed == 3
    raw.propose(b"", b"y")
    persist_ready(raw)
    acknowledge_append(raw, 4, 4)
    assert raw.raft.raft_log.committed == 3, "only the new half has a quorum"


def test_an_explicit_joint_configuration_stays_until_it_is_left() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    explicit = conf_change_v2((REMOVE, 3), transition=ConfChangeTransition.EXPLICIT)
    change_membership(network, 1, explicit)
    network.tick(1, 5)
    assert conf_state_of(network, 2) == ConfState((1, 2), voters_outgoing=(1, 2, 3))
    change_membership(network, 1, LEAVE)
    assert conf_state_of(network, 1) == conf_state_of(network, 2) == ConfState((1, 2))


def test_a_demoted_leader_steps_down_after_the_joint_configuration() -> None:
    """cockroach#105578, etcd-io/raft#79: if it stepped down earlier, the cluster would be stuck."""
    network = Network.of(VOTERS)
    network.elect(1)
    demotion = conf_change_v2((LEARNER, 1), (ADD, 4), transition=ConfChangeTransition.EXPLICIT)
    start_empty_node(network, 4)
    change_membership(network, 1, demotion)
    assert network.leaders() == [1]
    assert conf_state_of(network, 1).learners_next == (1,)
    change_membership(network, 1, LEAVE)
    assert network.leaders() == []
    assert conf_state_of(network, 2) == ConfState((2, 3, 4), learners=(1,))
    network.tick_all(60)
    assert len(network.leaders()) == 1


@pytest.mark.parametrize("crash_after", range(12))
def test_a_joint_configuration_is_left_after_a_leader_crash(crash_after: int) -> None:
    """etcd#12136 and others: the new leader must propose to leave the joint configuration."""
    network = Network.of([1, 2, 3, 4, 5])
    network.elect(1)
    wanted = conf_change_v2((REMOVE, 1), (REMOVE, 2), transition=ConfChangeTransition.IMPLICIT)
    network[1].raw.propose_conf_change(b"", wanted)
    for _ in range(crash_after):
        network.deliver(network.collect()[:1])
        network[1].raw.tick()
    network.isolate(1)
    network.tick_all(120, without=[1])
    network.recover()
    network.tick_all(120)
    states = {conf_state_of(network, i) == ConfState((3, 4, 5)) for i in (3, 4, 5)}
    unchanged = {conf_state_of(network, i) == ConfState((1, 2, 3, 4, 5)) for i in (3, 4, 5)}
    assert states == {True} or unchanged == {True}
    assert len([i for i in network.leaders() if i in (3, 4, 5)]) <= 1


def test_the_next_leader_leaves_the_joint_configuration() -> None:
    network = Network.of([1, 2, 3, 4, 5])
    network.elect(1)

    def does_not_leave_joint(message: Message) -> bool:
        return all(e.data or e.entry_type is EntryType.NORMAL for e in message.entries)

    # The first leader cannot replicate the entry that leaves the joint configuration.
    network.filter(does_not_leave_joint)
    wanted = conf_change_v2((REMOVE, 4), (REMOVE, 5), transition=ConfChangeTransition.IMPLICIT)
    network[1].raw.propose_conf_change(b"", wanted)
    network.settle()
    assert conf_state_of(network, 2).voters_outgoing == (1, 2, 3, 4, 5)
    network.recover()
    network.isolate(1)
    network.elect(2)
    network.tick(2)
    network.tick(2)
    assert conf_state_of(network, 2) == conf_state_of(network, 3) == ConfState((1, 2, 3))
    network.recover()
    network.tick(2)
    network.tick(2)
    assert conf_state_of(network, 1) == ConfState((1, 2, 3))


def test_a_joint_configuration_is_restored_from_storage() -> None:
    storage = MemoryStorage()
    storage.set_conf_state(ConfState((1, 2), (4,), (1, 2, 3), (3,), auto_leave=True))
    raw = new_raw_node(storage)
    assert raw.status().conf_state == ConfState((1, 2), (4,), (1, 2, 3), (3,), auto_leave=True)


def test_an_outgoing_voter_that_restarts_still_campaigns() -> None:
    """Thesis 4.3: a server of either configuration can be leader."""
    storage = MemoryStorage()
    storage.set_conf_state(ConfState((2, 3), (), (1, 2, 3), (), auto_leave=True))
    raw = new_raw_node(storage)
    assert raw.raft.promotable
    raw.campaign()
    assert role(raw) is Role.CANDIDATE


def test_vote_requests_are_sent_only_to_voters() -> None:
    raw = new_raw_node(initial_storage([1, 2], [3]))
    raw.campaign()
    assert [m.to for m in take_messages(raw)] == [2]


def test_new_members_receive_entries_immediately() -> None:
    raw = ready_leader([1])
    raw.apply_conf_change(conf_change(LEARNER, 2))
    assert [m.to for m in take_messages(raw)] == [2]


def test_a_follower_applies_a_change_without_sending_messages() -> None:
    raw = new_raw_node(storage_with_log(VOTERS, [1, 1], commit=1))
    assert raw.apply_conf_change(conf_change(ADD, 4)).voters == (1, 2, 3, 4)
    assert role(raw) is Role.FOLLOWER
    assert take_messages(raw) == []
