"""`Service`: the part of a program that answers requests which are not log entries."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple, Protocol


class Caller(NamedTuple):
    """The sender of a request. A member that forwards the request does not change it.

    Attributes:
        name: the machine name in a member's certificate, or the first DNS name in a client's. It
            is empty without TLS.
        is_administrator: True for administrators and members, and for each caller without TLS.
    """

    name: str
    is_administrator: bool

    @property
    def owner(self) -> bytes:
        """8 bytes that identify this caller as the owner of a session. Without TLS: zeros."""
        return _owner_of(self)


@lru_cache(maxsize=1024)
def _owner_of(caller: Caller) -> bytes:
    if caller == ("", True):
        return bytes(8)
    return blake2b(f"{caller.is_administrator} {caller.name}".encode(), digest_size=8).digest()


class Service(Protocol):
    """Answers requests, queries and streams beside the state machine; see `Raft.serve`.

    Provisional: a minor release can change this class.

    The methods run on the node's event loop, and must not block it. They receive any bytes that a
    client sends. The caller receives an exception of `raftify.errors` with its class. Any other
    exception fails only this call. It is logged at most once in ten seconds for each class.
    """

    def request(self, data: bytes, caller: Caller, deadline: float, /) -> Awaitable[bytes]:
        """Start the work for `Raft.request`; return a new future, task or coroutine.

        It is called only while this node leads, and never for a read-only client. To change the
        state, append an entry with `Raft.leadership`, and set the result when it is applied. The
        request is sent again after an error for which `raftify.errors.is_retryable` is true, so
        use such an error only if the request had no effect.

        Check `done()` before you set the result: the node fails the future at `deadline` and when
        it stops, and a caller in this process can cancel it. A task or a coroutine is cancelled
        then. A plain future costs the least, because the node does not check it: set only bytes or
        a RaftifyError.

        Args:
            deadline: a time of the event loop.
        """
        ...

    async def query(self, data: bytes, /) -> bytes:
        """Answer `Raft.query` instead of the state machine, while `apply` continues.

        Unless the query is stale, the state machine has applied all writes that were acknowledged
        before it. The call is cancelled at the caller's deadline.

        Each call costs a task. To avoid that for the queries of clients, a service can also have
        the method `start_query(data, future)`. It later sets bytes or a RaftifyError, unless the
        future is done: the node fails it at the deadline, and cancels it if the client has gone.

        Raises:
            RaftifyError: for the caller. After any other exception it receives QueryFailed.
        """
        ...

    def stream(self, data: bytes, /) -> AsyncIterator[bytes]:
        """Return the messages for `RaftServiceClient.stream`. It is called on any member.

        The node takes the next message when the client asks for it, which costs a round trip. So
        put all available data into one message, up to `Config.max_proposal_bytes`. If the client
        has gone, the node cancels the iterator's current step and releases the iterator.
        """
        ...
