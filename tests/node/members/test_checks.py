"""Checks of configuration changes, and the memberships that result from them."""

from __future__ import annotations

import pytest

from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState
from raftify.errors import ConfChangeRejected, ConfigError, JoinRejected
from raftify.node.loop.conf_changes import added_peers
from raftify.node.members.checks import normalize_conf_change
from raftify.settings.peers import Membership, Peer, Peers
from raftify.wire.records import decode_membership, encode_membership, encode_peers


def three() -> Membership:
    return Membership.of(Peers({1: "a:1", 2: "b:1", 3: "c:1"}), index=1)


def add(node_id: int, *peers: Peer) -> ConfChangeV2:
    single = ConfChangeSingle(ConfChangeType.ADD_NODE, node_id)
    return ConfChangeV2(changes=(single,), context=encode_peers(peers))


def remove(node_id: int) -> ConfChangeV2:
    return ConfChangeV2(changes=(ConfChangeSingle(ConfChangeType.REMOVE_NODE, node_id),))


def test_an_added_node_needs_an_address() -> None:
    with pytest.raises(ConfChangeRejected, match="contains no address for node 4"):
        normalize_conf_change(add(4), three())
    prepared = normalize_conf_change(add(4, Peer(4, "d:1")), three())
    assert prepared is not None
    assert added_peers(prepared) == (Peer(4, "d:1"),)


def test_two_nodes_cannot_have_the_same_address() -> None:
    with pytest.raises(ConfChangeRejected, match="node 2 has it"):
        normalize_conf_change(add(4, Peer(4, "b:1")), three())


def test_an_invalid_address_is_rejected() -> None:
    with pytest.raises(ConfigError):
        normalize_conf_change(add(4, Peer(4, "nowhere")), three())


def test_a_repeated_change_has_no_effect() -> None:
    """A join must not fail if it is repeated because its response was lost (known-bugs.md 37)."""
    assert normalize_conf_change(add(3, Peer(3, "c:1")), three()) is None
    assert normalize_conf_change(remove(9), three()) is None
    assert normalize_conf_change(ConfChangeV2(), three()) is None


def test_the_check_refuses_a_removed_id() -> None:
    membership = three().with_configuration(ConfState(voters=(1, 2)), (), index=5)
    assert membership.was_removed(3)
    with pytest.raises(JoinRejected, match="never used again"):
        normalize_conf_change(add(3, Peer(3, "c:1")), membership)


def test_the_error_for_a_skipped_id_names_the_highest_id() -> None:
    membership = Membership.of(Peers({1: "a:1", 2: "b:1", 4: "d:1"}), index=1)
    with pytest.raises(JoinRejected, match=r"or was skipped .* ids up to 4 .* use a higher id"):
        normalize_conf_change(add(3, Peer(3, "c:1")), membership)


def test_a_reserved_id_may_be_added() -> None:
    membership = three().reserve("d:1", index=5)
    assert membership.reserved_ids == {"d:1": 4}
    assert not membership.was_removed(4)
    assert normalize_conf_change(add(4, Peer(4, "d:1")), membership) is not None


def test_a_wiped_node_cannot_use_its_old_id() -> None:
    members = three().with_configuration(
        ConfState(voters=(1, 2, 3, 4)), [Peer(4, "d:1", "first")], index=6
    )
    assert normalize_conf_change(add(4, Peer(4, "d:1", "first")), members) is None
    with pytest.raises(JoinRejected, match="another store"):
        normalize_conf_change(add(4, Peer(4, "d:1", "second")), members)


def test_a_repeated_reservation_returns_the_same_id() -> None:
    membership = three().reserve("d:1", index=5).reserve("d:1", index=6).reserve("e:1", index=7)
    assert membership.reserved_ids == {"d:1": 4, "e:1": 5}
    joined = membership.with_configuration(
        ConfState(voters=(1, 2, 3, 4)), [Peer(4, "d:1")], index=8
    )
    left = joined.with_configuration(ConfState(voters=(1, 2, 3)), (), index=9)
    assert left.reserved_ids == {"e:1": 5}
    assert left.reserve("d:1", index=10).reserved_ids["d:1"] == 6


def test_a_membership_can_be_encoded_and_decoded() -> None:
    membership = three().reserve("d:1", index=4)
    again = decode_membership(encode_membership(membership))
    assert again == membership


def test_members_are_all_nodes_in_the_configuration() -> None:
    conf = ConfState(voters=(1, 2), voters_outgoing=(2, 3), learners=(4,), learners_next=(3,))
    membership = Membership(conf_state=conf)
    assert membership.member_ids() == {1, 2, 3, 4}


def test_with_addresses_only_changes_members() -> None:
    changed = three().with_addresses([Peer(2, "x:9"), Peer(7, "y:9")], index=8)
    assert changed.address_of(2) == "x:9"
    assert changed.address_of(7) == ""
    assert changed.index == 8
