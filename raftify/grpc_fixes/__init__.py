"""Workarounds for faults of grpcio. No other folder uses a private name of that library.

The folder is outside of the transport, because `import raftify` registers the handlers for forks,
and must not load the transport. Each workaround names its report upstream.

    private_names.py   lists the private names that the workarounds use
    cancellation.py    prevents the leaks of cancelled calls
    handlers.py        prevents the leaks of a server's handlers
    untraced.py        keeps the interceptors of tracing libraries off the streams
    writes.py          keeps the status of a stream
    server_tasks.py    prevents a crash of a server
    poller.py          finds the thread that delivers gRPC's events
    wakeups.py         keeps a slow event loop from blocking that thread
    grpc_forks.py      deals with the threads that a fork does not copy
"""
