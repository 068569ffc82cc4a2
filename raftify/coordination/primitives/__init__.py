"""The objects that a program uses: `Cluster`, and its locks, elections, maps and queues.

All primitives of a `Cluster` share one `Connection`. A lock, an election and a job (an item that a
worker has taken from a queue) each have a lease (`concurrency/leases/`). `remote_events.py` has the
watches of a client whose process runs no member.
"""
