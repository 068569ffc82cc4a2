"""`permanently_removed_ids`: the ids that a former leader asks the new leader to remove again.

The result must not contain an id that a new node could have by then.
"""

from __future__ import annotations

from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState
from raftify.raft.node.membership.removal import permanently_removed_ids
from raftify.raft.peers import Membership, Peers

BEFORE = Membership.of(Peers({i: f"n{i}:1" for i in (1, 2, 3)}), index=1)
WITHOUT_3 = BEFORE.with_configuration(ConfState(voters=(1, 2)), (), index=2)


def remove(*ids: int) -> ConfChangeV2:
    return ConfChangeV2(changes=tuple(ConfChangeSingle(ConfChangeType.REMOVE_NODE, i) for i in ids))


def test_an_id_that_the_change_removed() -> None:
    assert permanently_removed_ids(remove(3), BEFORE, WITHOUT_3) == {3}


def test_an_id_that_was_removed_before() -> None:
    assert permanently_removed_ids(remove(3), WITHOUT_3, WITHOUT_3) == {3}


def test_an_id_that_was_removed_by_leaving_a_joint_configuration() -> None:
    assert permanently_removed_ids(ConfChangeV2(), BEFORE, WITHOUT_3) == {3}


def test_an_id_that_was_not_assigned_yet_is_not_returned() -> None:
    """A new node may have received it before the new leader processes the request."""
    assert permanently_removed_ids(remove(3, 9), BEFORE, WITHOUT_3) == {3}


def test_a_reserved_id_is_not_returned() -> None:
    reserved = WITHOUT_3.reserve("joiner", index=3)
    assert reserved.reserved_ids == {"joiner": 4}
    assert permanently_removed_ids(remove(4), reserved, reserved) == set()
