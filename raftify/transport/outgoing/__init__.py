"""The calling side: everything that a node or a client sends.

sending_transport.py   the senders of a node, and its snapshots
peer_stream.py         the messages of Raft to one peer
remote_node.py         the calls to one node
call_streams.py        the streams of proposals and of queries to one node
"""
