"""The API of raftify without `async` and `await`, with the same names and arguments.

    with blocking.Raft.open(Counter(), address=ME, cluster=CLUSTER, data_dir=DATA) as raft:
        result = raft.propose(b"1")

All objects run on one event loop in a background thread, and any number of threads can share them.
Ctrl-C cancels a call. At the exit of the interpreter, nodes and clients are closed. See
docs/programs/embedding.md.

A call raises ConfigError inside a read or a state machine, and in a process that was forked while
its parent had a node or connections.

`api/blocking.py` creates the blocking forms, and runs the event loop.
"""

from __future__ import annotations

from collections.abc import Callable

from raftify.api import admin, lifetime, raft, watch
from raftify.api.blocking import (
    blocking_class,
    blocking_function,
    blocking_method,
    in_thread,
    lifespan,
    node_methods,
)
from raftify.api.client import client
from raftify.concurrency.threads import ThreadWorker
from raftify.monitoring import serve as server

__all__ = [
    "ClientAdmin",
    "LeaderTask",
    "NodeAdmin",
    "Raft",
    "RaftServiceClient",
    "Wait",
    "create_client",
    "serve_http",
]


@blocking_method
def on_leader_change(
    self, start: Callable[[int], object], stop: Callable[[int], object] | None = None
) -> LeaderTask:
    """Run something on the leader only, for example a scheduler.

    `start(term)` is called when this node leads in `term` and has applied all earlier entries. When
    leadership is lost, its current or next blocking call raises `asyncio.CancelledError`.
    `stop(term)` is called after `start` has ended, so `start` must not wait for it. Both run in a
    separate thread and can make blocking calls, but `stop` must not close its own task.

    The work ends with `close()` of the returned object, or when the node stops.
    `raftify.Raft.on_leader_change` describes exceptions of the functions, and the use of the term.

    Raises:
        TypeError: an argument is not a plain function.
    """
    worker = ThreadWorker("raftify-leader-task", computes=False)
    task = self.on_leader_change(
        in_thread(start, worker), None if stop is None else in_thread(stop, worker)
    )
    # End the thread of the two functions together with the task.
    task._task.add_done_callback(lambda _: worker.end_thread())
    return task


# `blocking_class` creates each class at import. Its keyword arguments replace the members that need
# other code than a wait for the event loop. Type checkers read `blocking.pyi`.
# After a change here or in one of these classes, run `make generate`.
ClientAdmin = blocking_class(client.ClientAdmin)
LeaderTask = blocking_class(lifetime.LeaderTask)
NodeAdmin = blocking_class(admin.NodeAdmin)
Raft = blocking_class(
    raft.Raft, on_leader_change=on_leader_change, lifespan=lifespan, **node_methods(raft.Raft)
)
RaftServiceClient = blocking_class(client.RaftServiceClient)
Wait = blocking_class(watch.Wait)
create_client = RaftServiceClient
serve_http = blocking_function(server.serve_http)
