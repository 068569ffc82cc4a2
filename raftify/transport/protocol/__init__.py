"""The rules of the calls between nodes and from clients. A custom transport has the same.

rpcs.py            the unary RPCs: the handler, the default timeout and the roles of each
handshake.py       the handshake, and the validation of received Raft messages
authorization.py   decides whether a caller may make a call
"""
