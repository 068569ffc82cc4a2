"""Communication between nodes and with clients.

    interface.py        the contract with the node
    protocol/           the RPCs, the handshake and the authorization
    grpc_transport.py   the default implementation of the contract
    outgoing/           makes calls
    incoming/           answers calls
    connection/         channels, status codes and certificates
    http_listener.py    opens the HTTP ports

The function `connect` in this file gives a client a connection to one node.
"""

from __future__ import annotations

from raftify.config import Config
from raftify.transport.interface import Handshake, NodeApi, PeerApi, RemoteNode, Transport

__all__ = ["Handshake", "NodeApi", "PeerApi", "RemoteNode", "Transport", "connect"]


def connect(address: str, config: Config, *, cluster_id: str = "", to_id: int = 0) -> RemoteNode:
    """Return a connection to the node at `address`, for clients. Call its `close` at the end.

    It connects at the first call. If `cluster_id` or `to_id` is given and does not match, the node
    rejects each call with PeerRejected.
    """
    # Imported here so that the simulation can use the interface without loading gRPC.
    from raftify.transport.outgoing import remote_node  # noqa: PLC0415 - see above

    return remote_node.GrpcRemoteNode(address, config, cluster_id=cluster_id, to_id=to_id)
