"""The calling side of the transport: everything that a node or a client sends over gRPC.

- `peer_stream` sends the messages of Raft to one peer. `reconnect_policy` has its rules for
  failures.
- `snapshot_sender` sends snapshots.
- `remote_node` makes single calls to a node. It sends proposals and reads with `call_streams`.
"""
