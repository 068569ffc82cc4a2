"""QuerySession: the server side of QueryStream, which carries the reads of one caller.

The stream has the same batches, tasks and flow control as the stream of proposals; read
`propose_server.py` first. An item is a query, or a request for a read index. This node answers a
`stale` or `local` query itself. Other reads need the leader: a member forwards them for a client
that wants this, and otherwise answers only if it leads.

The difference from proposals is memory. A small query can have a large result, whose size is known
only when the result exists. So each read of a client first reserves bytes in the node's budget
(`budget/accounts.py`), as a unary query does. Reads that arrive from another member need no
reservation. The reads that get their reservation together form a group. They start together, so
they can share one confirmation of the leader. A follower forwards at most 32 reads of a client at a
time.

For example, a new client sends a batch of 500 queries. Its share of the default budget has room for
8 results of the largest size, so a group of 8 starts. Their results are small, so the node lowers
its estimate for this client, and the next groups are larger. Only the last read of a group has a
callback. If that read takes more than 20 ms, the finished results are sent without it.

Invariants:

- The stream never proposes, so a read-only client may open it.
- The time for which a read waits for its reservation counts for the timeout of the read.
- If a read gets no reservation within `Config.proposal_timeout`, or the running reads of its client
  have reached its share of `Config.max_pending_requests`, the rest of the batch fails with
  Overloaded. A read also fails with Overloaded if its result exceeds 16 KiB and has no room in the
  budget. The stream continues, unless a client holds three quarters of the budget.
- A result that is not bytes, or too large for a message, fails with QueryFailed. An unexpected
  exception is logged, and the caller does not get its text.
- The end of the stream cancels its reads, and releases all their bytes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from raftify.concurrency.tasks import Deadline
from raftify.errors import Overloaded, QueryFailed, RaftifyError, TransportError
from raftify.errors.responses import response_too_large
from raftify.raft.service import response_bytes
from raftify.raft.transport.incoming.budget.accounts import SMALL_BYTES, ClientCall
from raftify.raft.transport.incoming.propose_server import ProposeSession
from raftify.raft.transport.interface import LeaderApi, NodeApi
from raftify.raft.transport.protocol.rpcs import with_margin
from raftify.raft.wire import raft_service_pb2 as pb
from raftify.raft.wire.codec import error_to_wire

#: Seconds for which finished results can wait for the last read of their group. The time is short,
#: because the budget does not count these results yet.
_BATCH_WAIT: Final = 0.02

#: The request id of a read, the size of its data, and the future of its result.
_Request = tuple[int, int, asyncio.Future[bytes]]
_Read = Callable[[NodeApi, bytes, float], Awaitable[bytes]]


class QuerySession(ProposeSession):
    """Serves one stream of reads."""

    NAME = "QueryStream"

    def __init__(self, *args: Any, logger: logging.Logger, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._logger = logger
        #: The groups of reads with their reservation, by the future of the last read.
        self._running: dict[asyncio.Future[bytes], tuple[ClientCall, list[_Request]]] = {}

    async def serve(self, read: Callable[[], Awaitable[object]]) -> None:
        """See `ProposeSession.serve`. The end of the stream cancels its reads."""
        try:
            await super().serve(read)
        finally:
            running, self._running = self._running, {}
            for part, requests in running.values():
                part.end_queries(len(requests))
                for _, _, future in requests:
                    if not future.cancel() and not future.cancelled():
                        future.exception()  # otherwise asyncio would log it
            self._results.clear()
            self._count(-self._pending, -self._pending_bytes)

    async def _start(self, items: Sequence[pb.ProposeItem], size: int) -> None:
        """Start a batch in groups that have room. A waiting batch counts with `size` bytes."""
        call, loop, begin = self._call, asyncio.get_running_loop(), 0
        arrival = loop.time()
        if call.is_far_above_share and not self._is_member:
            raise call.refusal()
        call.add(size)
        try:
            while begin < len(items):
                if begin:
                    await self._wait_for_capacity()
                    await call.wait_for_slice()
                try:
                    part, count = await call.reserve_queries(len(items) - begin)
                except Overloaded as error:
                    self._refuse(items[begin:], error)
                    return
                self._start_reads(items[begin : begin + count], part, loop.time() - arrival)
                begin += count
        finally:
            call.add(-size)

    def _start_reads(
        self, items: Sequence[pb.ProposeItem], part: ClientCall, waited: float
    ) -> None:
        """Start one group of reads.

        Args:
            part: owns the reservation of the group.
            waited: seconds since the batch arrived.
        """
        loop, requests, size = asyncio.get_running_loop(), list[_Request](), 0
        future: asyncio.Future[bytes]
        for item in items:
            data = item.data
            timeout = max(with_margin(item.timeout_ms / 1000 or self._default_timeout) - waited, 0)
            try:
                future = asyncio.ensure_future(self._begin(item, data, timeout))
            except RaftifyError as error:
                future = loop.create_future()
                future.set_exception(error)
            requests.append((item.request_id, len(data), future))
            size += len(data)
        self._count(len(items), size)
        self._follow(part, requests)
        # The reads of a group usually end together, so only the last one has a callback. The timer
        # takes the finished results if the last read is slow.
        timer = loop.call_later(_BATCH_WAIT, self._take, future)
        future.add_done_callback(lambda _: timer.cancel())
        self._calls.follow(future)

    def _begin(self, item: pb.ProposeItem, data: bytes, timeout: float) -> Awaitable[bytes]:
        """Start one read on this node, or forward it to the leader."""
        if item.stale or item.local:
            return self._node.query(data, timeout=timeout, stale=item.stale, local=item.local)
        read: _Read = _read_index if item.is_read_index else _query
        if self._leader is None:
            return read(self._node, data, timeout)
        return self._relay(self._leader, read, data, timeout)

    async def _relay(self, leader: LeaderApi, read: _Read, data: bytes, timeout: float) -> bytes:
        deadline = Deadline(timeout)
        await self._call.wait_to_relay()
        return await leader.forward(
            lambda node, remaining: read(node, data, remaining),
            timeout=deadline.remaining(),
            what="the read",
            repeatable=True,
        )

    # -- results ----------------------------------------------------------------------------

    def _follow(self, part: ClientCall, requests: list[_Request]) -> None:
        """Call `_take` for `requests` when the last of them is done."""
        last = requests[-1][2]
        self._running[last] = part, requests
        last.add_done_callback(self._take)

    def _take(self, last: asyncio.Future[bytes]) -> None:
        """Queue the finished results of a group. Each unfinished read becomes a separate group."""
        if last not in self._running:
            return
        part, requests = self._running.pop(last)
        results = self._results
        before = len(results)
        freed = 0  # the bytes of the finished requests
        small = 0  # the bytes of the results that are accepted without room
        for request in requests:
            request_id, size, future = request
            if not future.done():
                self._follow(part, [request])
                continue
            freed += size
            result: bytes | pb.Error
            if future.cancelled():  # by the program's code
                result = self._error(QueryFailed("the query was cancelled"))
            elif (error := future.exception()) is not None:
                result = self._error(error)
            elif type(result := future.result()) is not bytes and isinstance(
                result := self._converted(result), pb.Error
            ):
                pass  # the error is the result
            elif len(result) <= SMALL_BYTES:
                small += len(result)
            elif len(result) > self._message_limit:
                result = self._error(response_too_large(len(result)))
            elif part.hold_result(len(result)):
                self._pending_bytes += len(result)
            else:
                result = self._error(part.refusal())
            results.append((request_id, result))
        self._count(0, small - freed)
        part.end_queries(len(results) - before)
        self._results_ready.set()

    def _converted(self, result: object) -> bytes | pb.Error:
        """Return a result that does not have the type `bytes` as bytes, or else its error."""
        try:
            return response_bytes(result)
        except QueryFailed as error:
            return self._error(error)

    def _error(self, error: BaseException) -> pb.Error:
        """Return `error` for the caller. An unexpected exception is logged, and its text hidden."""
        if not isinstance(error, RaftifyError):
            self._logger.error("answering %s failed", self.NAME, exc_info=error)
            error = TransportError("internal error; see the log of this node")
        self._calls.count(error)
        return error_to_wire(error)


def _query(node: NodeApi, data: bytes, timeout: float) -> Awaitable[bytes]:
    return node.query(data, timeout=timeout)


async def _read_index(node: NodeApi, _data: bytes, timeout: float) -> bytes:
    return (await node.read_index(timeout=timeout)).to_bytes(8)
