"""The bytes: messages between nodes, and records in the log.

    codec.py         the core's types and errors, to and from protobuf
    framing.py       batches, snapshot chunks and probes between nodes
    records.py       internal commands, memberships and the files of snapshots
    tags.py          the tag of a proposal, and the stamp of a batch
    report.py        the metrics, the report and the problems of a node
    old_formats.py   the stored data of earlier formats

`make protos` generates the other files.
"""
