"""A member of a cluster (`Peer`), the initial members (`Peers`), and the checks of their values.

`Peers` is the input of the user. Its constructor refuses an id or an address that occurs twice.

A member has three identities, because disks and addresses change independently:

- The *node id* is its identity in Raft. It belongs to one disk.
- The *store id* is a random secret on that disk. Outsiders see at most its `fingerprint`, a hash.
- The *machine name* survives a lost disk. By default it is the address.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import sha256
from typing import Final

from raftify.errors import ConfigError
from raftify.errors.arguments import whole_number
from raftify.errors.text import short_line
from raftify.peers.addresses import MAX_ADDRESS_LENGTH, reachable_address

#: The first character of a fingerprint. Store ids do not have it.
_FINGERPRINT_MARK: Final = "#"
#: Maximum size of `Peer.metadata` in bytes. Every snapshot contains the metadata of all members.
MAX_METADATA_BYTES: Final = 1 << 16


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
        # Python refuses to print integers of more than 4300 digits.
        is_huge = node_id.bit_length() > 128
        shown = "a larger one" if is_huge else f"{node_id!r:.60}"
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
