"""The task that owns `RawNode`, and the parts that process its input and its Readies.

`proposals.py` batches proposals for the core, and `log_writer.py` batches writes for the disk.
"""
