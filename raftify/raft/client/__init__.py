"""Talking to a cluster from outside it: `create_client` and the client that it returns."""

from raftify.raft.client.client import RaftServiceClient, create_client
from raftify.raft.client.endpoints import Connect

__all__ = ["Connect", "RaftServiceClient", "create_client"]
