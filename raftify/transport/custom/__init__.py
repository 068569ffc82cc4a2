"""The calls of RaftService over a function of the program, instead of gRPC.

transport.py   the transport of a node, and the node's side of a call
remote.py      the caller's side of a call, and the signatures
"""
