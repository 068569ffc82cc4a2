"""The objects that a program uses: `Cluster`, and its locks, elections, maps and queues.

All primitives of a `Cluster` share one `Connection`. A lock, an election and a job (an item that a
worker has taken from a queue) each have a lease: `leases.py` renews it, and `blocks.py` ties it to
a `with` block. `remote_events.py` has the watches of a client whose process runs no member.
"""
