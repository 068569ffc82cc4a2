"""ClientBudget: limits the calls of clients, and the bytes of their requests and responses.

A request of 10 bytes can have a response of 8 MiB, which stays in memory until the client reads it.
So a limit for the number of calls does not limit the memory, and one client could take all of it.
Therefore each caller has an account, and each call has a `ClientCall` that counts its messages. The
*budget* is the limit for the bytes of all callers (`Config.max_client_bytes`, but at least four
times `Config.max_grpc_message_bytes`).

A caller is a process. The clients of raftify send a random id of their process with each call.
For other programs, such as clients of etcd, each connection counts as a process.

A caller gets more only while it has *room*. Each resource has a separate rule:

- A message: the caller must hold fewer bytes than the budget minus the held bytes of all callers.
- A reservation: the caller's reserved and held bytes together must be less than the budget minus
  the reserved bytes of all callers.
- A proposal, a query or a watch of etcd: the caller must have fewer than remain free.
- A new call: its connection must have fewer calls than remain free, and the caller fewer than twice
  as many. So one client does not exclude the other clients of its process.

So one caller gets about half, and a second caller half of the rest.

An attacker can invent any number of process ids. Therefore each name in a certificate has an
account, too, with the sums of its processes. The use of the process and that of its name together
must be less than what remains free. So one such process gets a third, and all processes of a name
get half. The holders of the cluster's secret have no common account, because each of them has all
rights anyway. The same is true for all callers of a cluster without TLS.

A call passes up to three checks:

1. `ClientBudget.admit` counts the call, or refuses it. Each role and kind of call has a capacity.
2. The size of a message is known only when the message exists. So a call that can have large
   messages, such as a query, first reserves the size of its caller's recent messages. It waits
   while the caller has no room, or *holds* a quarter of the budget. Waiting callers are served in
   rotation. After `Config.proposal_timeout`, the call fails with Overloaded. A stream of proposals
   or a watch instead waits before its next message while the caller holds that quarter.
3. The caller holds the real request and response until gRPC has sent the response. Reserved bytes
   do not count as held. A large message without room is dropped, unless its reservation covers it.
   The call fails with Overloaded, or after a write with OutcomeUnknown.

For example, a new client starts 50 queries, and the budget has its default of 128 MiB. The node
does not know the sizes of this client yet, so each query reserves the largest size, by default
8 MiB. Eight queries reserve half of the budget and start, and 42 wait. The responses have 1 KiB, so
later reservations shrink, and more queries run at a time.

`ClientCall` also applies the time slices of `slices.py`, reports to the watcher of `watcher.py`,
and limits the running queries of a caller. A second limit of 32 applies to its queries that may be
forwarded, even if this node is the leader. With `reserve_large_response`, one response at a time
can exceed `Config.max_grpc_message_bytes`; it is outside the budget.

Invariants:

- `ClientBudget.held` is the sum of `held` of all processes, and `held` of a certificate is the sum
  for its processes. The same is true for reservations and for `used`.
- The processes of a certificate share their time slices, locks and semaphores (`_Account.group`).
  These only delay calls, and separate ones would let an attacker take more time of the node.
- A reservation ends after about one second at the latest, so slow calls do not stop other calls.
- `ClientCall` drops no message of at most 16 KiB (1 KiB for the request of a call that can be idle
  for any time, such as a watch). The stream of proposals has stricter limits for its items.
- A member that forwards calls has already applied its budget to them. Here its calls are not
  limited in number, and do not wait for room or for a time slice. Only its responses can be
  dropped.
- The streams for Raft's messages and snapshots do not use the budget.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Literal, TypeVar

from raftify.errors import OutcomeUnknown, Overloaded, RaftifyError
from raftify.raft.config import Config
from raftify.raft.config.secret import HOLDER_NAME, SecretTls
from raftify.raft.transport.connection.channel import calls_per_connection
from raftify.raft.transport.incoming.budget.slices import CallQueue, TimeSlices
from raftify.raft.transport.incoming.budget.watcher import (
    ClientConnection,
    MemoryWatcher,
)
from raftify.raft.transport.interface import CallerRole, VerifiedCaller

T = TypeVar("T")
#: The kinds of calls. Each kind has a separate capacity, so that idle calls cannot displace others.
#: - "call": a short unary call, or a stream of proposals.
#: - "stream": a call of ReadStream, which waits for a message of `Service.stream`.
#: - "probe": a health check.
#: - "long": a `GrpcMethod` that can be idle for any time, such as a watch or a waiting lock.
#: - "queries": the stream of queries that each reading client keeps open.
#: - "urgent": the stream of urgent proposals that each client with a lease keeps open.
CallKind = Literal["call", "stream", "probe", "long", "queries"]

#: The limit for the calls of all callers of one role, in units of `Config.max_client_calls`.
_CAPACITY: Final[dict[CallKind, int]] = {
    "call": 2,
    "stream": 1,
    "probe": 1,
    "long": 24,
    "queries": 2,
}
#: The fraction of a connection's calls that can have the kinds "stream" and "long". A client holds
#: back calls above the limit of its connection, so its short calls need the rest.
_LONG_SHARE: Final = 0.8
#: A message of at most this size is accepted without room, so that small calls succeed during an
#: overload.
SMALL_BYTES: Final = 16 << 10
#: Replaces `SMALL_BYTES` for the request of a long call, because a node accepts many more of those.
_SMALL_LONG_BYTES: Final = 1 << 10
#: Seconds after which a reservation ends, so that a slow call does not delay waiting calls longer.
_RESERVATION_SECONDS: Final = 1.0
#: Seconds for which a call of ReadStream still counts after its end. The next call of its
#: connection takes its place without a check. A watch is a series of such calls, and must not be
#: refused in the middle because other callers have arrived since its start.
_STREAM_PAUSE: Final = 2.0
#: Seconds between two checks of the reservations and of the process's memory.
_INTERVAL: Final = 0.1
#: The limit for the concurrent queries of one caller that may be forwarded to the leader. The
#: leader does not know the caller of a forwarded query, so it would build all results at once.
#: Each unary query that allows forwarding counts, even if this node is the leader. The same is true
#: for the reads of a stream that allows forwarding, except for stale and local reads.
_RELAYED_QUERIES: Final = 32


@dataclass(slots=True, eq=False)
class _Account:
    """The resources that one process uses on all its connections, or all processes of a name."""

    #: The name for the log: that of the certificate, or gRPC's name of the first connection.
    name: str
    #: The caller is a node of the cluster.
    is_member: bool
    #: The bytes that the next call reserves. It rises at once with a large message, and falls by a
    #: quarter with each smaller response.
    estimate: int
    slices: TimeSlices
    #: The account of the name in the certificate of this process, if that name has one.
    certificate: _Account | None = None
    #: The number of running calls of all kinds.
    calls: int = 0
    #: The bytes of the requests and responses that are in memory.
    held: int = 0
    #: The bytes of the reservations.
    reserved: int = 0
    #: The amounts of the resources of `ClientCall.count`, and the running calls by (role, kind).
    used: Counter[Hashable] = field(default_factory=Counter)
    #: The calls that wait for a reservation, oldest first: the future that wakes the call, the
    #: call, and the seconds for which its reservation will last.
    waiting: deque[tuple[asyncio.Future[None], ClientCall, float]] = field(default_factory=deque)
    relayed: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_RELAYED_QUERIES))

    @property
    def group(self) -> _Account:
        """The account of the certificate, or this account if there is none."""
        return self.certificate or self

    def add_reserved(self, size: int) -> None:
        self.reserved += size
        if self.certificate is not None:
            self.certificate.reserved += size


class ClientBudget:
    """The accounts of all callers of a node. The client port and the peer port share one budget."""

    def __init__(self, config: Config, logger: logging.Logger) -> None:
        self.config = config
        #: The bytes of the budget. A quarter of it must have room for the largest message.
        self.limit = max(config.max_client_bytes, 4 * config.max_grpc_message_bytes)
        #: The bytes that all accounts hold.
        self.held = 0
        self.watcher = MemoryWatcher(config, self.limit, logger)
        self.queue = CallQueue()
        self._reserved = 0
        self._accounts: dict[Hashable, _Account] = {}
        #: The sums of `used` of all processes.
        self.used: Counter[Hashable] = Counter()
        #: Is set when a proposal has ended, so that the streams which wait for a share check again.
        self.progress = asyncio.Event()
        #: The accounts with waiting calls, in the order in which they are served.
        self._waiting: dict[_Account, None] = {}
        #: The bytes of each reservation, and the time of the event loop at which it ends.
        self._reservations: dict[ClientCall, tuple[int, float]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._next_cleanup = 0.0

    def admit(
        self, caller: VerifiedCaller, peer: str, kind: CallKind = "call", process: str = ""
    ) -> ClientCall:
        """Count a call until the current task ends, which includes the sending of its response.

        Args:
            peer: gRPC's name of the connection, such as "ipv4:10.0.0.1:5000".
            process: the id that the caller has sent for its process; empty if there is none.

        Raises:
            Overloaded: the caller has its share of the calls of this kind, or the connection has
                too many idle calls.
        """
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        if self._timer is None:
            self._timer = loop.call_later(_INTERVAL, self._check)
        process = self.watcher.process_of(peer) or process or peer
        account = self._account_of(caller, peer, process)
        self.queue.on_call(account.group.slices)
        connection = self.watcher.on_call(peer, account.group, process)
        call = ClientCall(self, account, connection, peer, is_long=kind == "long")
        resource = (caller.role, kind)
        is_stream = kind == "stream" and not account.is_member
        if is_stream and connection.paused_streams:
            timer, forget = connection.paused_streams.pop()
            timer.cancel()
            forget(-1)
        elif not account.is_member:
            self._check_capacity(call, resource, connection)

        def count(change: int) -> None:
            call.count(resource, change)
            account.calls += change
            if account.certificate is not None:
                account.certificate.calls += change
            connection.kinds[kind] += change

        def end_pause() -> None:
            _, forget = connection.paused_streams.popleft()
            forget(-1)

        def end(_task: object) -> None:
            if is_stream:
                connection.paused_streams.append((loop.call_later(_STREAM_PAUSE, end_pause), count))
            else:
                count(-1)
            call.end()

        count(1)
        task.add_done_callback(end)
        return call

    def _account_of(self, caller: VerifiedCaller, peer: str, process: str) -> _Account:
        """Return the account of a member, or that of a client's process. Create a missing one."""
        name = caller.machine_name or caller.client_name

        def find(key: Hashable, label: str, certificate: _Account | None = None) -> _Account:
            if (account := self._accounts.get(key)) is None:
                estimate = self.config.max_grpc_message_bytes
                account = self._accounts[key] = _Account(
                    label, bool(caller.node_id), estimate, TimeSlices(self.queue), certificate
                )
            return account

        if caller.node_id:
            return find(caller, name or peer)
        if not name or (name == HOLDER_NAME and isinstance(self.config.tls, SecretTls)):
            return find((caller, name, process), peer)
        return find((caller, name, process), name, find((caller, name), name))

    def _check_capacity(
        self, call: ClientCall, resource: tuple[CallerRole, CallKind], connection: ClientConnection
    ) -> None:
        """Raise Overloaded unless `call` may start on `connection`.

        Args:
            resource: the role of the caller, and the kind of the call.
        """
        _, kind = resource
        capacity = _CAPACITY[kind] * self.config.max_client_calls
        own, total = call.account.used[resource], self.used[resource]
        free = capacity - total
        if (
            connection.kinds[kind] >= free
            or own >= 2 * free
            or (call.account.certificate is not None and call.available(resource, capacity) <= 0)
        ):
            raise Overloaded(
                f"this node already serves {total} client calls of this kind, {own} of them for "
                "this caller (Config.max_client_calls): retry later, or use fewer concurrent calls"
            )
        limit = _LONG_SHARE * calls_per_connection(self.config)
        if kind in ("stream", "long") and connection.long_calls >= limit:
            raise Overloaded(
                f"this connection already has {connection.long_calls} streams and waiting calls "
                "(Config.max_client_calls): open another one, or put several watches on one stream"
            )

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        """End old reservations, run the watcher, and forget unused accounts.

        It repeats every `_INTERVAL` seconds while the budget has accounts.
        """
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
        """Return True if `account` may make another reservation."""
        return self._room(account) > 0 and not self.holds_much(account)

    def _room(self, account: _Account) -> int:
        """Return by how many bytes the unreserved part of the budget exceeds the caller's use.

        The held bytes of a certificate count twice, so that its reserved and held bytes together
        stay near half of the budget.
        """
        group = account.group
        held = group.held if account.certificate is None else 2 * group.held
        return self.limit - self._reserved - group.reserved - held

    def holds_much(self, account: _Account) -> bool:
        """Return True if the calls of `account` must wait until it has released bytes.

        Calls wait from a quarter of the budget on, but the messages of a single caller are dropped
        only from half of it, or with a certificate from a third. The difference is room for the
        calls that have already started. The processes of a certificate also wait shortly before
        they hold half together. While the whole budget is used, each caller gets only one small
        message at a time, because the small messages of many callers would have no limit.
        """
        return (
            account.held >= self.limit // 4
            or account.group.held >= self.limit * 7 // 16
            or (self.held >= self.limit and account.held >= SMALL_BYTES)
        )

    def is_reserved(self, call: ClientCall, size: int) -> bool:
        """Return True if a message of `size` can use the reservation of `call`."""
        return size <= self._reservations.get(call, (0, 0))[0] and self.held < self.limit

    def must_wait(self, account: _Account) -> bool:
        """Return True if a new call of `account` has no room, or would overtake waiting calls."""
        return not account.is_member and (bool(account.waiting) or not self._has_room(account))

    def reserve(self, call: ClientCall, seconds: float) -> None:
        """Reserve the caller's estimate for `call`, without a check of the room.

        The reservation lasts for `seconds`, and replaces an earlier one of `call`.
        """
        self.release(call, wake=False)
        # The minimum limits the number of calls that start at once, in case their responses are
        # much larger than the estimate.
        size = max(call.account.estimate, self.limit // 256)
        call.account.add_reserved(size)
        self._reserved += size
        self._reservations[call] = size, asyncio.get_running_loop().time() + seconds

    def multiply(self, call: ClientCall, wanted: int) -> tuple[int, int]:
        """Enlarge the reservation of `call` so that it covers up to `wanted` queries.

        Returns:
            The number of queries that have room, at least 1, and the bytes that each has reserved.
        """
        account, (size, _) = call.account, self._reservations.get(call, (0, 0))
        # A member makes no reservations. The reservation of a client may have ended already.
        if not size:
            return wanted if account.is_member else 1, 0
        room = self._room(account)
        # This is the rule of `_has_room` for many reservations. Each takes `2 * size` from `room`:
        # the caller has `size` more, and `size` less is free. The division rounds up.
        count = max(min(wanted, 1 - -room // (2 * size)), 1)
        self.resize(call, (count - 1) * size)
        return count, size

    def resize(self, call: ClientCall, change: int) -> None:
        """Add `change` bytes to the reservation of `call`, unless the reservation has ended."""
        if (reservation := self._reservations.pop(call, None)) is not None:
            if size := reservation[0] + change:
                self._reservations[call] = size, reservation[1]
            call.account.add_reserved(change)
            self._reserved += change
            if self._waiting:
                self.wake()

    async def wait_and_reserve(self, call: ClientCall, seconds: float) -> None:
        """Wait until `wake` has made a reservation of `seconds` for `call`."""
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
        """End the reservation of `call`, if it has one."""
        size, _ = self._reservations.pop(call, (0, 0))
        call.account.add_reserved(-size)
        self._reserved -= size
        if wake:
            self.wake()

    def wake(self) -> None:
        """Make reservations for waiting calls while there is room.

        A caller that is served moves to the end of the queue, so the callers alternate.
        """
        while account := next(filter(self._has_room, self._waiting), None):
            del self._waiting[account]
            if account.waiting:
                granted, call, seconds = account.waiting.popleft()
                self._waiting[account] = None
                if not granted.done():
                    self.reserve(call, seconds)
                    granted.set_result(None)


class ClientCall:
    """Counts the bytes of one call or stream in the account of its caller.

    `ClientBudget.admit` creates it, and calls `end` when the task of the call ends.
    """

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
        #: The held bytes of the latest request, of the unsent responses, and of `keep`.
        self._request = self._response = self._kept = 0
        #: The bytes that each query has reserved, in an object from `reserve_queries`.
        self._unit = 0

    @property
    def has_room(self) -> bool:
        """True if the caller holds fewer bytes than are free, so it may hold another message."""
        account = self.account
        held = account.held + (account.certificate.held if account.certificate else 0)
        return held < self._budget.limit - self._budget.held

    def holds_much(self) -> bool:
        """Return True if `wait_for_room` would wait."""
        return self._budget.holds_much(self.account) and not self.account.is_member

    def count(self, resource: Hashable, change: int) -> None:
        """Add `change` to the caller's use of `resource`. A member's use is not counted."""
        account = self.account
        if not account.is_member:
            self._budget.used[resource] += change
            account.used[resource] += change
            if account.certificate is not None:
                account.certificate.used[resource] += change

    def available(self, resource: Hashable, capacity: int) -> int:
        """Return how much more of `resource` the caller may use. It can be negative.

        Args:
            capacity: the limit for all callers together.
        """
        account = self.account
        surplus = capacity - self._budget.used[resource] - account.used[resource]
        # Each further unit counts for the total, for the process, and for its certificate.
        if account.certificate is None:
            return math.ceil(surplus / 2)
        return math.ceil((surplus - account.certificate.used[resource]) / 3)

    @property
    def proposals(self) -> int:
        """The unfinished proposals of the caller, or of all processes with its certificate."""
        return self.account.group.used["proposals"]

    def may_propose(self, limit: int) -> bool:
        """Return True if the caller may start more proposals; `limit` is that of a single caller.

        All callers have a common limit, too, because each proposal delays the later entries of the
        log. A caller without proposals can always start some.
        """
        return not self.proposals or self.available("proposals", 2 * limit) > 0

    def end_proposals(self, count: int) -> None:
        """Record that `count` proposals have their results."""
        self.count("proposals", -count)
        self._budget.progress.set()

    async def wait_for_progress(self) -> None:
        """Wait until a proposal of any caller has ended."""
        self._budget.progress.clear()
        await self._budget.progress.wait()

    @property
    def is_far_above_share(self) -> bool:
        """True if the caller holds over three quarters of the budget.

        Small messages are accepted without room, so they can add up to this. A stream of the caller
        then ends with Overloaded at its next batch.
        """
        return self.account.group.held > self._budget.limit * 3 // 4

    def _accepts(self, size: int, small: int = SMALL_BYTES) -> bool:
        """Return True if a message of `size` bytes may stay in memory."""
        if size <= small or self.has_room or self._budget.is_reserved(self, size):
            return True
        self._budget.watcher.traffic += size  # a dropped message can remain as garbage
        return False

    def add(self, size: int) -> None:
        """Count `size` bytes as held. A negative size releases bytes.

        The end of the call does not release these bytes, because a proposal can outlast its stream.
        """
        account = self.account
        account.held += size
        if account.certificate is not None:
            account.certificate.held += size
        self._budget.held += size
        if size < 0:
            self._budget.wake()
        elif size > SMALL_BYTES:
            self._budget.watcher.traffic += size

    def refusal(self, *, has_effect: bool = False) -> RaftifyError:
        """Return the error for a message without room.

        Args:
            has_effect: the message is the response to a write that was executed.
        """
        reason = (
            f"this node holds {self.account.group.held >> 20} MiB of this caller's requests and "
            "responses (Config.max_client_bytes): use fewer concurrent calls"
        )
        if has_effect:
            return OutcomeUnknown(f"the request was executed, but its result was dropped: {reason}")
        return Overloaded(reason)

    async def reserve(self) -> None:
        """Wait for room, and reserve bytes for a short call. A member reserves nothing.

        Raises:
            Overloaded: there was no room within `Config.proposal_timeout`.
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

        Returns:
            A new `ClientCall` that owns the reservation, and the number of queries that may start.
                Call `hold_result` and `end_queries` on that object.

        Raises:
            Overloaded: there was no room in time, or the running queries of the caller have reached
                its share of `Config.max_pending_requests`. Slow queries need this second limit,
                because their reservations end after a second.
        """
        part = ClientCall(self._budget, self.account, self._connection, self.peer, is_long=False)
        await part.reserve()
        available = self.available("queries", self._budget.config.max_pending_requests)
        if not self.account.is_member and (wanted := min(wanted, available)) <= 0:
            self._budget.release(part)
            raise Overloaded(
                f"{self.account.group.used['queries']} queries of this caller are running, and "
                f"{self._budget.used['queries']} of all callers: use fewer at a time"
            )
        count, part._unit = self._budget.multiply(part, wanted)
        self.count("queries", count)
        return part, count

    def hold_result(self, size: int) -> bool:
        """Count the result of a query until `add` releases it. Return False if it has no room."""
        self.account.estimate = max(self.account.estimate, size)
        if is_accepted := self._accepts(size):
            self.add(size)
        return is_accepted

    def end_queries(self, count: int) -> None:
        """Release the reservations of `count` queries."""
        self.count("queries", -count)
        self._budget.resize(self, -count * self._unit)

    async def wait_to_relay(self) -> None:
        """Wait until the caller may start another query that allows forwarding.

        The limit is `_RELAYED_QUERIES`, also on the leader. The query counts until the current task
        ends.

        Raises:
            Overloaded: the wait took `Config.proposal_timeout`.
        """
        relayed, task = self.account.group.relayed, asyncio.current_task()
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
        """Wait while the caller holds a quarter of the budget.

        A stream calls this before it reads or builds its next message. The reservations of the
        caller do not start such a wait, so that its slow queries delay no write and no watch.
        """
        while self.holds_much():
            # The short reservation keeps all waiting streams from continuing at the same time. Its
            # size is only an estimate, and the streams that were woken earlier can have used more.
            # So the loop checks again.
            await self._budget.wait_and_reserve(self, _INTERVAL / 2)

    async def wait_for_slice(self) -> None:
        """Wait for a time slice of the caller. Call it before a request is decoded or started."""
        if not self.account.is_member:
            await self.account.group.slices.wait()

    async def read(self, read: Callable[[], Awaitable[T]]) -> T:
        """Return the next message from `read`, in a time slice of the caller.

        At the end of the stream, the result is not bytes. The watcher learns that the message has
        left gRPC, but the account does not count the message; `read_request` does that.
        """
        connection = self._connection
        connection.reads += 1
        try:
            message = await read()
            await self.wait_for_slice()  # meanwhile, the watcher counts it as incomplete
        finally:
            connection.reads -= 1
        if isinstance(message, bytes):
            connection.on_request(len(message))
        return message

    async def read_request(self, read: Callable[[], Awaitable[T]]) -> T:
        """Like `read`, and count the request as held until the next one or the end of the call.

        Raises:
            Overloaded: the request has no room.
        """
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
        """Count a response as held until `sent`, or until the end of the call.

        Raises:
            Overloaded: the response has no room.
            OutcomeUnknown: the same with `has_effect`, which means that a write was executed.
        """
        if not self._accepts(size):
            self.account.estimate = max(self.account.estimate, size)
            raise self.refusal(has_effect=has_effect)
        self.sending(size)

    def sending(self, size: int) -> None:
        """Like `hold_response`, but never refuse the response."""
        account = self.account
        account.estimate = max(self._request + size, account.estimate * 3 // 4)
        self._connection.on_response(size)
        if size > SMALL_BYTES and not account.is_member:
            self._budget.watcher.unread[self] = asyncio.get_running_loop().time()
        self._response += size
        self.add(size)

    def sent(self) -> None:
        """Release the responses and the reservation, because gRPC has sent the responses."""
        self._budget.watcher.unread.pop(self, None)
        size, self._response = self._response, 0
        self.add(-size)
        self._budget.release(self)

    def end(self) -> None:
        """Release all bytes of the call, except those of `add`."""
        self._response += self._request + self._kept
        self.sent()
