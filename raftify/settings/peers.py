"""The members of a cluster, their ids and their addresses.

A `Peer` is one member, and an `Address` its checked `host:port`. `Peers` has the members that a
user names, and `Membership` those that the cluster has agreed on. In a `ClusterJoinTicket`, a
`ClusterView` or a `DiscoveryAnswer`, a node describes its cluster to another program.

A member has three identities, because disks and addresses change independently:

- The *node id* is its identity in Raft. It belongs to one disk.
- The *store id* is a random secret on that disk. Outsiders see at most its `fingerprint`, a hash.
- The *machine name* survives a lost disk. By default it is the address.

A running node gets a new `Membership` from an applied log entry or from a snapshot. The methods of
that class only compute the new value. `node/members/checks.py` decides whether a change is allowed.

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

import re
import socket
from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from enum import StrEnum
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from raftify.core.types import ConfState
from raftify.errors import ConfChangeRejected, ConfigError
from raftify.errors.arguments import short_repr, whole_number
from raftify.errors.text import short_line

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

#: The port of a host that `raftify-cli` or RAFTIFY_ADDRESS names without one.
DEFAULT_PORT: Final = 7171
#: A host name or an IP address without a port. A number alone is no host: it is a port or a node
#: id.
_HOST_WITHOUT_PORT: Final = re.compile(r"(?!\d+$)[\w.-]+|\[[\w:.]+\]", re.ASCII)
#: A DNS name has at most 253 characters.
MAX_ADDRESS_LENGTH: Final = 300
_HOST_NAME: Final = re.compile(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)
#: gRPC reads `unix:7171` as the path of a socket. So these are no host names.
_GRPC_SCHEMES: Final = (
    "dns",
    "google-c2p",
    "ipv4",
    "ipv6",
    "unix",
    "unix-abstract",
    "vsock",
    "xds",
)

#: The first character of a fingerprint. Store ids do not have it.
_FINGERPRINT_MARK: Final = "#"
#: Maximum size of `Peer.metadata` in bytes. Every snapshot contains the metadata of all members.
MAX_METADATA_BYTES: Final = 1 << 16


# -- one member, and the initial members -------------------------------------------------------


class InitialRole(StrEnum):
    """The role of a peer when the cluster is created.

    `LEADER` is a voter that starts an election immediately, without waiting for the election
    timeout.
    """

    VOTER = "voter"
    LEARNER = "learner"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Peer:
    """A node of the cluster.

    Attributes:
        node_id: an integer from 1 to 2**63 - 1. The id of a removed node is never used again.
        address: the `host:port` at which the other nodes and the clients reach the node.
        store_id: the unique id of the node's storage. It detects wiped and replaced disks, and is
            the secret with which the node proves its identity. It is empty until the cluster has
            learned it from the node, and in the responses of other nodes.
        metadata: any bytes that the program attaches to the node, at most 64 KiB.
        initial_role: used only when the cluster is created or the node is added. The current role
            is in `Membership.conf_state`.
        name: identifies the machine when its address or its disk changes. If it is empty, the
            current address is the name; see `machine_name`.
        is_joining: True for a learner that the leader promotes when it has caught up. If its
            `initial_role` is `LEARNER`, the leader only resets this value.
        peer_address: `host:port` of a separate port for the members; empty if there is none.
    """

    node_id: int
    address: str
    store_id: str = field(default="", repr=False)
    metadata: bytes = b""
    initial_role: InitialRole = InitialRole.VOTER
    name: str = ""
    is_joining: bool = False
    peer_address: str = ""

    @property
    def machine_name(self) -> str:
        """The name of the machine, by default its address."""
        return self.name or self.address

    @property
    def address_for_members(self) -> str:
        """The address to which the other members connect."""
        return self.peer_address or self.address


def parse_role(text: str) -> InitialRole:
    """Return the role with this value, or VOTER for "". Raises ConfigError."""
    try:
        return InitialRole(text or InitialRole.VOTER)
    except ValueError:
        roles = ", ".join(InitialRole)
        raise ConfigError(f"the role of a peer must be one of {roles}, not {text!r:.60}") from None


def fingerprint(store_id: str) -> str:
    """Return a public value that identifies a store. A fingerprint is returned unchanged."""
    if not store_id or store_id.startswith(_FINGERPRINT_MARK):
        return store_id
    return _FINGERPRINT_MARK + sha256(store_id.encode()).hexdigest()[:32]


def peers_in(members: Mapping[int, str | Peer]) -> list[Peer]:
    """Return the values of `members`, with a `Peer` for each address. They are not checked."""
    return [
        value if isinstance(value, Peer) else Peer(node_id, value)
        for node_id, value in members.items()
    ]


class Peers(Mapping[int, Peer]):
    """An immutable mapping from node ids to peers, made of a list of `Peer` or of addresses by id.

        Peers({1: "10.0.0.1:7171", 2: "10.0.0.2:7171"})

    Raises:
        ConfigError: an id or an address is invalid or occurs twice, or several peers have the role
            `InitialRole.LEADER`.
    """

    __slots__ = ("_peers",)

    def __init__(self, peers: Iterable[Peer] | Mapping[int, str | Peer] = ()) -> None:
        if isinstance(peers, Mapping):
            peers = peers_in(peers)
        if not isinstance(peers, Iterable):
            raise TypeError(
                f"peers must be {{id: 'host:port'}} or a list of Peer, not {peers!r:.60}"
            )
        self._peers: dict[int, Peer] = {}
        addresses: dict[str, int] = {}
        for peer in peers:
            check_peer(peer)
            if peer.node_id in self._peers:
                raise ConfigError(f"node id {peer.node_id} is listed twice in the peers")
            if peer.address in addresses:
                raise ConfigError(
                    f"nodes {addresses[peer.address]} and {peer.node_id} have the same address "
                    f"{peer.address}"
                )
            addresses[peer.address] = peer.node_id
            self._peers[peer.node_id] = peer
        leaders = [p.node_id for p in self._peers.values() if p.initial_role is InitialRole.LEADER]
        if len(leaders) > 1:
            raise ConfigError(f"only one peer can have the role 'leader', not {leaders}")

    @classmethod
    def from_membership(cls, members: Iterable[Peer]) -> Peers:
        """Return the members of a running cluster, without the checks of the constructor.

        Two members can temporarily have the same address: one has moved to an address that the
        other one has left, and the cluster does not have the new address of the other one yet.
        """
        peers = cls()
        peers._peers.update((peer.node_id, peer) for peer in members)
        return peers

    def __getitem__(self, node_id: int) -> Peer:
        return self._peers[node_id]

    def __iter__(self) -> Iterator[int]:
        return iter(sorted(self._peers))

    def __len__(self) -> int:
        return len(self._peers)

    def __repr__(self) -> str:
        return f"Peers({[self[i] for i in self]!r})"


def node_label(node_id: int, name: str, address: str = "") -> str:
    """Return how messages name a node, for example "beta (node 2) at 10.0.0.2:7171".

    The machine is first, because its id changes when its disk is replaced.
    """
    name = name or address
    label = f"{short_line(name)} (node {node_id})" if name else f"node {node_id}"
    return label if address in ("", name) else f"{label} at {address}"


def check_name(what: str, name: object) -> None:
    """Check that `name` is a printable string that is not longer than an address."""
    if not isinstance(name, str):
        raise TypeError(f"{what} must be a string, not {type(name).__name__}")
    if len(name) > MAX_ADDRESS_LENGTH or not name.isprintable():
        raise ConfigError(
            f"{what} must be a string of at most {MAX_ADDRESS_LENGTH} printable characters"
        )


def check_node_id(node_id: int) -> None:
    """Check that `node_id` is an integer from 1 to 2**63 - 1."""
    if not 1 <= whole_number("a node id", node_id) < 1 << 63:
        shown = short_repr(node_id)
        raise ConfigError(f"a node id must be an integer from 1 to 2**63 - 1, not {shown}")


def check_peer(peer: object) -> None:
    """Check that `peer` is a Peer with valid attributes."""
    if not isinstance(peer, Peer):
        raise TypeError(f"a peer must be a Peer, not {type(peer).__name__}")
    check_node_id(peer.node_id)
    reachable_address("the address", peer.address)
    if peer.peer_address != "":
        reachable_address("peer_address", peer.peer_address)
    name = f"of node {peer.node_id}"
    role: object = peer.initial_role
    if not isinstance(role, InitialRole):
        raise TypeError(f"the initial_role {name} must be an InitialRole, not {role!r:.60}")
    check_name(f"the store_id {name}", peer.store_id)
    check_name(f"the name {name}", peer.name)
    if not isinstance(peer.metadata, bytes):
        raise TypeError(f"the metadata {name} must be bytes, not {type(peer.metadata).__name__}")
    if len(peer.metadata) > MAX_METADATA_BYTES:
        raise ConfigError(
            f"the metadata {name} is too large: {len(peer.metadata)} bytes, the maximum is "
            f"{MAX_METADATA_BYTES}"
        )


def check_machine_name(name: object) -> None:
    """Check that `name` can be the name of a machine."""
    check_name("the name of a machine", name)
    if not name:
        raise ConfigError("the name of a machine must not be empty")


# -- the replicated membership -----------------------------------------------------------------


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


# -- descriptions of a cluster -----------------------------------------------------------------


class TicketPeers(Peers):
    """The `peers` of a ticket. They are members already, so `Raft.add_peers` does not add them."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ClusterJoinTicket:
    """The result of `Raft.request_id`: a reserved id, and the cluster that reserved it.

    `peers` and the leader are those at the time of the request; `leader_id` is 0 if there was none.
    `cluster_uid` prevents the node from joining another cluster with the same `cluster_id`; see
    `Membership`.
    """

    reserved_id: int
    raft_addr: str
    cluster_id: str
    leader_id: int
    leader_addr: str
    peers: Mapping[int, Peer] = field(default_factory=dict)
    cluster_uid: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "peers", TicketPeers.from_membership(self.peers.values()))

    def to_json(self) -> str:
        """Return the ticket as JSON, for example to pass it to another process."""
        import msgspec  # noqa: PLC0415 - slow to import

        def as_builtin(value: Peers | Address) -> object:
            return dict(value) if isinstance(value, Peers) else str(value)

        return msgspec.json.encode(self, enc_hook=as_builtin).decode()

    @staticmethod
    def from_json(text: str | bytes) -> ClusterJoinTicket:
        """Return the ticket of `to_json`. Raises ConfigError."""
        import msgspec  # noqa: PLC0415 - slow to import

        try:
            return msgspec.json.decode(text, type=ClusterJoinTicket)
        except (ValueError, TypeError, msgspec.DecodeError) as error:
            raise ConfigError(f"the text is not a result of `to_json`: {error}") from error


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The leader and the membership as the node `node_id` knows them.

    `leader_id` is 0 if that node knows no leader. `problems` are the problems that it reports, see
    `Metrics.problems`. `term` is its current term, and `applied_index` its last applied entry.
    """

    node_id: int
    cluster_id: str
    leader_id: int
    leader_address: str
    membership: Membership
    problems: tuple[str, ...] = ()
    term: int = 0
    applied_index: int = 0


@dataclass(frozen=True, slots=True)
class DiscoveryAnswer:
    """The response of a node to a node that looks for its cluster, or for nodes to create one with.

    Attributes:
        process_id: random id of the responding process. It can answer at several addresses.
        node: the responding node. Its id is 0 if it has none yet.
        is_new: True if the node has no log and no vote.
        planned_uid: `cluster_uid` of the cluster that this new node would create with the nodes
            that it has found; empty if it has not found all.
        leader_id: id of the leader, or 0.
        leader_address: address of the leader, or an empty string.
        membership: empty if the node has received none.
        is_yielding: the node's cluster was recovered or restored, and the old members may continue.
            It has had no leader yet, or it has found a leader of the old cluster.

    Store ids are replaced by their fingerprints, unless a new member needs its first membership.
    """

    process_id: str
    node: Peer
    is_new: bool = False
    planned_uid: str = ""
    leader_id: int = 0
    leader_address: str = ""
    membership: Membership = field(default_factory=Membership)
    is_yielding: bool = False


# -- addresses ---------------------------------------------------------------------------------


class Address(str):
    """A valid `host:port`. IPv6 hosts are in brackets: `[::1]:7171`."""

    __slots__ = ()

    @property
    def host(self) -> str:
        """The part before the port, with the brackets of an IPv6 host."""
        return self.rpartition(":")[0]

    @property
    def port(self) -> int:
        """The port, from 1 to 65535."""
        return int(self.rpartition(":")[2])

    @property
    def ip(self) -> IPv4Address | IPv6Address | None:
        """The host as an IP address, in any spelling that a resolver accepts; None for a name."""
        if self.startswith("["):
            ip = IPv6Address(self.host[1:-1])
            return ip.ipv4_mapped or ip
        try:
            return IPv4Address(socket.inet_aton(self.host.rstrip(".")))
        except OSError:
            return None

    @classmethod
    def parse(cls, text: str) -> Address:
        """Return `text` as an address.

        Raises:
            ConfigError: it is not `host:port` with a port from 1 to 65535.
        """
        if not isinstance(text, str):
            raise TypeError(f"an address must be a string 'host:port', not {type(text).__name__}")
        if len(text) > MAX_ADDRESS_LENGTH:
            raise ConfigError(f"the address {text[:40]!r}... is too long: {len(text)} characters")
        if not text.isprintable():
            raise ConfigError(f"the address {text!r} contains invalid characters")
        host, _, port = text.rpartition(":")
        if host.lower() in _GRPC_SCHEMES:
            raise ConfigError(
                f"invalid address {text!r}: gRPC reserves the name {host!r}; use the full host name"
            )
        if "," in text:
            raise ConfigError(f"invalid address {text!r}: it must be one 'host:port', not several")
        if " " in text:
            raise ConfigError(
                f"invalid address {text!r}: it has a space. Commas separate addresses in a list"
            )
        if not _is_host(host):
            raise ConfigError(
                f"invalid address {text!r}: write it as 'host:port', for example "
                "'10.0.0.1:7171' or '[::1]:7171'"
            )
        if not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65535):
            raise ConfigError(f"invalid address {text!r}: the port must be from 1 to 65535")
        return cls(text)


def split_addresses(argument: str, cluster: object) -> list[str]:
    """Return the addresses in a list, or in a string with commas or lines.

    Nodes, clients and `raftify-cli` all read the addresses of a cluster with this function. It
    removes the white space around each address, and a byte order mark. The caller parses each one.

    Args:
        argument: the name of `cluster` in an error.

    Raises:
        TypeError: `cluster` has another type.
        ConfigError: `cluster` is empty, or has an empty place between commas.
    """
    if isinstance(cluster, bytes) or not isinstance(cluster, Iterable):
        raise TypeError(
            f"{argument} must be a list of 'host:port', or a string of them with commas, not "
            f"{type(cluster).__name__}"
        )
    if isinstance(cluster, str):
        # A line break separates addresses, unless there is a comma beside it.
        text = _trimmed(cluster)
        addresses = re.split(r"\s*[,\n]\s*", text) if text else []
        # "$A,$B,$C" gives this if a variable is not set. Without that member, new nodes could
        # create a second cluster beside it.
        if "" in addresses:
            raise ConfigError(
                f"{argument} has an empty address in {cluster!r:.200}: add the address, or remove "
                "the comma"
            )
    else:
        addresses = [_trimmed(each) if isinstance(each, str) else each for each in cluster]
    if not addresses:
        raise ConfigError(f"{argument} is empty: give the 'host:port' of the members")
    return addresses


def _trimmed(text: str) -> str:
    return text.removeprefix("\ufeff").strip()


def with_port(address: str) -> str:
    """Add the default port to a host. Return other text unchanged; it is checked later."""
    return f"{address}:{DEFAULT_PORT}" if _HOST_WITHOUT_PORT.fullmatch(address) else address


def reachable_address(argument: str, text: str) -> Address:
    """Parse the address of a member. Raises ConfigError if other machines cannot connect to it."""
    address = Address.parse(text)
    ip = address.ip
    # A link-local IPv6 address needs the name of an interface, which differs between machines.
    if ip is not None and (
        ip.is_unspecified
        or ip.is_multicast
        or ip == IPv4Address("255.255.255.255")
        or (isinstance(ip, IPv6Address) and ip.is_link_local)
    ):
        raise ConfigError(
            f"{argument} {address} does not identify a machine: use the address or host name under "
            "which the other nodes can reach it. Only the listen address can be 0.0.0.0 or [::]"
        )
    return address


def _is_host(host: str) -> bool:
    """Return True for a DNS name, an IPv4 address, or an IPv6 address in brackets."""
    if not (host.startswith("[") and host.endswith("]")):
        return _HOST_NAME.fullmatch(host) is not None
    try:
        return IPv6Address(host[1:-1]).scope_id is None
    except ValueError:
        return False
