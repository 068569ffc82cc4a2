"""Access from a program that is not a member: `create_client` and `RaftServiceClient`.

`endpoints.py` finds the leader, and `leader_call.py` repeats a request. `Raft` shares the
membership calls and the sessions with the client.
"""

from raftify.raft.client.client import RaftServiceClient, create_client
from raftify.raft.client.endpoints import Connect

__all__ = ["Connect", "RaftServiceClient", "create_client"]
