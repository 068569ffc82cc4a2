"""The API of raftify without `async` and `await`, with the same names and arguments.

    with blocking.Raft.open(Counter(), address=ME, cluster=CLUSTER, data_dir=DATA) as raft:
        result = raft.propose(b"1")

All objects run on one event loop in a background thread, and any number of threads can share them.
Ctrl-C cancels a call. At the exit of the interpreter, nodes and clients are closed. See
docs/guide/nodes.md.

A call raises ConfigError inside a read or a state machine, and in a process that was forked while
its parent had a node or connections.

`api/blocking.py` creates the blocking forms, and runs the event loop.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from raftify.api import admin, lifetime, raft, watch
from raftify.api.blocking import (
    ContextWrapper,
    Wrapper,
    blocking_form,
    blocking_function,
    blocking_method,
    close_when_freed,
    describe,
    in_thread,
    run,
)
from raftify.api.client import client
from raftify.concurrency.process import begin_handling, end_handling
from raftify.concurrency.threads import ThreadWorker
from raftify.errors import ConfigError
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


# A class defines only the members that need other code than a wait for the event loop.
# `blocking_form` adds the others, and replaces the docstring. Type checkers read `blocking.pyi`.
# After a change here or in one of the asyncio classes, run `make generate`.


@blocking_form(client.ClientAdmin)
class ClientAdmin(Wrapper):
    """Has the methods of `raftify.api.ClientAdmin`."""


@blocking_form(lifetime.LeaderTask)
class LeaderTask(Wrapper):
    """Has the methods of `raftify.api.LeaderTask`."""


@blocking_form(admin.NodeAdmin)
class NodeAdmin(Wrapper):
    """Has the methods of `raftify.api.NodeAdmin`."""


@blocking_form(raft.Raft)
class Raft(ContextWrapper):
    """Has the methods of `raftify.Raft`, and handles SIGTERM while the node runs.

    The node cannot install the handler itself, because its event loop is not on the main thread.
    """

    def __enter__(self) -> Any:
        begin_handling(self)
        try:
            return super().__enter__()
        finally:
            if not self._blocks:  # the start has failed
                end_handling(self)

    def __exit__(self, *error: object) -> Any:
        try:
            return super().__exit__(*error)
        finally:
            end_handling(self)

    @partial(describe, original=raft.Raft.run)
    def run(self) -> None:
        begin_handling(owner := object())
        try:
            run(self.__wrapped__.run)
        finally:
            end_handling(owner)

    def lifespan(self, app: object, /) -> NoReturn:
        """Raise ConfigError: only the asyncio API can be the lifespan of an ASGI application."""
        raise ConfigError(
            "a blocking.Raft has no lifespan: use raftify.Raft in an ASGI application, or run "
            "the server inside `with node:`"
        )

    @blocking_method  # it runs on the event loop, and `self` is the asyncio object
    def on_leader_change(
        self, start: Callable[[int], object], stop: Callable[[int], object] | None = None
    ) -> LeaderTask:
        """Run something on the leader only, for example a scheduler.

        `start(term)` is called when this node leads in `term` and has applied all earlier entries.
        When leadership is lost, its current or next blocking call raises `asyncio.CancelledError`.
        `stop(term)` is called after `start` has ended, so `start` must not wait for it. Both run in
        a separate thread and can make blocking calls, but `stop` must not close its own task.

        The work ends with `close()` of the returned object, or when the node stops.
        `raftify.Raft.on_leader_change` describes exceptions of the functions, and the use of the
        term.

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


@blocking_form(client.RaftServiceClient)
class RaftServiceClient(ContextWrapper):
    """Has the methods of `raftify.RaftServiceClient`."""

    @partial(describe, original=client.RaftServiceClient.__init__)
    def __init__(self, /, *args: object, **kwargs: object) -> None:
        super().__init__(client.RaftServiceClient(*args, **kwargs))
        close_when_freed(self.__wrapped__)


@blocking_form(watch.Wait)
class Wait(Wrapper):
    """Has the methods of `raftify.api.Wait`."""


create_client = RaftServiceClient
serve_http = blocking_function(server.serve_http)
