"""MemoryWatcher: limits the memory that clients occupy inside gRPC and in reference cycles.

The accounts of `accounts.py` count only the messages that a handler sees, and cannot free a message
that gRPC has. The *budget* is the limit for the bytes of all accounts. While there are callers,
`ClientBudget` calls `MemoryWatcher.check` ten times per second for three cases:

1. Unread responses. gRPC keeps a response until the client reads it, also after `abort`. If a
   response above 16 KiB is not sent within 60 s, the watcher closes the TCP connection.
2. Incomplete requests. gRPC shows a request only when its last byte has arrived. The watcher
   estimates these bytes for each connection: the bytes that the socket has received, minus the
   requests that gRPC has delivered and the overhead of HTTP/2. If the sum for all connections
   exceeds the budget, the watcher closes connections of the caller with the most such bytes, until
   the rest fits.
3. Garbage. Failed calls leave their messages in reference cycles. The watcher runs the garbage
   collector, and returns free memory to the operating system. It does so if clients have
   transferred more than the budget in large messages, and the process has grown by the budget and
   by at least a quarter of its size. A collection stops the whole program, so the program must
   have permitted it by `tune_interpreter`, as `raftify-cli serve` does.

For example, the budget is 128 MiB. A client opens 20 streams on one connection, and sends 7 MiB of
a request on each, but never the last byte. Its account holds nothing. The process grows, so the
watcher examines the sockets. That connection has received 140 MiB that gRPC has not delivered, so
the watcher logs a warning and closes it.

Invariants:

- The watcher closes only connections at the node's ports. Raft messages and the calls that members
  forward cause no disconnect.
- It searches for incomplete requests only after the process has grown by an eighth of the budget,
  or the number of connections exceeds twice that of the last search by 64. The search reads all
  open files, so it is slow.
- Its garbage collections take about 5 % of the time at most.
- Cases 2 and 3 work only on Linux, and case 1 does not work on Windows; see `sockets.py`.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Protocol

from raftify.concurrency.event_loop import owns_process
from raftify.raft.config import Config
from raftify.raft.transport.connection.channel import STREAM_WINDOW_BYTES
from raftify.raft.transport.incoming.budget import sockets

#: Seconds in which a client must read a response that is larger than `accounts.SMALL_BYTES`.
UNREAD_SECONDS: Final = 60.0
#: The sockets are examined when the process has grown by this fraction of the budget.
_GROWTH: Final = 1 / 8
#: The largest fraction of the time that `_collect_garbage` uses.
_COLLECTION_SHARE: Final = 0.05
#: Estimated bytes that HTTP/2 and TLS add on a socket: for each call, for each message, and for the
#: pings of one second.
_CALL_FRAMES: Final = 512
_MESSAGE_FRAMES: Final = 128
_PING_FRAMES: Final = 128


class _Account(Protocol):
    """The part of a caller's account that the watcher needs."""

    name: str
    is_member: bool


class _Call(Protocol):
    """The part of a `ClientCall` that the watcher needs."""

    peer: str

    @property
    def account(self) -> _Account: ...


@dataclass(slots=True, eq=False)
class ClientConnection:
    """One TCP connection of a caller, with the numbers for the estimate of incomplete requests."""

    #: The caller of the latest call on this connection. With a certificate, it stands for all
    #: processes of that name, so that an attacker cannot hide behind many process ids.
    account: _Account
    #: The time of the event loop up to which `explained` includes the pings.
    checked_at: float
    #: The received bytes that are not in gRPC's buffers any more: delivered requests and overhead.
    explained: int = 0
    #: The process id of the running calls.
    process: str = ""
    #: The number of running calls, by their kind.
    kinds: Counter[str] = field(default_factory=Counter)
    #: The number of those calls that are reading a request.
    reads: int = 0
    #: The calls of ReadStream that have ended but still count, oldest first: the timer after which
    #: a call no longer counts, and the function that changes its count.
    paused_streams: deque[tuple[asyncio.TimerHandle, Callable[[int], None]]] = field(
        default_factory=deque
    )

    @property
    def calls(self) -> int:
        return self.kinds.total()

    @property
    def long_calls(self) -> int:
        """The number of running calls that can be idle for a long time."""
        return self.kinds["stream"] + self.kinds["long"]

    def on_request(self, size: int) -> None:
        """Record that gRPC has delivered a request of `size` bytes, which came with overhead."""
        self.explained += size + size // 128 + _MESSAGE_FRAMES

    def on_response(self, size: int) -> None:
        """Record the window updates that the client sends while it reads `size` bytes."""
        self.explained += size // 1024 + _MESSAGE_FRAMES

    def on_large_response(self, size: int) -> None:
        """Like `on_response`, for the response of `ClientCall.reserve_large_response`."""
        self.explained += size // 1024


class MemoryWatcher:
    """Watches the connections and the memory of a node. `limit` is its budget in bytes."""

    def __init__(self, config: Config, limit: int, logger: logging.Logger) -> None:
        self._config = config
        self._limit = limit
        self._logger = logger
        #: The ports at which callers connect. All other sockets belong to the embedding program.
        self.ports: set[int] = set()
        #: The connections that have made a call, by gRPC's name of their other end.
        self._connections: dict[str, ClientConnection] = {}
        #: The calls that are sending a response above `accounts.SMALL_BYTES`, each with the time of
        #: the event loop at which it began. `ClientCall` adds and removes the entries.
        self.unread: dict[_Call, float] = {}
        #: The lowest memory of the process since the sockets were last examined, in bytes.
        self._resident = sockets.resident_bytes()
        #: The number of connections after that examination.
        self._known_connections = 0
        #: The bytes of large messages since the last garbage collection. `ClientCall` adds them.
        self.traffic = 0
        #: The lowest memory of the process since the last garbage collection, in bytes.
        self._lowest = self._resident
        self._next_collection = 0.0

    def process_of(self, peer: str) -> str:
        """Return the process id of the running calls on a connection, or "" if it has none.

        Further calls get the same id. Otherwise one connection could create thousands of accounts.
        """
        connection = self._connections.get(peer)
        return connection.process if connection is not None and connection.calls else ""

    def on_call(self, peer: str, account: _Account, process: str) -> ClientConnection:
        """Record a new call on the connection that gRPC names `peer`; return the connection."""
        if (connection := self._connections.get(peer)) is None:
            now = asyncio.get_running_loop().time()
            connection = self._connections[peer] = ClientConnection(account, now)
        connection.account = account
        connection.process = process
        connection.explained += _CALL_FRAMES
        return connection

    def check(self, now: float) -> None:
        """Handle unread responses, incomplete requests and garbage. `now` is the loop's time."""
        if late := [call for call, since in self.unread.items() if since + UNREAD_SECONDS < now]:
            for call in late:
                del self.unread[call]
            reason = f"did not read a response within {UNREAD_SECONDS:g} s"
            self._disconnect({call.peer for call in late}, late[0].account, reason)
        resident = sockets.resident_bytes()
        self._resident = min(self._resident, resident)
        has_grown = resident > self._resident + self._limit * _GROWTH
        # gRPC does not report the end of a connection, and only an examination forgets closed
        # connections. So many new connections cause an examination, too.
        if has_grown or len(self._connections) > 2 * self._known_connections + 64:
            self._resident = resident
            self._limit_incomplete(self._incomplete_bytes(now))
        if owns_process.is_set():
            self._collect_garbage(resident, now)

    def _collect_garbage(self, resident: int, now: float) -> None:
        """Free the messages of failed calls, if the process has grown during large transfers.

        These messages stay in reference cycles, also inside gRPC. Python starts a collection after
        a number of objects, not of bytes, so the messages could use gigabytes. Growth without large
        messages has another cause, such as the state, and starts no collection.
        """
        self._lowest = min(self._lowest, resident)
        has_grown = resident - self._lowest > max(self._limit, self._lowest // 4)
        if has_grown and self.traffic > self._limit and now >= self._next_collection:
            start = time.perf_counter()
            sockets.free_memory()
            self._next_collection = now + (time.perf_counter() - start) / _COLLECTION_SHARE
            self.traffic = 0
            self._lowest = sockets.resident_bytes()

    def _incomplete_bytes(self, now: float) -> Counter[str]:
        """Estimate the bytes of incomplete requests, by connection. Forget closed connections."""
        received: Counter[tuple[str, str]] = Counter()
        for address, found in sockets.connected_sockets(self.ports):
            received[address] += sockets.received_bytes(found)
        sizes: Counter[str] = Counter()
        for peer, connection in list(self._connections.items()):
            address = sockets.address_of(peer)
            if address not in received and not connection.calls:
                del self._connections[peer]
                continue
            pings = int((now - connection.checked_at) * _PING_FRAMES)
            not_reading = connection.calls - connection.reads
            # `most` is the upper bound for gRPC's buffers: one message for each call that reads,
            # and one HTTP/2 window for each other call.
            most = connection.reads * self._config.max_grpc_message_bytes
            most += not_reading * STREAM_WINDOW_BYTES
            # The windows of short calls are not counted, because the limit for calls bounds them. A
            # node accepts many more long calls, so the bytes in their windows count.
            short_calls = connection.calls - connection.long_calls
            windows = min(not_reading, short_calls) * STREAM_WINDOW_BYTES
            size = max(min(received[address] - connection.explained - pings, most), 0)
            # All other bytes count as explained, so errors of the estimates do not add up.
            connection.explained = received[address] - size
            connection.checked_at = now
            if size > windows and not connection.account.is_member:
                sizes[peer] = size - windows
        self._known_connections = len(self._connections)
        return sizes

    def _limit_incomplete(self, sizes: Counter[str]) -> None:
        """Close connections until the incomplete requests in `sizes` fit into the budget.

        The caller with the most bytes loses its largest connections first. Its other connections
        stay open, because they can belong to other programs with the same certificate.
        """
        totals: Counter[_Account] = Counter()
        largest_last: dict[_Account, list[str]] = {}
        for peer, size in reversed(sizes.most_common()):
            totals[account := self._connections[peer].account] += size
            largest_last.setdefault(account, []).append(peer)
        while (excess := totals.total() - self._limit) > 0:
            [(account, size)] = totals.most_common(1)
            peers = set[str]()
            while totals[account] > max(size - excess, 0):
                peers.add(peer := largest_last[account].pop())
                totals[account] -= sizes[peer]
            self._disconnect(peers, account, f"has sent {size >> 20} MiB of incomplete requests")

    def _disconnect(self, peers: set[str], account: _Account, reason: str) -> None:
        """Shut down the sockets of `peers`. gRPC then ends their calls and frees their buffers."""
        self._logger.warning("closing connections of client %s: it %s", account.name, reason)
        addresses = set(map(sockets.address_of, peers))
        for address, found in sockets.connected_sockets(self.ports):
            if address in addresses:
                with suppress(OSError):
                    found.shutdown(socket.SHUT_RDWR)
