"""Layer 1: replicates a state machine whose entries are bytes.

    api/         class `Raft`, for the program that runs a member
    client/      `RaftServiceClient`, for other programs; it finds the leader
    node/        one running member
    storage/     the log on disk
    transport/   gRPC between nodes, and from clients
    wire/        the encoding of messages and records
    config/      settings

The files in this folder define the types that these parts share.
"""
