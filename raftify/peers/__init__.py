"""The members of a cluster, their ids and their addresses.

The files, in the order of reading:

    addresses.py    `Address`, and lists of addresses
    members.py      `Peer` and `Peers`, and the three identities of a member
    membership.py   `Membership`, the replicated list of the members
    answers.py      the answers that describe a cluster, such as `ClusterJoinTicket`
"""

from raftify.peers.addresses import (
    DEFAULT_PORT,
    Address,
    reachable_address,
    split_addresses,
    with_port,
)
from raftify.peers.answers import ClusterJoinTicket, ClusterView, DiscoveryAnswer, TicketPeers
from raftify.peers.members import (
    MAX_METADATA_BYTES,
    InitialRole,
    Peer,
    Peers,
    check_machine_name,
    check_node_id,
    check_peer,
    fingerprint,
    node_label,
    peers_in,
)
from raftify.peers.membership import (
    FEATURE_LEVEL_RELEASES,
    MAX_BLOCKED_NAMES,
    MAX_FEATURE_LEVEL,
    MAX_RESERVED_IDS,
    MIN_FEATURE_LEVEL,
    Membership,
    check_index,
    label_of,
)

__all__ = [
    "DEFAULT_PORT",
    "FEATURE_LEVEL_RELEASES",
    "MAX_BLOCKED_NAMES",
    "MAX_FEATURE_LEVEL",
    "MAX_METADATA_BYTES",
    "MAX_RESERVED_IDS",
    "MIN_FEATURE_LEVEL",
    "Address",
    "ClusterJoinTicket",
    "ClusterView",
    "DiscoveryAnswer",
    "InitialRole",
    "Membership",
    "Peer",
    "Peers",
    "TicketPeers",
    "check_index",
    "check_machine_name",
    "check_node_id",
    "check_peer",
    "fingerprint",
    "label_of",
    "node_label",
    "peers_in",
    "reachable_address",
    "split_addresses",
    "with_port",
]
