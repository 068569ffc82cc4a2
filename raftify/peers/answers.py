"""The answers in which a node describes its cluster to a joining node, a client or a new node."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from raftify.errors import ConfigError
from raftify.peers.addresses import Address
from raftify.peers.members import Peer, Peers
from raftify.peers.membership import Membership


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
