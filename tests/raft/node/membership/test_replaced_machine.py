"""`Membership.with_configuration` when a machine returns with a new disk."""

from __future__ import annotations

from raftify.core.types import ConfState
from raftify.raft.peers import Membership, Peer


def three_members() -> Membership:
    peers = {i: Peer(i, f"10.0.0.{i}:7171", f"store-{i}") for i in (1, 2, 3)}
    return Membership.of(peers, index=1)


def test_the_old_store_of_a_replaced_machine_can_join_again() -> None:
    new = Peer(4, "10.0.0.2:7171", "store-4", is_joining=True)
    with_learner = three_members().with_configuration(
        ConfState(voters=(1, 2, 3), learners=(4,)), [new], index=2
    )
    assert with_learner.peers[4].is_joining
    replaced = with_learner.with_configuration(ConfState(voters=(1, 3, 4)), [], index=3)
    assert not replaced.peers[4].is_joining
    assert not replaced.was_removed(2)
    assert replaced.reserved_ids == {"store-2": 2}


def test_an_operator_removes_a_node_permanently() -> None:
    after = three_members().with_configuration(ConfState(voters=(1, 3)), [], index=2)
    assert after.was_removed(2)
    assert after.reserved_ids == {}
