"""`Service`: the handlers of a program for calls that are not log entries.

With `Raft.propose`, the caller chooses the entry. With a `Service`, the caller sends a request, and
the leader's program decides what to append. Replicated objects are built on it. It has no relation
to a gRPC service. A `Service` has three optional handlers:

- `request` runs only on the leader. It receives the `Caller`: the name in the caller's certificate,
  and whether it is an administrator. Without TLS, each caller counts as an administrator.
- `start_query` answers queries instead of the state machine.
- `stream` runs on any member, and produces a sequence of messages for a client.

This module defines the types, and checks the handlers when a `Service`
is created. `service_host.py` calls the handlers.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

from raftify.callers import REQUEST, SESSION_PREFIX, Caller
from raftify.errors import ConfigError
from raftify.errors.arguments import short_repr

StartRequest = Callable[[bytes, Caller, float], Awaitable[bytes]]
StartQuery = Callable[[bytes, asyncio.Future[bytes]], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """The handlers that answer requests, queries and streams on a node; see `ServiceCalls.serve`.

    Each handler is optional. Without `start_query`, the state machine answers the queries. Without
    `request` or `stream`, these calls fail with UnsupportedCommand.

    The handlers run on the node's event loop, and must not block it. They receive any bytes that a
    client sends. If a handler raises an exception of `raftify.errors`, the caller receives the same
    class. Any other exception fails only this call. The node logs it, at most once in ten seconds
    for each class.

    Attributes:
        request: `request(data, caller, deadline)` starts the work for `ServiceCalls.request`, and
            returns a new future, task or coroutine. `deadline` is a time of the event loop.

            The node calls it only while it leads, and never for a read-only client. To change the
            state, append an entry with `ServiceCalls.leadership`, and set the result when the entry
            is applied. The caller sends the request again after an error for which
            `raftify.errors.is_retryable` is true. So use such an error only if the request had no
            effect.

            Check `done()` before you set the result: the node fails the future at `deadline` and
            when it stops, and a caller in this process can cancel it. A task or a coroutine is
            cancelled then. A plain future costs the least, because the node does not check its
            result: set only bytes or a RaftifyError.
        start_query: `start_query(data, future)` starts the work for `Raft.query`, instead of the
            state machine and while `apply` continues. Unless the query is stale, the state machine
            has then applied all writes that were acknowledged before the query began.

            Set bytes or a RaftifyError on `future`, at once or later. If you do it later, check
            `done()` first: the node fails the future at the deadline and when it stops, and cancels
            it if the caller has gone. To stop your work then, use `add_done_callback`. A result of
            another type fails the query with QueryFailed.
        stream: `stream(data)` returns an asynchronous iterator of the messages for
            `RaftServiceClient.stream`. Any member calls it, not only the leader.

            The node takes the next message when the client asks for it, which costs a round trip.
            So put all available data into one message, up to `Config.max_proposal_bytes`. If the
            client has gone, the node cancels the iterator's current step and releases the iterator.
        stop: the coroutine function `stop()` does the last work before a clean stop. The node calls
            it once in `Raft.quit`, after the transfer of its leadership. It can still make requests
            and, if this node still leads, append entries. The node cancels it after
            `Config.shutdown_timeout`, or as soon as it knows no leader. A node without a leader,
            or one that has failed, may not call it at all, so release resources elsewhere.

    Raises:
        ConfigError: a handler is not callable, or `start_query` is a coroutine function.
    """

    request: StartRequest | None = None
    start_query: StartQuery | None = None
    stream: Callable[[bytes], AsyncIterator[bytes]] | None = None
    stop: Callable[[], Awaitable[object]] | None = None

    def __post_init__(self) -> None:
        for handler in (self.request, self.start_query, self.stream, self.stop):
            if handler is not None and not callable(handler):
                raise ConfigError(f"a handler must be a function, not {short_repr(handler)}")
        if inspect.iscoroutinefunction(self.start_query):  # its coroutine would never run
            raise ConfigError("start_query must be a plain function that resolves its future")


def split_request(request: bytes) -> tuple[int, int, int, bytes] | None:
    """Return the parts of the request of a `Session`, or None for other bytes.

    They are the session's id, the number of the request, the lowest number whose result the caller
    still needs, and the data. The id 0 asks for a new session, whose id is the response, in 8
    bytes. The response to an unknown id is SessionExpired.
    """
    if len(request) < REQUEST.size or not request.startswith(SESSION_PREFIX):
        return None
    _, session_id, number, lowest_pending = REQUEST.unpack_from(request)
    return session_id, number, lowest_pending, request[REQUEST.size :]
