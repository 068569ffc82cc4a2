"""The encoding of messages and reports between nodes, and of records in the log.

`make protos` writes the `*_pb2*` modules from protos/.
"""
