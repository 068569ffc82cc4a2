"""Limits for the calls, the bytes and the time that the clients of a node use (decision 42).

`accounts.py` counts the calls and the messages of each caller. It is the entry point for the
handlers. `slices.py` shares the time of the event loop between the callers. `watcher.py` limits the
memory that no account can count, because it is inside gRPC or is garbage. The watcher uses
`sockets.py` to find the sockets of clients, and to measure and free memory.
"""
