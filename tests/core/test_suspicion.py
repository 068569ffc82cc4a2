"""Followers that suspect their leader: a fast election if they are right, and none otherwise."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from raftify.core.config import ReadOnlyOption
from raftify.core.election import CAMPAIGN_ELECTION, campaign
from raftify.core.types import Role
from tests.core.network import Network


def led_by_1(size: int = 3, learners: tuple[int, ...] = (), **settings: Any) -> Network:
    settings = {"pre_vote": True, "check_quorum": True, **settings}
    network = Network.of(range(1, size + 1), learners, **settings)
    network.elect(1)
    return network


def suspect(network: Network, *node_ids: int) -> None:
    """Let these nodes suspect their leader at the same moment."""
    for node_id in node_ids:
        network[node_id].raw.suspect_leader()
    network.settle()


def append_only_at(network: Network, follower: int) -> None:
    network.filter(lambda message: message.to == follower)
    network.propose(1, b"at most one follower has this entry")
    network.recover()


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("ahead", [0, 2, 3])
@pytest.mark.parametrize("is_simultaneous", [False, True])
def test_the_survivors_need_one_term_and_no_tick(
    size: int, ahead: int, *, is_simultaneous: bool
) -> None:
    for order in permutations(range(2, size + 1)):
        network = led_by_1(size)
        term = network.raft(1).term
        append_only_at(network, ahead)
        network.isolate(1)
        for node_ids in [order] if is_simultaneous else zip(order):
            suspect(network, *node_ids)
            if leaders := set(network.leaders()) - {1}:
                break
        assert [network.raft(i).term for i in leaders] == [term + 1], order


def test_the_highest_priority_goes_first() -> None:
    network = led_by_1(5)
    network[4].raw.set_priority(1)
    network.isolate(1)
    suspect(network, 2, 3, 4, 5)
    assert set(network.leaders()) == {1, 4}


@pytest.mark.parametrize(("size", "wrong"), [(3, (2,)), (5, (2, 3)), (3, (2, 6, 7))])
def test_a_minority_of_the_voters_and_the_learners_change_nothing(
    size: int, wrong: tuple[int, ...]
) -> None:
    network = led_by_1(size, learners=(6, 7))
    term = network.raft(1).term
    for _ in range(30):
        suspect(network, *wrong)
        network.tick_all()
    assert {(node.raft.term, node.raft.leader_id) for node in network.nodes.values()} == {(term, 1)}


def test_a_message_of_the_leader_ends_the_suspicion() -> None:
    network = led_by_1()
    suspect(network, 2)
    network[1].raw.ping()
    network.settle()
    suspect(network, 3)
    assert network.leaders() == [1]


@pytest.mark.parametrize(
    "settings",
    [
        {"pre_vote": False},
        {"check_quorum": False},
        {"read_only_option": ReadOnlyOption.LEASE_BASED},
    ],
)
def test_settings_without_a_suspicion(settings: dict[str, Any]) -> None:
    network = led_by_1(**settings)
    suspect(network, 2, 3)
    assert network.leaders() == [1]
    assert not network[2].raw.is_leader_silent


def test_a_node_that_must_not_campaign_still_grants_a_pre_vote() -> None:
    network = led_by_1()
    network.isolate(1)
    network[2].raw.suspect_leader(elect=False)
    assert network.roles()[2] is Role.FOLLOWER
    suspect(network, 3)
    assert network.roles()[3] is Role.LEADER


def test_the_first_of_two_candidates_tries_again_after_two_ticks() -> None:
    network = led_by_1()
    network.isolate(1)
    for node_id in (2, 3):
        campaign(network.raft(node_id), CAMPAIGN_ELECTION)
    network.settle()
    assert network.roles()[2] is network.roles()[3] is Role.CANDIDATE
    network.tick_all(2)
    assert network.roles()[2] is Role.LEADER


def test_the_center_of_a_star_is_elected_although_a_leaf_has_the_longest_log() -> None:
    """The leaf must not make the center give up in each round."""
    center = 3
    network = led_by_1(5)
    append_only_at(network, 2)
    network.filter(lambda message: center in (message.from_, message.to))
    network[1].raw.step_down()
    suspect(network, 2, 3, 4, 5)
    network.tick_all(100)
    assert network.leaders() == [center]
