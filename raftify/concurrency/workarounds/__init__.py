"""Workarounds for faults of grpcio. No other folder uses a private name of that library.

`private_names.py` lists these names. `cancellation.py` and `handlers.py` prevent leaks, `writes.py`
keeps the status of a stream, and `server_tasks.py` prevents a crash. `poller.py` and `wakeups.py`
deal with the thread that delivers gRPC's events, and `grpc_forks.py` with the threads that a fork
does not copy. The folder is outside of the transport, because `import raftify` registers the
handlers for forks, and must not load the transport.
"""
