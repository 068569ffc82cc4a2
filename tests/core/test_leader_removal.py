"""Leaders that remove or demote themselves, and learners."""

from __future__ import annotations

from raftify.core.types import (
    ConfState,
    MessageType,
    Role,
)
from tests.core.changes import (
    ADD,
    LEARNER,
    REMOVE,
    change_membership,
    conf_change,
    conf_state_of,
)
from tests.core.network import (
    Network,
)

VOTERS = [1, 2, 3]


# -- leaders that remove themselves ----------------------------------------------------------


def test_a_leader_that_removed_itself_steps_down() -> None:
    """etcd#11038, raft-rs#584: otherwise it sends heartbeats forever and prevents an election."""
    network = Network.of(VOTERS, check_quorum=True, pre_vote=True)
    network.elect(1)
    network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 1))
    network.settle()
    assert network.leaders() == []
    assert conf_state_of(network, 2).voters == conf_state_of(network, 3).voters == (2, 3)
    network.tick_all(40)
    assert len(network.leaders()) == 1
    assert network.leaders()[0] in (2, 3)
    network.propose(network.leaders()[0], b"x")
    assert network[2].applied == network[3].applied == [b"x"]


def test_a_demoted_leader_steps_down() -> None:
    network = Network.of(VOTERS)
    network.elect(1)
    demotion = conf_change(LEARNER, 1)
    network[1].raw.propose_conf_change(b"", demotion)
    network.settle()
    assert network.leaders() == []
    assert conf_state_of(network, 2) == ConfState((2, 3), learners=(1,))
    network.elect(2)
    network.propose(2, b"x")
    assert network[1].applied == [b"x"]


def test_a_removed_node_votes_for_a_node_that_does_not_know_the_removal() -> None:
    """etcd#10563: node 2 does not know that the removal of node 1 is committed.

    Node 2 must be able to win an election, so node 1 votes although it is not a member any more.
    """
    network = Network.of([1, 2])
    network.elect(1)
    network.propose(1, b"a")
    network.filter(lambda m: not (m.msg_type is MessageType.APPEND and m.commit >= 4))
    network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 1))
    network.settle()
    network.recover()
    assert network.roles()[1] is Role.FOLLOWER
    assert conf_state_of(network, 1).voters == (2,)
    assert conf_state_of(network, 2).voters == (1, 2)
    network.elect(2)
    assert conf_state_of(network, 2).voters == (2,)
    network.propose(2, b"b")
    assert network[2].applied == [b"a", b"b"]


def test_a_node_with_an_uncommitted_removal_can_campaign() -> None:
    """openraft#2098: a change takes effect when it is applied.

    So a change that may not be committed cannot prevent the election of the node with the latest
    log.
    """
    network = Network.of(VOTERS)
    network.elect(1)
    network.isolate(1)
    network[1].raw.propose_conf_change(b"", conf_change(REMOVE, 1))
    network.settle()
    network.recover()
    network[1].restart()
    assert network[1].raw.why_cannot_campaign() is None
    network[1].raw.campaign()
    network.settle()
    assert conf_state_of(network, 2).voters == (2, 3), (
        "it was elected and committed its own removal"
    )


# -- learners --------------------------------------------------------------------------------


def test_learners_replicate_but_do_not_count_for_the_quorum() -> None:
    network = Network.of([1, 2], [3])
    network.elect(1)
    network.propose(1, b"a")
    assert network[3].applied == [b"a"]
    network.isolate(2)
    network.propose(1, b"b")
    assert network[1].applied == [b"a"], "a learner does not count for the quorum"


def test_a_learner_that_does_not_know_its_promotion_votes() -> None:
    """etcd#10998, raft-rs#57: d was promoted while partitioned.

    After a and b crash, c needs d and e.
    """
    a, b, c, d, e = range(1, 6)
    network = Network.of([a, b, c, e], [d])
    network.elect(a)
    network.isolate(d)
    network[a].raw.propose_conf_change(b"", conf_change(ADD, d))
    network.settle()
    assert conf_state_of(network, c).voters == (1, 2, 3, 4, 5)
    assert conf_state_of(network, d).learners == (d,)
    network.recover()
    network.isolate(c, d, e)
    network.elect(c)
    network.tick(c)
    assert conf_state_of(network, d).voters == (1, 2, 3, 4, 5)
    network.propose(c, b"x")
    assert network[d].applied == [b"x"]


def test_a_promoted_learner_can_become_leader() -> None:
    network = Network.of([1, 2], [3])
    network.elect(1)
    change_membership(network, 1, conf_change(ADD, 3))
    network.elect(3)
