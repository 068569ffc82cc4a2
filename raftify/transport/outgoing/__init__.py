"""The calling side of the transport: everything that a node or a client sends.

peer_stream.py        sends the messages of Raft to one peer
reconnect_policy.py   decides how that sender reacts to a failure
snapshot_sender.py    sends snapshots
sending_transport.py  has these senders for all peers of a node
remote_node.py        a node at a network address, with the methods of `NodeApi`
call_streams.py       the streams of proposals and of queries to such a node
"""
