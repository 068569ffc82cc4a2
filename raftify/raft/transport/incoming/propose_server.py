"""The server side of the proposal stream: passes on the entries and requests of one caller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from raftify.concurrency.tasks import settle
from raftify.errors import NodeStopped, OutcomeUnknown, RaftifyError
from raftify.raft.config import Config
from raftify.raft.transport.connection.channel import max_payload_bytes
from raftify.raft.transport.interface import LeaderApi, NodeApi, VerifiedCaller
from raftify.raft.transport.protocol.authorization import caller_of
from raftify.raft.wire import raft_service_pb2 as pb
from raftify.raft.wire.codec import error_to_wire

#: Maximum number of proposals without a delivered result. The server stops reading the stream until
#: there are fewer, and gRPC's flow control then slows the client down.
MAX_PENDING: Final = 4096
#: Size of the results in one message, unless a single one is larger.
_RESULT_BYTES: Final = 1 << 20
_PER_RESULT_BYTES: Final = 32
#: Maximum number of results in one message. The client then proposes its next entries while this
#: node still works on the others.
_MAX_RESULTS: Final = 256
#: Seconds for which a result can wait for the last one of its batch.
_BATCH_WAIT: Final = 0.05

#: The request id of a proposal, the size of its data, and the future of its result.
_Request = tuple[int, int, asyncio.Future[bytes]]


class ProposeSession:
    """Serves one stream with two tasks: one reads and proposes batches, the other writes results.

    An entry costs no task, and usually no callback.
    """

    def __init__(
        self,
        node: NodeApi,
        config: Config,
        write: Callable[[pb.ProposeResults], Awaitable[None]],
        message_bytes: int,
        caller: VerifiedCaller,
        leader: LeaderApi | None = None,
    ) -> None:
        """Create a session.

        Args:
            message_bytes: size of the largest message that both ends accept.
            leader: processes the proposals of a client. None: `node` does, if it leads.
        """
        self._node = node
        self._propose = (leader or node).propose
        self._request = (leader or node).request
        self._sender, self._is_member = caller.for_service(), bool(caller.node_id)
        self._default_timeout = config.proposal_timeout
        self._message_limit = max_payload_bytes(message_bytes)
        self._max_bytes = config.max_send_queue_bytes
        self._write = write
        self._pending = 0
        self._pending_bytes = 0
        self._results: list[tuple[int, bytes | BaseException]] = []
        #: The batches that wait for their last future, with the timer for `_BATCH_WAIT`.
        self._batches: dict[asyncio.Future[bytes], tuple[list[_Request], asyncio.Handle]] = {}
        self._results_ready = asyncio.Event()
        self._capacity = asyncio.Event()
        self._no_more_requests = False
        self._finishing = False

    async def serve(self, requests: AsyncIterator[pb.ProposeBatch]) -> None:
        """Serve the stream until the client has closed it and received all results.

        Raises:
            MalformedMessage: a request is not a batch of proposals.
            NodeStopped: `finish` was called.
        """
        loop = asyncio.get_running_loop()
        reading = loop.create_task(self._read(requests), name="raftify-propose-read")
        writing = loop.create_task(self._write_results(), name="raftify-propose-write")
        try:
            await asyncio.wait((reading, writing), return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                reading.result()
            await writing
            if self._finishing:
                raise NodeStopped("this node is stopping")
        finally:
            await settle(reading, writing)

    def finish(self) -> None:
        """Send the results that are available, then end the stream: the node is stopping."""
        self._finishing = True
        for last in list(self._batches):
            self._end_batch(last)
        self._results_ready.set()

    # -- proposals --------------------------------------------------------------------------

    async def _read(self, requests: AsyncIterator[pb.ProposeBatch]) -> None:
        async for batch in requests:
            items = batch.items
            for begin in range(0, len(items), MAX_PENDING):
                self._submit(items[begin : begin + MAX_PENDING])
                await asyncio.sleep(0)  # a large batch must not block the event loop
                while self._pending >= MAX_PENDING or self._pending_bytes > self._max_bytes:
                    self._capacity.clear()
                    await self._capacity.wait()
        self._no_more_requests = True
        self._results_ready.set()

    def _submit(self, items: Sequence[pb.ProposeItem]) -> None:
        propose, default = self._propose, self._default_timeout
        requests: list[_Request] = []
        for item in items:
            data, timeout = item.data, item.timeout_ms / 1000 or default
            try:
                if item.is_request:
                    caller = caller_of(item, self._sender, is_member=self._is_member)
                    future = self._request(data, timeout=timeout, caller=caller)
                else:
                    future = propose(data, timeout=timeout)
            except RaftifyError as error:
                future = asyncio.get_running_loop().create_future()
                future.set_exception(error)
            requests.append((item.request_id, len(data), future))
            self._pending_bytes += len(data)
        self._pending += len(requests)
        # The entries of a batch are usually applied together.
        timer = future.get_loop().call_later(_BATCH_WAIT, self._end_batch, future)
        self._batches[future] = (requests, timer)
        future.add_done_callback(self._end_batch)

    # -- results ----------------------------------------------------------------------------

    def _end_batch(self, last: asyncio.Future[bytes]) -> None:
        if last in self._batches:
            requests, timer = self._batches.pop(last)
            timer.cancel()
            self._collect(requests)

    def _collect(self, requests: list[_Request], _done: object = None) -> None:
        """Take the available results, and wait for each other one."""
        for request in requests:
            request_id, size, future = request
            result: bytes | BaseException
            if not future.done():
                future.add_done_callback(partial(self._collect, [request]))
                continue
            if future.cancelled():
                result = NodeStopped("the node cancelled the proposal")
            elif (error := future.exception()) is not None:
                result = error
            elif len(result := future.result()) > self._message_limit:
                result = _too_large(result)
            else:
                size -= len(result)  # from now on, it occupies memory instead of the proposal
            self._pending_bytes -= size
            self._results.append((request_id, result))
        self._results_ready.set()

    async def _write_results(self) -> None:
        while True:
            await self._results_ready.wait()
            self._results_ready.clear()
            while self._results:
                await self._write(self._take_results())
            if self._finishing or (self._no_more_requests and not self._pending):
                return

    def _take_results(self) -> pb.ProposeResults:
        """Return the next results as one message."""
        answers, room, taken = self._results, _RESULT_BYTES, 0
        results = pb.ProposeResults(applied_index=self._node.applied_index)
        add = results.results.add
        for request_id, result in answers[:_MAX_RESULTS]:
            if not isinstance(result, bytes):
                if room <= 0:
                    break
                add(request_id=request_id, error=error_to_wire(result))
                room -= 1024
            elif len(result) > room and taken:
                break
            else:
                add(request_id=request_id, result=result)
                room -= len(result) + _PER_RESULT_BYTES
                self._pending_bytes -= len(result)
            taken += 1
        self._pending -= taken
        self._capacity.set()
        del answers[:taken]
        return results


def _too_large(result: bytes) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"the entry was applied, but its result of {len(result)} bytes exceeds "
        "Config.max_grpc_message_bytes of the node or of the client"
    )
