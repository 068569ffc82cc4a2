"""The server side of the proposal stream and of the query stream.

`ProposeHandler` serves ProposeStream, which carries the writes of one caller. Its subclass
`QueryHandler` serves QueryStream, with the same batches, tasks and flow control.

A unary call for each proposal would cost a task and a gRPC call for each entry. So a client, or a
member that forwards, sends batches on one stream. Each item has a request id and a run of
proposals. One task reads the batches and passes each run to the node, which answers it. If
`server.py` gives the handler a `LeaderApi`, the items go through it, so that a follower forwards
them to the leader. A second task sends the results with their request ids.

An item is passed on only when the stream's `Window` has room (`admission.py`). For example, a batch
has more items than the window. Its last items wait until the first results are sent, and the next
batch stays unread. While the caller reads slowly, the second task waits between two messages
(`connection/pacing.py`).

Invariants of the proposal stream:

- Items are passed on in the order of the stream. Results can have another order.
- An item is a run (`transport/run.py`). Each of its proposals counts for the window, and gets one
  result or one error, unless the stream ends first.
- The wait for the window counts for the timeout of an item. An item whose timeout ends there is
  not passed on, and fails with Overloaded.
- A result that is too large for a message becomes ResultLost. A dropped one becomes OutcomeUnknown,
  so a caller with a tag asks for it again.
- The end of the stream cancels no proposal.
- After `finish`, no item is passed on. The status of the stream names `last_request_id`, so the
  caller can send the later items to another node.
- The id in the tag of a client includes its verified name. Only a member can send an item in the
  name of another caller.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftify.concurrency.tasks import settle
from raftify.core.types import NO_LIMIT
from raftify.errors import (
    ConfigError,
    MalformedMessage,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    QueryFailed,
    RaftifyError,
    ResultLost,
    TransportError,
)
from raftify.errors.effects import interrupted_by
from raftify.transport.authorization import name_in_tags
from raftify.transport.connection.channel import max_payload_bytes
from raftify.transport.connection.pacing import Pacer, Receipts
from raftify.transport.incoming.admission import RESULT_DROPPED, CallLimits, Window, decode_request
from raftify.transport.interface import LeaderApi, NodeApi, VerifiedCaller
from raftify.transport.latency import Calls
from raftify.transport.rpcs import with_margin
from raftify.transport.run import (
    FIRST_WINDOW,
    MAX_PROPOSALS,
    RESULT_ERRORS,
    Receiver,
    Run,
    are_results,
)
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.codec import error_to_wire
from raftify.wire.records import Confirmation, decode_confirmation
from raftify.wire.tags import tag_of

#: A stream is idle these seconds after its last result. So a client keeps its place if its next
#: call arrives in that time. With more time, clients that pause would keep all others out.
_IDLE_SECONDS: Final = 0.1
#: The same for a new stream. Its first item arrives only after a round trip, and distant clients
#: would otherwise displace each other before any call.
_FIRST_ITEM_SECONDS: Final = 1.0
#: A result of at most this size is never dropped.
_SMALL_BYTES: Final = 16 << 10
#: The bytes of the results in one message, unless a single result is larger.
_RESULT_BYTES: Final = 1 << 20
#: Estimated bytes that protobuf adds to each result.
_PER_RESULT_BYTES: Final = 32
#: The number of results in one message. With small messages, the client can already propose its
#: next entries while this node still encodes the remaining results.
_MAX_RESULTS: Final = 256

_WAITED_TOO_LONG: Final = (
    "the call waited behind earlier calls of its client until its deadline: send fewer at a time"
)


class ProposeHandler:
    """Serves one stream with two tasks: one proposes batches, the other writes results."""

    #: The name of the RPC.
    NAME = "ProposeStream"
    #: The items in the window of a client.
    WINDOW = 1024
    #: The same until the results have proved small.
    FIRST_WINDOW = FIRST_WINDOW

    def __init__(
        self,
        node: NodeApi,
        limits: CallLimits,
        write: Callable[[bytes], Awaitable[None]],
        message_bytes: int,
        caller: VerifiedCaller,
        *,
        logger: logging.Logger,
        calls: Calls,
        leader: LeaderApi | None = None,
        blocks_caller: bool = False,
    ) -> None:
        """Create the handler of one stream.

        Args:
            write: sends one encoded message of results.
            message_bytes: size of the largest message that both ends accept.
            calls: the metrics for the proposals of a client. Forwarded proposals are not recorded
                here, because the forwarding member records them.
            leader: processes the proposals of a client. None: `node` does, if it leads.
            blocks_caller: see `Run.blocks_caller`.
        """
        self._blocks_caller = blocks_caller
        self._node = node
        self._leader = leader
        self._submit = (leader or node).submit
        self._calls = Calls() if caller.node_id else calls
        self._name = name_in_tags(caller)
        self._default_timeout = limits.config.proposal_timeout
        self._message_limit = max_payload_bytes(message_bytes)
        self._write = write
        self._logger = logger
        self._window = Window(limits, self.WINDOW, self.FIRST_WINDOW, is_member=caller.node_id > 0)
        #: The unsent results: the request id, the number of proposals, the bytes, and the results.
        #: Errors are stored in their wire form, because the traceback of an exception would keep
        #: the proposals in memory.
        self._results: list[tuple[int, int, int, Sequence[bytes] | pb.Error]] = []
        #: The items that lack an outcome. Each has its future, unless it is just starting.
        self._running: dict[_Item, asyncio.Future[bytes] | None] = {}
        self._results_ready = asyncio.Event()
        self._receipts = Receipts(self._results_ready.set)
        self._pacer = Pacer(self._results_ready.set)
        #: `Run.window` of the last outcome.
        self._leaders_window = 0
        #: The caller sends receipts. A caller that uses the generated stub need not do that.
        self._sends_receipts = False
        #: The reading task waits for a message of such a caller. Results wait only then. At other
        #: times, the receipt can be unread because the reading task waits until results are sent.
        self._awaits_receipt = False
        #: The client has closed its side of the stream.
        self._no_more_requests = False
        #: See `finish`.
        self._finishing = False
        #: The id of the last item that may have been passed on, or 0.
        self.last_request_id = 0
        #: From this time on, the stream is idle unless it has an unanswered item.
        self._idle_time = asyncio.get_running_loop().time() + _FIRST_ITEM_SECONDS

    async def serve(self, read: Callable[[], Awaitable[object]]) -> None:
        """Serve the stream until the client has closed it and received all results.

        Raises:
            MalformedMessage: a request is not a batch of proposals.
            NodeStopped: `finish` was called.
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
            self._pacer.resume()
            self._window.close()
            self._abandon_running()
            self._results.clear()
            await settle(reading, writing)

    def _abandon_running(self) -> None:
        """Forget the unfinished items at the end of the stream."""
        self._running.clear()

    @property
    def is_idle(self) -> bool:
        is_unused = asyncio.get_running_loop().time() >= self._idle_time
        return is_unused and not (self._window.unanswered or self._finishing)

    def finish(self) -> None:
        """Send the available results, then end the stream. The node stops, or needs the place."""
        self._finishing = True
        for item, future in [*self._running.items()]:
            if future is not None and future.done():
                self._on_done(item, future)
        self._results_ready.set()

    # -- proposals --------------------------------------------------------------------------

    async def _read(self, read: Callable[[], Awaitable[object]]) -> None:
        # `_read_batch` is a separate function so that its variables are freed. Otherwise an idle
        # stream would keep its last batch in memory.
        while await self._read_batch(read):  # noqa: ASYNC110 - it does not poll
            await asyncio.sleep(0)  # many batches must not block the event loop
        self._no_more_requests = True
        self._results_ready.set()

    async def _read_batch(self, read: Callable[[], Awaitable[object]]) -> bool:
        """Read one batch and pass it on. Return False at the end of the stream."""
        self._awaits_receipt = self._sends_receipts
        data = await read()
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
        del data
        if items:
            await self._start(items, batch.more[:])
        return True

    async def _start(self, items: Sequence[pb.ProposeItem], more: list[bytes]) -> None:
        """Pass on each item when the window has room."""
        counts = [item.more for item in items]
        if sum(counts) != len(more) or max(counts) >= MAX_PROPOSALS:
            raise MalformedMessage(f"the items of {self.NAME} have wrong values of `more`")
        loop = asyncio.get_running_loop()
        arrival = loop.time()
        waited = 0.0
        self._window.on_arrival(len(items) + len(more))
        position = 0
        for item, count in zip(items, counts, strict=True):
            data = [item.data, *more[position : position + count]]
            position += count
            running = _Item(item.request_id, len(data), sum(map(len, data)), item.is_question)
            while not self._window.enter(running.left, running.size):
                await self._window.wait()
                waited = loop.time() - arrival
            if self._finishing:
                return
            self.last_request_id = running.request_id
            self._running[running] = None
            timeout = (item.timeout_ms / 1000 or self._default_timeout) - waited
            if timeout <= 0:
                future = _failed(Overloaded(_WAITED_TOO_LONG))
            else:
                try:
                    future = self._begin(item, data, timeout, partial(self._on_outcomes, running))
                except RaftifyError as error:
                    future = _failed(error)
            if running.left:
                self._running[running] = future
            future.add_done_callback(partial(self._on_done, running))
            if self._calls.is_on and not running.is_question:
                self._calls.follow(future)

    def _begin(
        self, item: pb.ProposeItem, data: list[bytes], timeout: float, receiver: Receiver
    ) -> asyncio.Future[bytes]:
        """Pass one item to the node or to the leader."""
        deadline = asyncio.get_running_loop().time() + timeout
        run = Run(data, deadline, tag_of(item, self._name), receiver)
        if run.last_number > NO_LIMIT:
            raise ConfigError("the numbers of the run exceed 64 bits")
        run.blocks_caller = self._blocks_caller
        self._submit(run)
        return run

    # -- results ----------------------------------------------------------------------------

    def _on_done(self, item: _Item, future: asyncio.Future[bytes]) -> None:
        """Queue the error of a run, or the outcome of a read."""
        # asyncio logs an exception that is never retrieved, so do that also after the end.
        error = self._cancellation() if future.cancelled() else future.exception()
        if item not in self._running:
            return
        outcome = future.result() if error is None else error
        if isinstance(outcome, bytes) and len(outcome) <= _SMALL_BYTES:
            self._queue(item, 1, len(outcome), [outcome])  # optimized: the usual read
        else:
            self._on_outcomes(item, [outcome])

    def _on_outcomes(self, item: _Item, outcomes: Sequence[Any]) -> None:
        """Queue the next outcomes of an item, unless it or the stream has ended."""
        if isinstance(run := self._running.get(item), Run):
            self._leaders_window = run.window or self._leaders_window
        if item in self._running and are_results(outcomes):
            size = sum(map(len, outcomes))
            if size <= _RESULT_BYTES // 2 and max(map(len, outcomes)) <= _SMALL_BYTES:
                self._queue(item, len(outcomes), size, outcomes)
                return
        for outcome in outcomes:
            if item not in self._running:
                return
            is_small = isinstance(outcome, bytes) and len(outcome) <= _SMALL_BYTES
            if isinstance(result := outcome if is_small else self._checked(outcome), bytes):
                self._queue(item, 1, len(result), [result])
            else:
                count = 1 if isinstance(result, RESULT_ERRORS) else item.left
                if not item.is_question:
                    self._calls.count(result, count)
                self._queue(item, count, 0, error_to_wire(result))

    def _queue(
        self, item: _Item, count: int, size: int, answer: Sequence[bytes] | pb.Error
    ) -> None:
        item.left -= count
        if not item.left:
            del self._running[item]
        self._window.on_result(0 if item.left else item.size, size)
        self._results.append((item.request_id, count, size, answer))
        self._results_ready.set()

    def _cancellation(self) -> RaftifyError:
        """Return the error for an item whose future was cancelled."""
        return interrupted_by(NodeStopped("the node cancelled the proposal"))

    def _checked(self, result: bytes | BaseException) -> bytes | BaseException:
        """Return the answer for an exception or a large result."""
        if isinstance(result, BaseException):
            return result
        if len(result) > self._message_limit:
            return ResultLost(
                f"the entry was applied, but its result of {len(result)} bytes exceeds "
                "Config.max_message_bytes of the node or of the client"
            )
        if self._window.drops_large_results:
            return OutcomeUnknown(RESULT_DROPPED)
        return result

    async def _write_results(self) -> None:
        while True:
            await self._results_ready.wait()
            self._results_ready.clear()
            while self._results and not self._is_delayed():
                await self._write(self._take_results())
            if self._finishing or (self._no_more_requests and not self._window.unanswered):
                return
            if self._receipts.is_due:
                await self._write(self._new_message().SerializeToString())

    def _new_message(self) -> pb.ProposeResults:
        receipt = self._receipts.take()
        return pb.ProposeResults(applied_index=self._node.applied_index, receipt=receipt)

    def _is_delayed(self) -> bool:
        return self._pacer.is_delayed and self._awaits_receipt and not self._finishing

    def _take_results(self) -> bytes:
        """Remove the next results from the queue, and return them as one encoded message."""
        answers = self._results
        room = _RESULT_BYTES
        taken = count = size = 0
        results = self._new_message()
        add = results.results.add
        for request_id, own_count, own_size, answer in answers:
            if taken and (own_size > room or count + own_count > _MAX_RESULTS):
                break
            if isinstance(answer, pb.Error):
                add(request_id=request_id, error=answer)
                room -= answer.ByteSize()
            elif own_count == 1:
                add(request_id=request_id, result=answer[0])
            else:
                add(request_id=request_id, result=answer[0], more=answer[1:])
            room -= own_size + own_count * _PER_RESULT_BYTES
            size += own_size
            count += own_count
            taken += 1
        self._window.on_sent(count, size)
        self._idle_time = asyncio.get_running_loop().time() + _IDLE_SECONDS
        results.window = min(self._leaders_window, self._window.size)
        message: bytes = results.SerializeToString()
        del answers[:taken]
        if self._sends_receipts:
            self._pacer.on_batch(is_full=bool(answers))
        return message


class QueryHandler(ProposeHandler):
    """Serves one stream of reads.

    An item is a query, a request for a read index, or the question for a `Confirmation`. This node
    answers that question, and a `stale` or `local` query. Other reads need the leader: a member
    forwards them for a client that wants this, and otherwise answers only if it leads.

    A small query can have a large result, so the window has fewer items.

    Invariants:

    - The stream never proposes, so a read-only client may open it.
    - A result that is too large for a message fails with QueryFailed. An unexpected exception is
      logged, and the caller does not get its text.
    - A dropped result becomes Overloaded, so the caller can repeat the read.
    - The end of the stream cancels its reads.
    """

    NAME = "QueryStream"
    WINDOW = 256
    FIRST_WINDOW = 64

    def _abandon_running(self) -> None:
        for future in filter(None, self._running.values()):
            future.cancel()
        super()._abandon_running()

    def _begin(
        self, item: pb.ProposeItem, run: list[bytes], timeout: float, _: Receiver
    ) -> asyncio.Future[bytes]:
        """Start one read on this node, or forward it to the leader."""
        if item.more:
            raise ConfigError("a query cannot have `more`")
        data = run[0]
        timeout = with_margin(timeout)
        confirmation = decode_confirmation(item.confirmation) if item.confirmation else None
        if item.is_question and confirmation:
            return self._node.confirm(confirmation, timeout=timeout)
        read = _read_index if item.is_read_index else _query
        if item.stale or item.local:
            work = self._node.query(data, timeout=timeout, stale=item.stale, local=item.local)
        elif self._leader is None:
            work = read(self._node, data, timeout, confirmation)
        else:
            work = self._leader.forward(
                lambda node, remaining: read(node, data, remaining, None),
                timeout=timeout,
                what="the read",
            )
        return asyncio.ensure_future(work)

    def _cancellation(self) -> RaftifyError:
        return QueryFailed("the query was cancelled")

    def _checked(self, result: bytes | BaseException) -> bytes | BaseException:
        if isinstance(result, RaftifyError):
            return result
        if isinstance(result, BaseException):
            self._logger.error("answering %s failed", self.NAME, exc_info=result)
            return TransportError("internal error; see the log of this node")
        if len(result) > self._message_limit:
            return QueryFailed(
                f"the response to the query has {len(result)} bytes and does not fit into "
                "Config.max_message_bytes of the node or of the client"
            )
        if self._window.drops_large_results:
            return Overloaded("too many unread responses wait on this stream: read faster")
        return result


@dataclass(slots=True, eq=False)
class _Item:
    """An item that was passed on. `left` of its proposals have no outcome yet."""

    request_id: int
    left: int
    size: int
    #: The metrics omit a question for a `Confirmation`, because the leader records that read.
    is_question: bool


def _failed(error: RaftifyError) -> asyncio.Future[bytes]:
    future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    future.set_exception(error)
    return future


def _query(
    node: NodeApi, data: bytes, timeout: float, confirmation: Confirmation | None
) -> Awaitable[bytes]:
    return node.query(data, timeout=timeout, confirmation=confirmation)


async def _read_index(
    node: NodeApi, _data: bytes, timeout: float, confirmation: Confirmation | None
) -> bytes:
    return (await node.read_index(timeout=timeout, confirmation=confirmation)).to_bytes(8)
