"""ClientBudget: limits the calls of clients, and the bytes of their requests and responses.

One rule shares each resource: a caller gets more only while it has less than remains free. So one
caller gets at most half, and a caller that has nothing is served. See decision 42.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Literal, TypeVar

from raftify.errors import OutcomeUnknown, Overloaded, RaftifyError
from raftify.raft.config import Config
from raftify.raft.transport.connection.channel import calls_per_connection
from raftify.raft.transport.incoming.budget.slices import CallQueue, TimeSlices
from raftify.raft.transport.incoming.budget.watcher import (
    UNREAD_SECONDS,
    ClientConnection,
    MemoryWatcher,
)
from raftify.raft.transport.interface import VerifiedCaller

T = TypeVar("T")
#: A "stream" is a call that waits for a message of `Service.stream`. A "probe" is a health check.
#: A "long" call is a `GrpcMethod` that can be idle for any time: a watch, or a waiting lock.
#: "queries" is the stream of queries that each reading client keeps open.
CallKind = Literal["call", "stream", "probe", "long", "queries"]

#: The calls of all callers of a role, in units of `Config.max_client_calls`.
_CAPACITY: Final[dict[CallKind, int]] = {
    "call": 2,
    "stream": 1,
    "probe": 1,
    "long": 24,
    "queries": 2,
}
#: The part of a connection's calls that can be streams and long calls. Short calls need the rest.
_LONG_SHARE: Final = 0.8
#: A call can always hold a message of this size, so that small calls succeed during an overload.
SMALL_BYTES: Final = 16 << 10
#: The same for the request of a long call, because there are many more of them.
_SMALL_LONG_BYTES: Final = 1 << 10
#: Seconds after which a reservation ends, so that slow calls do not delay the others for long.
_RESERVATION_SECONDS: Final = 1.0
#: Seconds between two checks of the reservations and of the process's memory.
_INTERVAL: Final = 0.1
#: See `GrpcCall.writes`.
_STREAM_WRITES: Final = 512
#: Concurrent queries of one caller that can be forwarded. The leader builds all their results.
_RELAYED_QUERIES: Final = 32


@dataclass(slots=True, eq=False)
class _Account:
    """The share of one caller. `estimate` is the size that its next call reserves."""

    name: str
    is_member: bool
    estimate: int
    slices: TimeSlices
    calls: int = 0
    held: int = 0
    reserved: int = 0
    #: The proposals of all its streams that have no result yet, and an event for a decrease.
    proposals: int = 0
    progress: asyncio.Event = field(default_factory=asyncio.Event)
    #: The queries of all its streams that have started and have no result yet.
    queries: int = 0
    waiting: deque[tuple[asyncio.Future[None], ClientCall, float]] = field(default_factory=deque)
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    large_response: asyncio.Lock = field(default_factory=asyncio.Lock)
    writes: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_STREAM_WRITES))
    relayed: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_RELAYED_QUERIES))


class ClientBudget:
    """The accounts of all callers of a node. Messages and snapshots of Raft do not use it.

    A caller is the name in a certificate, or without TLS a connection. A member is a caller when it
    forwards calls. It has applied its own budget to them, so only its responses are limited here.
    """

    def __init__(self, config: Config, logger: logging.Logger) -> None:
        self.config = config
        self.limit = max(config.max_client_bytes, 4 * config.max_grpc_message_bytes)
        self.held = 0
        self.watcher = MemoryWatcher(config, self.limit, logger)
        self.queue = CallQueue()
        self._reserved = 0
        self._accounts: dict[Hashable, _Account] = {}
        self._calls: Counter[Hashable] = Counter()
        #: The accounts with waiting calls, in the order in which they are served.
        self._waiting: dict[_Account, None] = {}
        #: The size and the end of each reservation.
        self._reservations: dict[ClientCall, tuple[int, float]] = {}
        #: See `ClientCall.reserve_large_response`, and the call that has it.
        self.large_response = asyncio.Lock()
        self.large_call: ClientCall | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._next_cleanup = 0.0

    def admit(self, caller: VerifiedCaller, peer: str, kind: CallKind = "call") -> ClientCall:
        """Count a call until the current task ends, which includes the sending of its response.

        Each role has its own capacity for calls, and within a role each `kind`. Idle calls
        cannot take all calls of a connection, because the client would then hold back short ones.

        Raises:
            Overloaded: too many calls are running.
        """
        name = caller.machine_name or caller.client_name or peer
        account = self._accounts.get(key := (caller, caller.node_id or name))
        if account is None:
            estimate = self.config.max_grpc_message_bytes
            account = self._accounts[key] = _Account(
                name, bool(caller.node_id), estimate, TimeSlices(self.queue)
            )
        self.queue.on_call(account.slices)
        loop, task, calls = asyncio.get_running_loop(), asyncio.current_task(), self._calls
        assert task is not None
        if self._timer is None:
            self._timer = loop.call_later(_INTERVAL, self._check)
        connection = self.watcher.on_call(peer, account)
        own, role = (account, kind), (caller.role, kind)
        if not account.is_member:
            self._check_capacity(kind, calls[own], calls[role], connection)
        call = ClientCall(self, account, connection, peer, is_long=kind == "long")

        def count(change: int) -> None:
            calls[own] += change
            calls[role] += change
            account.calls += change
            connection.calls += change
            connection.long_calls += change if kind in ("stream", "long") else 0
            if not calls[own]:
                del calls[own]

        def end(_task: object) -> None:
            count(-1)
            call.end()

        count(1)
        task.add_done_callback(end)
        return call

    def _check_capacity(self, kind: CallKind, own: int, total: int, of: ClientConnection) -> None:
        if own >= _CAPACITY[kind] * self.config.max_client_calls - total:
            raise Overloaded(
                f"this node already serves {total} client calls of this kind, {own} of them for "
                "this caller (Config.max_client_calls): retry later, or use fewer concurrent calls"
            )
        limit = _LONG_SHARE * calls_per_connection(self.config)
        if kind in ("stream", "long") and of.long_calls >= limit:
            raise Overloaded(
                f"this connection already has {of.long_calls} streams and waiting calls "
                "(Config.max_client_calls): open another one, or put several watches on one stream"
            )

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._timer = loop.call_later(_INTERVAL, self._check) if self._accounts else None
        for call in [call for call, (_, end) in self._reservations.items() if end <= now]:
            self.release(call)
        self.watcher.check(now)
        if now >= self._next_cleanup:
            self._next_cleanup = now + _RESERVATION_SECONDS
            self._accounts = {key: a for key, a in self._accounts.items() if a.calls or a.held}

    # -- reservations -----------------------------------------------------------------------

    def _has_room(self, account: _Account) -> bool:
        used = account.reserved + account.held
        return used < self.limit - self._reserved and not self.holds_much(account)

    def holds_much(self, account: _Account) -> bool:
        """Calls wait long before their messages are refused, at a quarter of the budget."""
        return account.held >= self.limit // 4

    def is_reserved(self, call: ClientCall, size: int) -> bool:
        """Return True if a message of `size` can use the reservation of `call`."""
        return size <= self._reservations.get(call, (0, 0))[0] and self.held < self.limit

    def must_wait(self, account: _Account) -> bool:
        return not account.is_member and (bool(account.waiting) or not self._has_room(account))

    def reserve(self, call: ClientCall, seconds: float) -> None:
        self.release(call, wake=False)
        size = max(call.account.estimate, self.limit // 256)
        call.account.reserved += size
        self._reserved += size
        self._reservations[call] = size, asyncio.get_running_loop().time() + seconds

    def multiply(self, call: ClientCall, wanted: int) -> tuple[int, int]:
        """Repeat the reservation of `call` up to `wanted` times; return the number and the size."""
        account, (size, _) = call.account, self._reservations.get(call, (0, 0))
        if not size:
            return wanted if account.is_member else 1, 0
        room = self.limit - self._reserved - account.reserved - account.held
        count = max(min(wanted, 1 - -room // (2 * size)), 1)  # the rule of `_has_room`
        self.resize(call, (count - 1) * size)
        return count, size

    def resize(self, call: ClientCall, change: int) -> None:
        """Change the size of the reservation of `call`, unless it has ended."""
        if (reservation := self._reservations.pop(call, None)) is not None:
            if size := reservation[0] + change:
                self._reservations[call] = size, reservation[1]
            call.account.reserved += change
            self._reserved += change
            if self._waiting:
                self.wake()

    async def wait_and_reserve(self, call: ClientCall, seconds: float) -> None:
        granted = asyncio.get_running_loop().create_future()
        call.account.waiting.append(waiter := (granted, call, seconds))
        self._waiting[call.account] = None
        try:
            await granted
        except asyncio.CancelledError:
            with suppress(ValueError):
                call.account.waiting.remove(waiter)
            raise

    def release(self, call: ClientCall, *, wake: bool = True) -> None:
        size, _ = self._reservations.pop(call, (0, 0))
        call.account.reserved -= size
        self._reserved -= size
        if wake:
            self.wake()

    def wake(self) -> None:
        """Start waiting calls, one of each caller in turn."""
        while account := next(filter(self._has_room, self._waiting), None):
            del self._waiting[account]
            if account.waiting:
                granted, call, seconds = account.waiting.popleft()
                self._waiting[account] = None
                if not granted.done():
                    self.reserve(call, seconds)
                    granted.set_result(None)


class ClientCall:
    """The bytes of one call or stream. `ClientBudget.admit` creates it."""

    __slots__ = (
        "_budget", "_connection", "_kept", "_request", "_response", "_unit", "account", "is_long",
        "peer",
    )  # fmt: skip

    def __init__(
        self,
        budget: ClientBudget,
        account: _Account,
        connection: ClientConnection,
        peer: str,
        *,
        is_long: bool,
    ) -> None:
        self.is_long = is_long
        self._budget = budget
        self._connection = connection
        self.account = account
        self.peer = peer
        self._request = self._response = self._kept = self._unit = 0

    @property
    def has_room(self) -> bool:
        """True if the caller may hold another message."""
        return self.account.held < self._budget.limit - self._budget.held

    @property
    def is_far_above_share(self) -> bool:
        return self.account.held > self._budget.limit * 3 // 4

    def _accepts(self, size: int, small: int = SMALL_BYTES) -> bool:
        if size <= small or self.has_room or self._budget.is_reserved(self, size):
            return True
        self._budget.watcher.traffic += size
        return False

    def add(self, size: int) -> None:
        """Count `size` bytes, also after the end of the call. A negative size releases them."""
        self.account.held += size
        self._budget.held += size
        if size < 0:
            self._budget.wake()
        elif size > SMALL_BYTES:
            self._budget.watcher.traffic += size

    def keep(self, size: int) -> None:
        """Like `add`, but the end of the call releases the bytes."""
        self._kept += size
        self.add(size)

    def refusal(self, *, has_effect: bool = False) -> RaftifyError:
        reason = (
            f"this node holds {self.account.held >> 20} MiB of this caller's requests and "
            "responses (Config.max_client_bytes): use fewer concurrent calls"
        )
        if has_effect:
            return OutcomeUnknown(f"the request was executed, but its result was dropped: {reason}")
        return Overloaded(reason)

    async def reserve(self) -> None:
        """Wait for room for a short call, whose messages have an unknown size.

        Raises:
            Overloaded: there was none within `Config.proposal_timeout`.
        """
        budget = self._budget
        if budget.must_wait(self.account):
            try:
                async with asyncio.timeout(budget.config.proposal_timeout):
                    await budget.wait_and_reserve(self, _RESERVATION_SECONDS)
            except TimeoutError:
                raise self.refusal() from None
        elif not self.account.is_member:
            budget.reserve(self, _RESERVATION_SECONDS)

    async def reserve_queries(self, wanted: int) -> tuple[ClientCall, int]:
        """Like `reserve`, for up to `wanted` queries of a stream.

        Returns their number, and the object for `hold_result` and `end_queries`.

        Raises:
            Overloaded: also if the caller has half of the node's places for reads. Reservations do
                not limit slow queries, because they end.
        """
        part = ClientCall(self._budget, self.account, self._connection, self.peer, is_long=False)
        await part.reserve()
        account, limit = self.account, (self._budget.config.max_pending_requests + 1) // 2
        if not account.is_member and (wanted := min(wanted, limit - account.queries)) <= 0:
            self._budget.release(part)
            raise Overloaded(f"{limit} queries of this caller are running: use fewer at a time")
        count, part._unit = self._budget.multiply(part, wanted)
        account.queries += count
        return part, count

    def hold_result(self, size: int) -> bool:
        """Count the result of a query until `add` releases it, or return False without room."""
        self.account.estimate = max(self.account.estimate, size)
        if is_accepted := self._accepts(size):
            self.add(size)
        return is_accepted

    def end_queries(self, count: int) -> None:
        """Release the reservations of `count` queries."""
        self.account.queries -= count
        self._budget.resize(self, -count * self._unit)

    async def reserve_large_response(self) -> None:
        """Wait until this call has the node's only place for `Config.max_response_bytes`.

        The callers take turns. The place is outside the budget, so that the other calls of the
        caller continue. The end of the call releases it.

        Raises:
            Overloaded: the wait was longer than the time in which a client must read a response.
        """
        budget, task = self._budget, asyncio.current_task()
        assert task is not None
        try:
            async with asyncio.timeout(UNREAD_SECONDS * 3 / 2):
                await self.account.large_response.acquire()
                task.add_done_callback(lambda _: self.account.large_response.release())
                await budget.large_response.acquire()
        except TimeoutError:
            raise Overloaded("this node is sending other large responses: retry later") from None
        task.add_done_callback(lambda _: budget.large_response.release())
        budget.large_call = self

    async def wait_to_relay(self) -> None:
        """Wait until a query may be forwarded. Raises Overloaded after `proposal_timeout`."""
        relayed, task = self.account.relayed, asyncio.current_task()
        assert task is not None
        try:
            async with asyncio.timeout(self._budget.config.proposal_timeout):
                await relayed.acquire()
        except TimeoutError:
            raise Overloaded(
                f"{_RELAYED_QUERIES} queries of this caller are running: use fewer at a time"
            ) from None
        task.add_done_callback(lambda _: relayed.release())

    async def wait_for_room(self) -> None:
        """Wait before a stream reads or builds its next message.

        Reservations alone do not stop it, so that slow queries delay no renewal and no watch.
        """
        while self._budget.holds_much(self.account) and not self.account.is_member:
            # The short reservation keeps all waiting streams from continuing at the same time. It
            # is an estimate, so the streams before this one can have used up the room again.
            await self._budget.wait_and_reserve(self, _INTERVAL / 2)

    async def wait_for_slice(self) -> None:
        """Wait before a request is decoded or started, if its caller has blocked the event loop.

        Otherwise a hundred streams with expensive requests would block it for seconds.
        """
        if not self.account.is_member:
            await self.account.slices.wait()

    async def yield_to_new_calls(self) -> None:
        """Wait before further work of a running call, if its caller has many new calls waiting."""
        if self._budget.queue.is_flooded_by(self.account.slices):
            await self.wait_for_slice()

    async def read(self, read: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `read`: a message, or a value that is not bytes at the end."""
        connection = self._connection
        connection.reads += 1
        try:
            message = await read()
            await self.wait_for_slice()  # meanwhile, the message counts as incomplete
        finally:
            connection.reads -= 1
        if isinstance(message, bytes):
            connection.on_request(len(message))
        return message

    async def read_request(self, read: Callable[[], Awaitable[T]]) -> T:
        """Also count the request until the next one, or the end of the call. Raises Overloaded."""
        message = await self.read(read)
        size = len(message) if isinstance(message, bytes) else 0
        small = _SMALL_LONG_BYTES if self.is_long else SMALL_BYTES
        if not (self._accepts(size, small) or self.account.is_member):
            self.account.estimate = max(self.account.estimate, size)
            raise self.refusal()
        if size:
            previous, self._request = self._request, size
            self.add(size - previous)
        return message

    def hold_response(self, size: int, *, has_effect: bool = False) -> None:
        """Count a response until `sent`, or the end of the call. Raises `refusal`."""
        if self._budget.large_call is self:
            self._budget.watcher.traffic += size
            self._budget.watcher.unread[self] = asyncio.get_running_loop().time()
            self._connection.on_large_response(size)
            return
        if not self._accepts(size):
            self.account.estimate = max(self.account.estimate, size)
            raise self.refusal(has_effect=has_effect)
        self.sending(size)

    def sending(self, size: int) -> None:
        """Like `hold_response`, but never refuse it."""
        account = self.account
        account.estimate = max(self._request + size, account.estimate * 3 // 4)
        self._connection.on_response(size)
        if size > SMALL_BYTES and not account.is_member:
            self._budget.watcher.unread[self] = asyncio.get_running_loop().time()
        self._response += size
        self.add(size)

    def sent(self) -> None:
        self._budget.watcher.unread.pop(self, None)
        size, self._response = self._response, 0
        self.add(-size)
        self._budget.release(self)

    def end(self) -> None:
        self._response += self._request + self._kept
        self.sent()
