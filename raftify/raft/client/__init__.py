"""Access from a program that is not a member: `create_client` and `RaftServiceClient`.

`endpoints.py` finds the leader, `leader_call.py` repeats a request, and `spread_reads.py` and
`stale_reads.py` send reads to other members. `Raft` uses `membership.py`, `session.py` and
`payloads.py`, too.
"""

from raftify.raft.client.client import RaftServiceClient, create_client
from raftify.raft.client.endpoints import Connect

__all__ = ["Connect", "RaftServiceClient", "create_client"]
