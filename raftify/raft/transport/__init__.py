"""Communication between nodes and with clients.

`interface.py` is the contract with the node, and `grpc_transport.py` implements it. `outgoing/`
makes calls and `incoming/` answers them, by the rules of `protocol/` and over a `connection/`.
"""

from __future__ import annotations

from raftify.raft.config import Config
from raftify.raft.transport.interface import Handshake, NodeApi, PeerService, RemoteNode, Transport

__all__ = ["Handshake", "NodeApi", "PeerService", "RemoteNode", "Transport", "connect"]


def connect(address: str, config: Config, *, cluster_id: str = "", to_id: int = 0) -> RemoteNode:
    """Return a gRPC connection to a node; see `raftify.raft.transport.grpc_transport.connect`."""
    # Imported here so that the simulation can use the interface without loading gRPC.
    from raftify.raft.transport import grpc_transport  # noqa: PLC0415 - see above

    return grpc_transport.connect(address, config, cluster_id=cluster_id, to_id=to_id)
