"""The calls of RaftService over a function of the program, instead of gRPC.

The program provides a `Network`, which sends bytes to an address. At that address, it passes them
to `Raft.handle`, and returns the result. One such exchange is a *step*. A unary call needs one
step, and a stream needs one for each message. So the node serves both networks with the same
handlers, checks and limits (`RaftServicer`).

    signatures.py   authenticates requests and responses with the secret
    call.py         the caller's side of a call
    server.py       the node's side of a call
    remote.py       a node at an address, with the methods of `NodeApi`
    transport.py    sends the messages and snapshots of a node
"""
