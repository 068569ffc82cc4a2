"""Communication between nodes and with clients.

`interface.py` is the contract with the node, and `grpc_transport.py` implements it. `outgoing/`
makes calls, and `incoming/` answers them. Both follow the rules in `protocol/`, and use the
channels and certificates of `connection/`. `services.py` lets a program add gRPC methods to the
port of its node, and `http_listener.py` opens the HTTP ports. The function `connect` in this file
gives a client a connection to one node.
"""

from __future__ import annotations

from raftify.raft.config import Config
from raftify.raft.transport.interface import Handshake, NodeApi, PeerService, RemoteNode, Transport

__all__ = ["Handshake", "NodeApi", "PeerService", "RemoteNode", "Transport", "connect"]


def connect(address: str, config: Config, *, cluster_id: str = "", to_id: int = 0) -> RemoteNode:
    """Return a connection to the node at `address`, for clients. Call its `close` at the end.

    It connects at the first call. If `cluster_id` or `to_id` is given and does not match, the node
    rejects each call with PeerRejected.
    """
    # Imported here so that the simulation can use the interface without loading gRPC.
    from raftify.raft.transport.outgoing import remote_node  # noqa: PLC0415 - see above

    return remote_node.GrpcRemoteNode(address, config, cluster_id=cluster_id, to_id=to_id)
