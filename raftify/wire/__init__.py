"""The encoding of messages and reports between nodes, and of records in the log.

    codec.py        converts the core's types and errors to protobuf and back
    framing.py      batches of messages and chunks of snapshots, with checksums
    records.py      the other data that nodes store and send
    tags.py         the tag of a proposal, in a request and in the log
    confirmation.py the followers that confirm the term for a read
    snapshot_header.py  the framework's part of a snapshot file
    report.py       `Metrics` and `NodeReport`
    problem.py      `Problem`
    probe.py        the health probe between members
    health.py       the messages of grpc.health.v1

`make protos` writes the `*_pb2*` modules from protos/.
"""
