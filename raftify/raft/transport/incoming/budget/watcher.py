"""MemoryWatcher: limits the memory that clients occupy inside gRPC and in reference cycles."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

from raftify.raft.config import Config
from raftify.raft.transport.connection.channel import STREAM_WINDOW_BYTES
from raftify.raft.transport.incoming.budget import sockets

#: Seconds in which a client must read a larger response.
UNREAD_SECONDS: Final = 60.0
#: The sockets are examined when the process has grown by this part of the budget.
_GROWTH: Final = 1 / 8
#: The largest part of the time that `_collect_garbage` uses.
_COLLECTION_SHARE: Final = 0.05
#: Estimated bytes of HTTP/2 and TLS for a call, for a message, and for the pings of a second.
_CALL_FRAMES: Final = 512
_MESSAGE_FRAMES: Final = 128
_PING_FRAMES: Final = 128


class _Account(Protocol):
    name: str
    is_member: bool


class _Call(Protocol):
    peer: str

    @property
    def account(self) -> _Account: ...


@dataclass(slots=True, eq=False)
class ClientConnection:
    """`explained` is the part of the received bytes that is known to have left gRPC's buffers."""

    account: _Account
    checked_at: float
    explained: int = 0
    calls: int = 0
    #: The part of `calls` that are streams and long calls.
    long_calls: int = 0
    reads: int = 0

    def on_request(self, size: int) -> None:
        self.explained += size + size // 128 + _MESSAGE_FRAMES

    def on_response(self, size: int) -> None:
        self.explained += size // 1024 + _MESSAGE_FRAMES  # updates of the window

    def on_large_response(self, size: int) -> None:
        self.explained += size // 1024


class MemoryWatcher:
    """The connections of all callers of a node."""

    def __init__(self, config: Config, limit: int, logger: logging.Logger) -> None:
        self._config = config
        self._limit = limit
        self._logger = logger
        #: The ports at which callers connect. All other sockets belong to the embedding program.
        self.ports: set[int] = set()
        self._connections: dict[str, ClientConnection] = {}
        #: Since when the large response of each call is being sent.
        self.unread: dict[_Call, float] = {}
        #: The lowest memory of the process since the last examination, and the connections then.
        self._resident = sockets.resident_bytes()
        self._known_connections = 0
        #: Since the last `_collect_garbage`: the bytes of large messages, and the lowest memory.
        self.traffic, self._lowest = 0, self._resident
        self._next_collection = 0.0

    def on_call(self, peer: str, account: _Account) -> ClientConnection:
        if (connection := self._connections.get(peer)) is None:
            now = asyncio.get_running_loop().time()
            connection = self._connections[peer] = ClientConnection(account, now)
        connection.account = account
        connection.explained += _CALL_FRAMES
        return connection

    def check(self, now: float) -> None:
        if late := [call for call, since in self.unread.items() if since + UNREAD_SECONDS < now]:
            for call in late:
                del self.unread[call]
            reason = f"did not read a response within {UNREAD_SECONDS:g} s"
            self._disconnect({call.peer for call in late}, late[0].account, reason)
        resident = sockets.resident_bytes()
        self._resident = min(self._resident, resident)
        has_grown = resident > self._resident + self._limit * _GROWTH
        if has_grown or len(self._connections) > 2 * self._known_connections + 64:
            self._resident = resident
            self._limit_incomplete(self._incomplete_bytes(now))
        self._collect_garbage(resident, now)

    def _collect_garbage(self, resident: int, now: float) -> None:
        """Free the messages of failed calls, if the process has grown beside large messages.

        They stay in reference cycles, also inside gRPC. Python starts a collection after a number
        of objects, not of bytes, so they could use gigabytes.
        """
        self._lowest = min(self._lowest, resident)
        has_grown = resident - self._lowest > max(self._limit, self._lowest // 4)
        if has_grown and self.traffic > self._limit and now >= self._next_collection:
            start = time.perf_counter()
            sockets.free_memory()
            self._next_collection = now + (time.perf_counter() - start) / _COLLECTION_SHARE
            self.traffic, self._lowest = 0, sockets.resident_bytes()

    def _incomplete_bytes(self, now: float) -> Counter[str]:
        """Estimate the bytes of each connection's incomplete requests. Forget closed ones."""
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
            most = connection.reads * self._config.max_grpc_message_bytes
            most += not_reading * STREAM_WINDOW_BYTES
            # Long calls are so many that the unread bytes in their windows count, too.
            short_calls = connection.calls - connection.long_calls
            windows = min(not_reading, short_calls) * STREAM_WINDOW_BYTES
            size = max(min(received[address] - connection.explained - pings, most), 0)
            connection.explained, connection.checked_at = received[address] - size, now
            if size > windows and not connection.account.is_member:
                sizes[peer] = size - windows
        self._known_connections = len(self._connections)
        return sizes

    def _limit_incomplete(self, sizes: Counter[str]) -> None:
        """Close the largest connections of the largest callers, until the others fit.

        The other connections of a caller stay, because all holders of a secret are one caller.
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
        self._logger.warning("closing connections of client %s: it %s", account.name, reason)
        addresses = set(map(sockets.address_of, peers))
        for address, found in sockets.connected_sockets(self.ports):
            if address in addresses:
                with suppress(OSError):
                    found.shutdown(socket.SHUT_RDWR)
