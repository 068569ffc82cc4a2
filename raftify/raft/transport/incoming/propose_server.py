"""ProposeSession: the server side of ProposeStream, which carries the writes of one caller.

A unary call for each proposal would cost a task and a gRPC call for each entry. So a client, or a
member that forwards, sends batches on one stream. Each item has a request id, and is an entry for
the log or a request for the node's `Service`. One task reads the batches and passes each item to
the node, which returns a future. If `server.py` gives the session a `LeaderApi`, the items go
through it, so that a follower forwards them to the leader. A second task sends the results with
their request ids. This "session" is only the stream; it has no relation to the sessions of
`raft/sessions.py`.

The entries of a batch are usually applied together. So only the last future of a batch gets a
callback, which collects all results. For example, a batch has the requests 7, 8 and 9. When 9 is
done, one message carries all three results. If 9 is not done after 50 ms, the results of 7 and 8
are sent without it, and 9 gets a separate callback. While the caller reads slowly, the second task
pauses between two messages (`connection/pacing.py`).

A stream must not use unlimited memory or time. It stops reading while it has 4,096 proposals or
`Config.max_send_queue_bytes` without a sent result, and gRPC's flow control then slows the caller
down. A large batch is passed on in parts of 256 items, which are treated as separate batches. A
part also waits while its client has its share of the unfinished proposals, which is at most 4,096
on all streams, or while those of its process have a quarter of `Config.max_send_queue_bytes`. So
one process fills neither the queue in which a follower forwards, nor the share that its name has in
a `Service`. A result that is too large for a message becomes OutcomeUnknown.

A client also has a share of the node's budget of bytes (`budget/accounts.py`) and of its time
(`budget/slices.py`). Reading pauses while the client holds a quarter of the budget. If the client
has used up its share, the items of a part fail with Overloaded, unless the part has at most 16
items and 16 KiB. While the share is used up, a result that exceeds the size of its item by over
1 KiB becomes OutcomeUnknown. If the client holds over three quarters of the budget, the whole
stream ends with Overloaded. Of these rules, only the one for results applies to a member.

Invariants:

- Items are passed on in the order of the stream. Results can have another order.
- Each item gets one result or one error, unless the stream ends first.
- The end of the stream cancels no proposal. A proposal counts for the budget until it is done.
- If a client's entry has a session header, the verified caller is written into it as the owner of
  the session. Only a member can send an item in the name of another caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from raftify.concurrency.tasks import settle
from raftify.errors import NodeStopped, OutcomeUnknown, RaftifyError
from raftify.raft.config import Config
from raftify.raft.latency import Calls
from raftify.raft.sessions import with_owner
from raftify.raft.transport.connection.channel import max_payload_bytes
from raftify.raft.transport.connection.pacing import Pacer, Receipts
from raftify.raft.transport.incoming.admission import decode_request
from raftify.raft.transport.incoming.budget.accounts import SMALL_BYTES, ClientCall
from raftify.raft.transport.interface import LeaderApi, NodeApi, VerifiedCaller
from raftify.raft.transport.protocol.authorization import caller_of, owner_for
from raftify.raft.wire import raft_service_pb2 as pb
from raftify.raft.wire.codec import error_to_wire

#: The number of proposals without a sent result at which the server stops reading a stream. The
#: same limit applies to the unfinished proposals of all streams of a client, because the proposals
#: of other callers wait behind them.
MAX_PENDING: Final = 4096
#: The number of proposals that are passed on without another check of the caller's time slice.
_STEP: Final = 256
#: The bytes of the results in one message, unless a single result is larger.
_RESULT_BYTES: Final = 1 << 20
#: Estimated bytes that protobuf adds to each result.
_PER_RESULT_BYTES: Final = 32
#: Estimated bytes of memory that a pending proposal needs in addition to its data.
_PENDING_BYTES: Final = 1024
#: The same for a decoded item that is not passed on yet.
_PARSED_BYTES: Final = 96
#: The number of results in one message. With small messages, the client can already propose its
#: next entries while this node still encodes the remaining results.
_MAX_RESULTS: Final = 256
#: Seconds for which finished results can wait for the last proposal of their batch.
_BATCH_WAIT: Final = 0.05
#: The resource of the budget that counts the data of a caller's unfinished proposals.
_PROPOSAL_BYTES: Final = "proposal_bytes"

#: The request id of a proposal, the size of its data, and the future of its result.
_Request = tuple[int, int, asyncio.Future[bytes]]


class ProposeSession:
    """Serves one stream with two tasks: one reads and proposes batches, the other writes results.

    An entry costs no task, and usually no callback.
    """

    #: The name of the RPC.
    NAME = "ProposeStream"

    def __init__(
        self,
        node: NodeApi,
        config: Config,
        write: Callable[[bytes], Awaitable[None]],
        message_bytes: int,
        caller: VerifiedCaller,
        *,
        call: ClientCall,
        calls: Calls,
        leader: LeaderApi | None = None,
    ) -> None:
        """Create a session.

        Args:
            write: sends one encoded message of results.
            message_bytes: size of the largest message that both ends accept.
            call: counts the proposals and their results, also those that outlast the stream.
            calls: the metrics for the proposals of a client. Forwarded proposals are not recorded
                here, because the forwarding member records them.
            leader: processes the proposals of a client. None: `node` does, if it leads.
        """
        self._node = node
        self._leader = leader
        self._propose = (leader or node).propose
        self._request = (leader or node).request
        self._sender = caller.for_service()
        self._is_member = bool(caller.node_id)
        self._calls = Calls() if self._is_member else calls
        self._owner = owner_for(caller)
        self._default_timeout = config.proposal_timeout
        self._message_limit = max_payload_bytes(message_bytes)
        self._max_bytes = config.max_send_queue_bytes
        self._write = write
        self._call = call
        #: The number of items whose result is not sent yet.
        self._pending = 0
        #: The bytes of these items: the data of an item until it is done, then its result.
        self._pending_bytes = 0
        #: The unsent results, with their request ids. Errors are stored in their wire form, because
        #: the traceback of an exception would keep the proposals in memory.
        self._results: list[tuple[int, bytes | pb.Error]] = []
        #: The batches that wait for their last future, with the timer for `_BATCH_WAIT`.
        self._batches: dict[asyncio.Future[bytes], tuple[list[_Request], asyncio.Handle]] = {}
        self._results_ready = asyncio.Event()
        self._receipts = Receipts(self._results_ready.set)
        self._pacer = Pacer(self._results_ready.set)
        #: The caller sends receipts. A caller that uses the generated stub need not do that.
        self._sends_receipts = False
        #: The reading task waits for a message of such a caller. Results pause only then. At other
        #: times, the receipt can be unread because the reading task waits until results are sent.
        self._awaits_receipt = False
        #: Is set when results were taken for sending, so that the reading task checks its limits.
        self._capacity = asyncio.Event()
        #: The client has closed its side of the stream.
        self._no_more_requests = False
        #: The node is stopping; see `finish`.
        self._finishing = False
        #: `serve` has ended, so later results are dropped.
        self._has_ended = False

    async def serve(self, read: Callable[[], Awaitable[object]]) -> None:
        """Serve the stream until the client has closed it and received all results.

        Raises:
            MalformedMessage: a request is not a batch of proposals.
            NodeStopped: `finish` was called.
            Overloaded: the caller sends much more than its share, on many streams at once.
        """
        loop = asyncio.get_running_loop()
        reading = loop.create_task(self._read(read), name="raftify-propose-read")
        writing = loop.create_task(self._write_results(), name="raftify-propose-write")
        try:
            await asyncio.wait((reading, writing), return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                reading.result()
            await writing
            if self._finishing:
                raise NodeStopped("this node is stopping")
        finally:
            self._has_ended = True
            self._pacer.resume()
            self._drop_results()
            await settle(reading, writing)

    def finish(self) -> None:
        """Send the results that are available, then end the stream: the node is stopping."""
        self._finishing = True
        for last in list(self._batches):
            self._end_batch(last)
        self._results_ready.set()

    # -- proposals --------------------------------------------------------------------------

    async def _read(self, read: Callable[[], Awaitable[object]]) -> None:
        # `_read_batch` is a separate function so that its variables are freed. Otherwise an idle
        # stream would keep its last batch in memory.
        while await self._read_batch(read):
            await asyncio.sleep(0)  # many batches must not block the event loop
            await self._wait_for_capacity()
            await self._call.wait_for_room()
        self._no_more_requests = True
        self._results_ready.set()

    async def _read_batch(self, read: Callable[[], Awaitable[object]]) -> bool:
        """Read one batch and pass it on. Return False at the end of the stream."""
        call = self._call
        self._awaits_receipt = self._sends_receipts
        data = await call.read(read)
        self._awaits_receipt = False
        self._pacer.resume()
        if not isinstance(data, bytes):
            return False
        batch = decode_request(pb.ProposeBatch.FromString, self.NAME, data)
        items = batch.items
        self._sends_receipts = batch.HasField("receipt")
        if self._sends_receipts:
            self._pacer.on_receipt(batch.receipt)
            if items:
                self._receipts.on_batch()
        size = len(data) + len(items) * _PARSED_BYTES
        del data
        await self._start(items, size)
        return True

    async def _start(self, items: Sequence[pb.ProposeItem], size: int) -> None:
        """Pass on a batch in parts of `_STEP` items. A waiting batch counts with `size` bytes."""
        call = self._call
        if len(items) <= _STEP and self._may_propose():
            size = 0  # the batch does not wait
        call.add(size)
        try:
            for begin in range(0, len(items), _STEP):
                if begin:
                    await self._wait_for_capacity()
                    await call.wait_for_slice()
                # A caller without room does not wait here, because its batch would stay in memory.
                # `_submit` refuses the items instead.
                while not (self._may_propose()) and call.has_room:
                    await call.wait_for_progress()
                if call.is_far_above_share and not self._is_member:
                    # End the stream, because even an error for each item would need memory.
                    raise call.refusal()
                self._submit(items[begin : begin + _STEP])
        finally:
            call.add(-size)

    def _may_propose(self) -> bool:
        """Return True if the unfinished proposals of the caller allow further ones."""
        size = self._call.account.used[_PROPOSAL_BYTES]
        return size * 4 < self._max_bytes and self._call.may_propose(MAX_PENDING)

    async def _wait_for_capacity(self) -> None:
        while self._pending >= MAX_PENDING or self._pending_bytes > self._max_bytes:
            self._capacity.clear()
            await self._capacity.wait()

    def _count(self, proposals: int, size: int) -> None:
        """Add pending `proposals` and `size` bytes to the stream and to the budget, or subtract."""
        self._pending += proposals
        self._pending_bytes += size
        self._call.add(proposals * _PENDING_BYTES + size)

    def _refuse(self, items: Sequence[pb.ProposeItem], error: RaftifyError) -> None:
        """Answer each of `items` with `error`, without passing it on."""
        refusal = error_to_wire(error)
        self._calls.errors[type(error).__name__] += len(items)
        self._count(len(items), 0)
        self._results += [(item.request_id, refusal) for item in items]
        self._results_ready.set()

    def _submit(self, items: Sequence[pb.ProposeItem]) -> None:
        """Pass `items` to the node or to the leader, and give the last future a callback."""
        propose, default, owner = self._propose, self._default_timeout, self._owner
        if not (self._is_member or self._call.has_room or _is_small(items)):
            self._refuse(items, self._call.refusal())
            return
        requests: list[_Request] = []
        size = 0
        for item in items:
            data, timeout = item.data, item.timeout_ms / 1000 or default
            try:
                if item.is_request:
                    caller = caller_of(item, self._sender, is_member=self._is_member)
                    future = self._request(data, timeout=timeout, caller=caller)
                else:
                    future = propose(with_owner(data, owner) if owner else data, timeout=timeout)
            except RaftifyError as error:
                future = asyncio.get_running_loop().create_future()
                future.set_exception(error)
            requests.append((item.request_id, len(data), future))
            size += len(data)
        self._count(len(requests), size)
        self._call.count("proposals", len(requests))
        self._call.count(_PROPOSAL_BYTES, size)
        # The entries of a batch are usually applied together.
        timer = future.get_loop().call_later(_BATCH_WAIT, self._end_batch, future)
        self._batches[future] = (requests, timer)
        future.add_done_callback(self._end_batch)
        self._calls.follow(future)

    # -- results ----------------------------------------------------------------------------

    def _end_batch(self, last: asyncio.Future[bytes]) -> None:
        """Collect the results of a batch, because `last` is done or `_BATCH_WAIT` has passed."""
        if last in self._batches:
            requests, timer = self._batches.pop(last)
            timer.cancel()
            self._collect(requests)

    def _collect(self, requests: list[_Request], _done: object = None) -> None:
        """Queue the results of the finished `requests`. Give each other request a callback."""
        change, before = 0, len(self._results)
        finished_bytes = 0
        for request in requests:
            request_id, size, future = request
            result: object
            if not future.done():
                future.add_done_callback(partial(self._collect, [request]))
                continue
            if future.cancelled():
                result = NodeStopped("the node cancelled the proposal")
            elif (error := future.exception()) is not None:
                result = error
            elif not isinstance(result := future.result(), bytes):
                result = _not_bytes(result)  # type: ignore[unreachable]  # set by a `Service`
            elif len(result) > self._message_limit:
                result = _too_large(result)
            elif len(result) <= _PENDING_BYTES + size:
                # The result fits into the bytes that its proposal held, so it needs no room.
                change += len(result)
            elif self._call.has_room:
                self._count(0, len(result))
            else:
                result = self._call.refusal(has_effect=True)
            finished_bytes += size
            if isinstance(result, bytes):
                self._results.append((request_id, result))
            else:
                assert isinstance(result, BaseException)
                self._results.append((request_id, error_to_wire(result)))
                self._calls.count(result)
        self._count(0, change - finished_bytes)
        self._call.count(_PROPOSAL_BYTES, -finished_bytes)
        self._call.end_proposals(len(self._results) - before)
        self._results_ready.set()
        if self._has_ended:
            self._drop_results()

    def _drop_results(self) -> None:
        """Discard the unsent results, and release their bytes."""
        results, self._results = self._results, []
        self._count(-len(results), -sum(len(r) for _, r in results if isinstance(r, bytes)))

    async def _write_results(self) -> None:
        while True:
            await self._results_ready.wait()
            self._results_ready.clear()
            while self._results and not self._is_paused():
                await self._write(self._take_results())
                self._call.sent()
            if self._finishing or (self._no_more_requests and not self._pending):
                return
            if self._receipts.is_due:
                await self._write(self._new_message().SerializeToString())

    def _new_message(self) -> pb.ProposeResults:
        receipt = self._receipts.take()
        return pb.ProposeResults(applied_index=self._node.applied_index, receipt=receipt)

    def _is_paused(self) -> bool:
        return self._pacer.is_paused and self._awaits_receipt and not self._finishing

    def _take_results(self) -> bytes:
        """Remove the next results from the queue, and return them as one encoded message."""
        answers, room, taken, size = self._results, _RESULT_BYTES, 0, 0
        results = self._new_message()
        add = results.results.add
        for request_id, result in answers[:_MAX_RESULTS]:
            if not isinstance(result, bytes):
                if room <= 0:
                    break
                add(request_id=request_id, error=result)
                room -= 1024  # an estimate for the size of an error
            elif len(result) > room and taken:
                break
            else:
                add(request_id=request_id, result=result)
                room -= len(result) + _PER_RESULT_BYTES
                size += len(result)
            taken += 1
        message: bytes = results.SerializeToString()
        self._call.sending(len(message))
        self._count(-taken, -size)
        self._capacity.set()
        del answers[:taken]
        if self._sends_receipts:
            self._pacer.on_batch(is_full=bool(answers))
        return message


def _is_small(items: Sequence[pb.ProposeItem]) -> bool:
    """Return True for a batch that is accepted also without room, such as one lease renewal."""
    return len(items) * _PENDING_BYTES <= SMALL_BYTES >= sum(len(item.data) for item in items)


def _not_bytes(result: object) -> OutcomeUnknown:
    """Return the error for a `Service` that has set another type on the future of a request."""
    return OutcomeUnknown(f"`request` of the service returned {type(result).__name__}, not bytes")


def _too_large(result: bytes) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"the entry was applied, but its result of {len(result)} bytes exceeds "
        "Config.max_grpc_message_bytes of the node or of the client"
    )
