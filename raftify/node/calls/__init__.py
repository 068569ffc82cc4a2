"""The calls that reach a node: from its program, from clients and from peers.

proposals.py      the proposals of the node's program
reads.py          the reads of the program and of clients, in batches
from_clients.py   the requests that this node processes itself
from_peers.py     the handshakes and the messages of peers, and the reports of the transport
"""
