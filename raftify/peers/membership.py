"""`Membership`: the replicated state that says which nodes belong to a cluster.

It has the voters and learners with their addresses, the reserved ids, the blocked machines, the
cluster's unique id and its feature level. A running node gets a new one from an applied log entry
or from a snapshot. The methods of `Membership` only compute the new value. `cluster/checks.py`
decides whether a change is allowed.

Example: the machine "beta" is node 2, and loses its disk. It reserves id 4 for its new store, and
joins. Node 2 is removed. Because another member has its machine name, id 2 stays reserved for the
old store. If the old disk returns, it can join again. If an operator removes node 3, no reservation
remains, and `Membership.was_removed` is true for id 3 forever.

Invariants:

- A `Membership` is immutable. The result of a change depends only on the old value and the
  arguments, so all members compute the same one.
- `Membership.max_id` never decreases. An id up to it that is neither a member nor reserved counts
  as removed, so no list of removed ids is needed.
- At most `MAX_RESERVED_IDS` ids are reserved for nodes that are not members. The lowest is dropped
  first, and then counts as removed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Final

from raftify.core.types import ConfState
from raftify.errors import ConfChangeRejected
from raftify.peers.members import InitialRole, Peer, fingerprint, node_label

#: The feature levels that this release supports, each with the first release that has it. See
#: `Membership.feature_level`, and decision "Old data, no old members" for how to add a level.
FEATURE_LEVEL_RELEASES: Final = {3: "0.5.0"}
MAX_FEATURE_LEVEL: Final = max(FEATURE_LEVEL_RELEASES)
MIN_FEATURE_LEVEL: Final = min(FEATURE_LEVEL_RELEASES)
#: Maximum number of reserved ids whose nodes have not joined yet. It is a constant and not a
#: setting, because every node must compute the same membership.
MAX_RESERVED_IDS: Final = 256
#: Maximum number of blocked machines. Every snapshot contains their names.
MAX_BLOCKED_NAMES: Final = 1024


@dataclass(frozen=True, slots=True)
class Membership:
    """The replicated membership of a cluster. Methods that change it return a new value.

    Attributes:
        index: log index of the last entry that changed the membership.
        conf_state: ids of the voters and learners.
        peers: the members by id.
        reserved_ids: ids that were reserved by `Raft.request_id`, by the identity of the joining
            node. A reservation ends when its node is removed. The next request of the same node
            then reserves a new id.
        max_id: highest id that was ever used or reserved. Ids are never reused.
        cluster_uid: unique id of the cluster, set when it was created (`Config.cluster_id` is only
            a name). It is empty on a joining node until it has received the membership.
        predecessor_uids: `cluster_uid` of the clusters that `raftify-cli recover` created this one
            from, the oldest first. Usually empty.
        feature_level: the version of raftify's protocol, and the number of the storage format. A
            membership of an older format gets the level of this release when it is read.
        blocked_names: names of the machines that must not join; see `raft.admin.block_machines`.
        restore_id: is new after each restore from a backup or a snapshot, and empty before the
            first. `recover` keeps it. So a program can notice that its data may be that of a drill.
        random_uid: identifies the cluster in backups. It equals `cluster_uid`, except after
            `Raft.initialize`, whose `cluster_uid` is the same for equal members. It is then empty
            until the first member has added its random store id, and is a hash of that id.
    """

    index: int = 0
    conf_state: ConfState = field(default_factory=ConfState)
    peers: Mapping[int, Peer] = field(default_factory=dict)
    reserved_ids: Mapping[str, int] = field(default_factory=dict, repr=False)
    max_id: int = 0
    cluster_uid: str = ""
    predecessor_uids: tuple[str, ...] = ()
    feature_level: int = MIN_FEATURE_LEVEL
    blocked_names: tuple[str, ...] = ()
    restore_id: str = ""
    random_uid: str = field(default="", compare=False)

    @classmethod
    def of(cls, peers: Mapping[int, Peer], *, index: int, cluster_uid: str = "") -> Membership:
        """Return the initial membership of a new cluster."""
        learners = tuple(i for i in sorted(peers) if peers[i].initial_role is InitialRole.LEARNER)
        voters = tuple(i for i in sorted(peers) if i not in learners)
        return cls(
            index=index,
            conf_state=ConfState(voters=voters, learners=learners),
            # The log and the snapshots do not contain initial roles. If they stayed here, the
            # membership would differ between a running node and one that has restarted.
            peers={i: _joined(peer) for i, peer in peers.items()},
            max_id=max(peers, default=0),
            cluster_uid=cluster_uid,
            feature_level=MAX_FEATURE_LEVEL,
        )

    def redacted(self, *, fingerprints: bool = False) -> Membership:
        """Return the membership without secrets. Store ids are empty, or are `fingerprints`."""
        return replace(
            self,
            peers={
                i: replace(peer, store_id=fingerprint(peer.store_id) if fingerprints else "")
                for i, peer in self.peers.items()
            },
            # `Raft.open` uses the store id as the name of its reservation.
            reserved_ids={f"node {i}": i for i in self.reserved_ids.values()},
        )

    def member_ids(self) -> frozenset[int]:
        """Return the ids of all voters and learners, of both halves of a joint configuration."""
        conf = self.conf_state
        return frozenset((*conf.voters, *conf.learners, *conf.voters_outgoing, *conf.learners_next))

    def is_member(self, node_id: int) -> bool:
        """Return True if `node_id` is in `member_ids()`."""
        return node_id in self.member_ids()

    def was_removed(self, node_id: int) -> bool:
        """Return True if `node_id` was removed from the cluster. Ids are never used again.

        The membership has no list of removed ids, only the highest id. So the result is also True
        for a skipped id, such as 3 in a cluster of the nodes 1, 2 and 4.
        """
        return (
            0 < node_id <= self.max_id
            and not self.is_member(node_id)
            and node_id not in self.reserved_ids.values()
        )

    def other_ids_of(self, node_id: int) -> list[int]:
        """Return the other ids of this member's machine. It gets a new id after a lost disk."""
        if (peer := self.peers.get(node_id)) is None:
            return []
        return [
            other.node_id
            for other in self.peers.values()
            if other.machine_name == peer.machine_name and other.node_id != node_id
        ]

    def address_of(self, node_id: int) -> str:
        """Return the address of `node_id`, or an empty string if it is unknown."""
        peer = self.peers.get(node_id)
        return peer.address if peer is not None else ""

    def reserve(self, identity: str, *, index: int) -> Membership:
        """Return the membership with an id reserved for `identity`.

        An existing reservation is kept. If there are already `MAX_RESERVED_IDS` reservations of
        nodes that have not joined, the oldest one is dropped, because requests need not be used.
        Its node must send a new request.
        """
        if identity in self.reserved_ids:
            return replace(self, index=index)
        new_id = self.max_id + 1
        reserved = _reserve(self.reserved_ids, identity, new_id, self.member_ids())
        return replace(self, index=index, reserved_ids=reserved, max_id=new_id)

    def with_configuration(
        self, conf_state: ConfState, added: Iterable[Peer], *, index: int
    ) -> Membership:
        """Return the membership after a configuration change that added the peers `added`.

        The id of a removed node stays reserved for its store if another member has the name of its
        machine: it was replaced after a lost disk. If the old disk returns, it can join again.
        """
        members = replace(self, conf_state=conf_state).member_ids()
        voters = {*conf_state.voters, *conf_state.voters_outgoing}
        peers = dict(self.peers)
        peers.update((peer.node_id, peer) for peer in added)
        peers = {
            i: peer if peer.is_joining and i not in voters else _joined(peer)
            for i, peer in sorted(peers.items())
            if i in members
        }
        names = {peer.machine_name for peer in peers.values()}
        removed = [peer for i, peer in self.peers.items() if i not in members]
        # Drop the reservations of the members that this change removes.
        reserved = {
            k: i for k, i in self.reserved_ids.items() if i in members or i not in self.peers
        }
        for peer in removed:
            if peer.store_id and peer.machine_name in names:
                reserved = _reserve(reserved, peer.store_id, peer.node_id, members)
        return replace(
            self,
            index=index,
            conf_state=conf_state,
            peers=peers,
            reserved_ids=reserved,
            max_id=max(self.max_id, *members) if members else self.max_id,
        )

    def without(self, node_id: int) -> Membership:
        """Return the membership after the removal of `node_id`. The index does not change."""
        conf = self.conf_state
        remaining = ConfState(
            voters=tuple(i for i in conf.voters if i != node_id),
            learners=tuple(i for i in conf.learners if i != node_id),
        )
        return self.with_configuration(remaining, (), index=self.index)

    def with_addresses(self, changed: Iterable[Peer], *, index: int) -> Membership:
        """Return the membership with the addresses of `changed`, and with their names if set.

        A store id is used only if the member has none yet. Ids of non-members are ignored.
        """
        peers = dict(self.peers)
        random_uid = self.random_uid
        for peer in changed:
            if peer.node_id in peers:
                if not random_uid and peer.store_id and not peers[peer.node_id].store_id:
                    random_uid = sha256(f"cluster {peer.store_id}".encode()).hexdigest()[:32]
                peers[peer.node_id] = replace(
                    peers[peer.node_id],
                    address=peer.address,
                    name=peer.name or peers[peer.node_id].name,
                    store_id=peers[peer.node_id].store_id or peer.store_id,
                    peer_address=peer.peer_address,
                )
        return replace(self, index=index, peers=peers, random_uid=random_uid)

    def with_blocked(self, names: Iterable[str], *, unblock: bool, index: int) -> Membership:
        """Return the membership after the machines `names` were blocked or unblocked."""
        before = set(self.blocked_names)
        after = before.difference(names) if unblock else before.union(names)
        return replace(self, index=index, blocked_names=tuple(sorted(after)))


def check_index(membership: Membership, expected: int) -> None:
    """Raise ConfChangeRejected if a change is meant for another membership. 0 accepts any."""
    if expected not in (0, membership.index):
        raise ConfChangeRejected(
            f"the membership has the index {membership.index}, not {expected}: it was changed "
            "meanwhile. Read it again, and check whether the change is still right"
        )


def label_of(membership: Membership, node_id: int, *, with_address: bool = False) -> str:
    """Return the `node_label` of a member. The label of a non-member has only its id."""
    peer = membership.peers.get(node_id) or Peer(node_id, "")
    return node_label(node_id, peer.machine_name, peer.address if with_address else "")


def _joined(peer: Peer) -> Peer:
    """Return `peer` without the values that matter only until it is a complete member."""
    return replace(peer, is_joining=False, initial_role=InitialRole.VOTER)


def _reserve(
    reserved: Mapping[str, int], identity: str, node_id: int, members: AbstractSet[int]
) -> dict[str, int]:
    """Add `node_id` for `identity`. Drop the oldest non-member if there are too many."""
    not_joined = set(reserved.values()) - members
    oldest = min(not_joined) if len(not_joined) >= MAX_RESERVED_IDS else None
    kept = {name: reserved_id for name, reserved_id in reserved.items() if reserved_id != oldest}
    return {**kept, identity: node_id}
