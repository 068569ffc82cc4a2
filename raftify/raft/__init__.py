"""Layer 1: replicates a state machine whose entries are bytes.

    api/         class `Raft`, for the program that runs a member
    client/      `RaftServiceClient`, for other programs; it finds the leader
    node/        one running member
    storage/     the log on disk
    transport/   gRPC between nodes, and from clients
    wire/        the encoding of messages and of stored data
    config/      settings

The files in this folder define the types that these parts share:

    state_machine.py   the classes that a user implements
    service.py         `Service`, which answers requests that are not log entries
    peers.py           members, their ids and their addresses
    sessions.py        client sessions and the replicated clocks
    latency.py         histograms of a node's latencies
"""
