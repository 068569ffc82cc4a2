"""One call of an etcd client with its limits and errors, and the batches of concurrent writes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from io import BytesIO
from typing import Any, Final

from raftify import errors
from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd.responses import Header
from raftify.coordination.store import operations
from raftify.coordination.store.callers import MemberCaller, R
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.quota import ResultSize
from raftify.coordination.store.steps import Steps, finish
from raftify.coordination.store.watches import WatchHub
from raftify.raft.transport.services import GrpcCall, StatusCode, StatusError, decode_protobuf

#: The etcd version that the server reports. Clients use it to select features. Kubernetes sends
#: progress requests only to newer versions, because older ones could respond ahead of events.
VERSION: Final = "3.5.24"
MAX_FIELDS: Final = 8_192
#: The metadata of calls through the gateway.
GATEWAY: Final = ("raftify-gateway", "true")

#: The first matching row applies. Without a text, the error has that of etcd.
_STATUSES: Final = (
    (operations.OutOfRange, StatusCode.OUT_OF_RANGE, ""),
    (operations.LeaseNotFound, StatusCode.NOT_FOUND, ""),
    (operations.LeaseExists, StatusCode.FAILED_PRECONDITION, ""),
    (operations.ResultTooLarge, StatusCode.RESOURCE_EXHAUSTED, ""),
    (operations.StoreError, StatusCode.INVALID_ARGUMENT, ""),
    (errors.NoLeader, StatusCode.UNAVAILABLE, "no leader"),
    (errors.ProposalTooLarge, StatusCode.INVALID_ARGUMENT, "request is too large"),
    (errors.QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"),
    (errors.Overloaded, StatusCode.RESOURCE_EXHAUSTED, "too many requests"),
    (errors.ProposalDropped, StatusCode.UNAVAILABLE, "leader changed"),
    (errors.OutcomeUnknown, StatusCode.UNAVAILABLE, "request timed out"),
    (errors.LocalApplyPending, StatusCode.UNAVAILABLE, "request timed out"),
)
#: A read within both limits runs without a pause. Visits are the keys and events that it examines.
_SMALL_RESULT_BYTES: Final = 64 << 10
_SMALL_VISITS: Final = 1_000
#: Seconds of work after which a larger read pauses.
STEP_SECONDS: Final = 0.002
_MAX_LARGE_READS: Final = 2
#: Seconds between two checks whether a batch is complete, and the maximum number of checks.
_INTERVAL: Final = 0.002
_MAX_CHECKS: Final = 20
#: Seconds for which `throttle` holds writes.
_THROTTLE_TIME: Final = 1.0


def etcd_error(error: BaseException) -> BaseException:
    """Return the status that etcd has for `error`, or else the error. A group has its first one."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    for kind, code, text in _STATUSES:
        if isinstance(error, kind):
            return StatusError(code, f"etcdserver: {text or error}")
    return error


class EtcdMember:
    """The objects that all calls share. `local` reads without the leader."""

    def __init__(self, node: MemberCaller, hub: WatchHub) -> None:
        self.node = node
        self.local = node.stale()
        self.hub = hub
        self.batcher = WriteBatcher()
        self.router = node.raft.services()
        self.config = self.router.config
        self.watch_count = 0
        #: The streams with the metadata `hasleader`. An expired timeout ends its stream.
        self.needing_leader: set[asyncio.Timeout] = set()
        self.large_reads = asyncio.Semaphore(_MAX_LARGE_READS)
        #: The gateway runs one step of one large conversion at a time.
        self.conversion = asyncio.Lock()
        self._identity: dict[str, int] = {}

    def identity(self) -> dict[str, int]:
        """Return the fields of a header that describe this member.

        Reading the metrics is slow, so the responses of one iteration of the event loop share it.
        """
        if not self._identity:
            metrics = self.node.raft.metrics()
            digest = sha256(metrics.membership.cluster_uid.encode()).digest()
            self._identity.update(
                cluster_id=int.from_bytes(digest[:8]) | 1,
                member_id=metrics.node_id,
                raft_term=metrics.term,
            )
            asyncio.get_running_loop().call_soon(self._identity.clear)
        return self._identity


@dataclass(slots=True)
class EtcdCall:
    member: EtcdMember
    context: GrpcCall
    request_type: Any

    def writer(self) -> MemberCaller:
        """Return the node for a command. Raises PermissionDenied for a read-only client."""
        self.member.router.check_writer(self.context)
        return self.member.node

    @asynccontextmanager
    async def batched_writer(self) -> AsyncIterator[MemberCaller]:
        """Like `writer`, but wait for a batch. A rejected client does not delay the batch."""
        node = self.writer()
        async with self.member.batcher:
            yield node

    async def read(
        self,
        select: Callable[[KeyValueStore, ResultSize], Steps[R]],
        write: Callable[[BytesIO, R, Header], Steps[None]],
        *,
        is_stale: bool = False,
    ) -> bytes:
        """Return the response that `write` encodes for the result of `select`. See decision 45.

        Its size is unknown, so there are up to three attempts with growing limits. A call holds no
        data while it waits for the next one, and each reads a state that is not older.
        """
        member = self.member
        config = self.member.config

        async def attempt(node: MemberCaller, size: ResultSize) -> Steps[bytes]:
            return self._encoded(await node.read(select, size), write)

        with suppress(operations.ResultTooLarge):
            small = ResultSize(_SMALL_RESULT_BYTES, _SMALL_VISITS)
            return finish(await attempt(member.local if is_stale else member.node, small))
        with suppress(operations.ResultTooLarge):
            async with self.context.turn:
                await self.context.yield_to_new_calls()
                async with member.large_reads:
                    size = ResultSize(config.max_grpc_message_bytes)
                    return await _with_pauses(await attempt(member.local, size))
        await self.context.reserve_large_response()
        limit = max(config.max_response_bytes, config.max_grpc_message_bytes)
        try:
            return await _with_pauses(await attempt(member.local, ResultSize(limit)))
        except operations.ResultTooLarge:
            raise operations.ResultTooLarge(
                f"the response can exceed Config.max_response_bytes ({limit}): request fewer keys, "
                "set a limit, or increase the setting"
            ) from None

    def _encoded(
        self, steps: Steps[R], write: Callable[[BytesIO, R, Header], Steps[None]]
    ) -> Steps[bytes]:
        result = yield from steps
        with BytesIO() as out:
            yield from write(out, result, self.header)
            return out.getvalue()  # it shares the buffer

    def has_metadata(self, pair: tuple[str, str]) -> bool:
        return pair in tuple(self.context.invocation_metadata() or ())

    def header(self, revision: int) -> pb.ResponseHeader:
        """`revision` must come from the same read as the data: clients watch from it."""
        return pb.ResponseHeader(revision=revision, **self.member.identity())

    async def local_header(self) -> pb.ResponseHeader:
        return self.header(await self.member.local.read(KeyValueStore.current_revision))

    def decode(self, data: bytes) -> Any:
        if len(data) > operations.MAX_REQUEST_BYTES:
            raise operations.InvalidRequest("request is too large")
        return decode_protobuf(self.request_type, data, max_fields=MAX_FIELDS)

    def encode(self, response: Any) -> bytes:
        """Return a message as bytes. The bytes of a handler are already within their limit."""
        if isinstance(response, bytes):
            return response
        data: bytes = response.SerializeToString()
        if len(data) > (limit := self.member.config.max_grpc_message_bytes):
            raise StatusError(
                StatusCode.RESOURCE_EXHAUSTED,
                f"the request was executed, but its response of {len(data)} bytes exceeds "
                f"Config.max_grpc_message_bytes ({limit}): request fewer keys, or set a limit",
            )
        return data

    async def receive(self) -> Any:
        """Return the next request of a stream, or None at its end."""
        data = await self.context.read()
        return self.decode(data) if isinstance(data, bytes) else None

    async def send(self, response: Any) -> None:
        await self.context.write(self.encode(response))


async def _with_pauses(steps: Steps[R]) -> R:
    """Run the steps, and leave an equal time to the other tasks and threads.

    One iteration of the event loop would not be sufficient, because a write needs dozens.
    """
    try:
        while True:
            start = time.perf_counter()
            next(steps)
            while (seconds := time.perf_counter() - start) < STEP_SECONDS:
                next(steps)
            await asyncio.sleep(min(seconds, 10 * STEP_SECONDS))
    except StopIteration as end:
        result: R = end.value
        return result
    finally:
        steps.close()  # the traceback of a cancellation must not keep the buffer


class WriteBatcher:
    """A context around a write. It normally delays the write only if another one is in progress.

    `grpc.aio` accepts one call in several iterations of the event loop, and Raft starts a round
    in the same time. Without a delay, each write would have its own messages and its own sync.
    A batch starts when the earlier writes have ended and no more arrive.
    """

    def __init__(self) -> None:
        self._running = 0
        self._arrivals = 0
        self._batch: asyncio.Event | None = None
        self._throttled: asyncio.Event | None = None

    def throttle(self) -> None:
        """Hold new writes for a moment, in favor of late renewals. A write is held only once."""
        if self._throttled is None or self._throttled.is_set():
            self._throttled = asyncio.Event()
            asyncio.get_running_loop().call_later(_THROTTLE_TIME, self._throttled.set)

    async def __aenter__(self) -> None:
        if self._throttled is not None:
            await self._throttled.wait()
        self._arrivals += 1
        if self._running and self._batch is None:
            self._batch = asyncio.Event()
            self._check(self._batch, 0, _MAX_CHECKS)
        if self._batch is not None:
            await self._batch.wait()
        self._running += 1

    async def __aexit__(self, *_: object) -> None:
        self._running -= 1

    def _check(self, batch: asyncio.Event, arrivals: int, checks: int) -> None:
        if checks and (self._running or self._arrivals > arrivals):
            loop = asyncio.get_running_loop()
            loop.call_later(_INTERVAL, self._check, batch, self._arrivals, checks - 1)
        else:
            self._batch = None
            batch.set()
