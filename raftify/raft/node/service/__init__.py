"""The answers of a node to its transport: requests of callers, and messages of peers.

node_service.py     the requests that this node processes itself (`NodeApi`)
peer_service.py     the handshakes, messages and reports of the transport (`PeerService`)
authentication.py   the proofs that a caller is a member
service_host.py     calls the program's `Service`
"""
