"""One call of an etcd client with its limits and errors, and the batches of concurrent writes.

Each handler gets an `EtcdCall`. It decodes requests, limits the size of messages, and builds the
headers of responses. A handler that writes gets its access to the store from it, which is refused
for a read-only client. `EtcdMember` has the objects that all calls share. `etcd_error` converts our
errors to the statuses and texts of etcd, because clients decide by them whether to retry.

Two mechanisms keep a member fast while it serves many calls on one event loop.

The size of a read is unknown before it runs, and a large read must not delay the small ones. So
`EtcdCall.read`, which serves the reads of keys and leases, makes up to three attempts, and each
stops when the result exceeds its limit:

1. 64 KiB and 1,000 examined keys or events. It runs at once, without a pause.
2. `Config.max_grpc_message_bytes`. Two such reads run at a time, with pauses.
3. The larger of that limit and `Config.max_response_bytes`. The node holds one such response at a
   time, built with pauses. A larger result fails with ResultTooLarge.

For example, a range of 1 MiB fails the first attempt, and succeeds in the second. The first attempt
asks the leader, unless the client accepts stale data. The later attempts read the same member,
whose state is then at least as new, so the read is still linearizable. See decision 45.

Each write arrives as a separate call, and would get a separate round of Raft. So `WriteBatcher`
holds new writes for up to about 40 ms while others are running, and then starts them together. They
remain separate log entries. The batcher applies to puts, deletions, transactions, and the grant and
revocation of leases. It can also hold them for a second, so that late renewals of leases catch up
(see `kv.py`).

Invariants:

- A response of `read` shows one state of the store, and its header has the revision of this state.
- A read holds no data while it waits for its next attempt.
"""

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

#: The etcd version that the server reports. Clients use it to select features. Kubernetes sends no
#: progress requests to older versions, because their response could arrive before earlier events.
VERSION: Final = "3.5.24"
#: The maximum number of fields in a request, at all levels. Parsing them blocks the event loop.
MAX_FIELDS: Final = 8_192
#: The metadata that marks a call through the JSON gateway.
GATEWAY: Final = ("raftify-gateway", "true")

#: The class of an error, with etcd's status and text for it. The first matching row applies. An
#: empty text means that the error's own message is used.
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
#: The limits of the first attempt of a read. Visits are the keys and events that it examines.
_SMALL_RESULT_BYTES: Final = 64 << 10
_SMALL_VISITS: Final = 1_000
#: Seconds of work after which a larger read, or its conversion to JSON, pauses.
STEP_SECONDS: Final = 0.002
#: The number of reads that can be in their second attempt at a time.
_MAX_LARGE_READS: Final = 2
#: Seconds between two checks whether a batch is complete, and the maximum number of checks.
_INTERVAL: Final = 0.002
_MAX_CHECKS: Final = 20
#: Seconds for which `WriteBatcher.throttle` holds new writes.
_THROTTLE_TIME: Final = 1.0


def etcd_error(error: BaseException) -> BaseException:
    """Return etcd's status for `error`, or `error` itself if etcd has none.

    For an exception group, the first exception in it decides.
    """
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    for kind, code, text in _STATUSES:
        if isinstance(error, kind):
            return StatusError(code, f"etcdserver: {text or error}")
    return error


class EtcdMember:
    """The objects that all etcd calls on one member share."""

    def __init__(self, node: MemberCaller, hub: WatchHub) -> None:
        #: Runs commands and linearizable reads.
        self.node = node
        #: Reads the state of this member without asking the leader.
        self.local = node.stale()
        self.hub = hub
        self.batcher = WriteBatcher()
        self.router = node.raft.extension.services()
        self.config = self.router.config
        #: The sum of the weights of all watches of etcd streams; see `watch.py`.
        self.watch_count = 0
        #: A timeout around each stream with the metadata `hasleader`. It has no deadline until
        #: `server._monitor_leader` sets one to end the stream.
        self.needing_leader: set[asyncio.Timeout] = set()
        self.large_reads = asyncio.Semaphore(_MAX_LARGE_READS)
        #: The gateway holds it for each step of a large conversion to JSON, and the pause after it.
        self.conversion = asyncio.Lock()
        self._identity: dict[str, int] = {}

    def identity(self) -> dict[str, int]:
        """Return the fields of a header that describe this member.

        Reading the metrics is slow, so the responses of one iteration of the event loop share it.
        """
        if not self._identity:
            metrics = self.node.raft.metrics()
            digest = sha256(metrics.membership.cluster_uid.encode()).digest()
            # `| 1`, because the id of an etcd cluster is never 0.
            self._identity.update(
                cluster_id=int.from_bytes(digest[:8]) | 1,
                member_id=metrics.node_id,
                raft_term=metrics.term,
            )
            asyncio.get_running_loop().call_soon(self._identity.clear)
        return self._identity


@dataclass(slots=True)
class EtcdCall:
    """One call or stream, over gRPC or through the gateway.

    `request_type` is the protobuf class of its requests.
    """

    member: EtcdMember
    context: GrpcCall
    request_type: Any

    def writer(self) -> MemberCaller:
        """Return the caller for a command. Raises PermissionDenied for a read-only client."""
        self.member.router.check_writer(self.context)
        return self.member.node

    @asynccontextmanager
    async def batched_writer(self) -> AsyncIterator[MemberCaller]:
        """Like `writer`, but first wait for the next batch of writes.

        The role is checked before the wait, so a read-only client cannot delay a batch.
        """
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
        """Run a read in up to three attempts with growing limits, and return its encoded response.

        Args:
            select: runs between two commands, and returns the steps that build the result.
            write: returns the steps that encode this result; see `responses.py`.
            is_stale: do not ask the leader. etcd calls such a read "serializable".

        Raises:
            ResultTooLarge: the response exceeds the limit of the last attempt.
        """
        member = self.member
        config = self.member.config

        async def attempt(node: MemberCaller, size: ResultSize) -> Steps[bytes]:
            return self._encoded(await node.read(select, size), write)

        with suppress(operations.ResultTooLarge):
            small = ResultSize(_SMALL_RESULT_BYTES, _SMALL_VISITS)
            return finish(await attempt(member.local if is_stale else member.node, small))
        with suppress(operations.ResultTooLarge):
            # Each client has only one call in the queue of `large_reads`, so that a client with
            # many reads cannot delay the other clients for long.
            async with self.context.caller_lock:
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
        """Return steps that first build the result, and then encode it."""
        result = yield from steps
        with BytesIO() as out:
            yield from write(out, result, self.header)
            return out.getvalue()  # BytesIO does not copy the buffer for this

    def has_metadata(self, pair: tuple[str, str]) -> bool:
        return pair in tuple(self.context.invocation_metadata() or ())

    def header(self, revision: int) -> pb.ResponseHeader:
        """Return the header of a response.

        `revision` must come from the same read as the data. Clients watch for the changes after
        this revision, so with a newer revision they would miss a change.
        """
        return pb.ResponseHeader(revision=revision, **self.member.identity())

    async def local_header(self) -> pb.ResponseHeader:
        """Return a header with this member's current revision, for a response without data."""
        return self.header(await self.member.local.read(KeyValueStore.current_revision))

    def decode(self, data: bytes) -> Any:
        if len(data) > operations.MAX_REQUEST_BYTES:
            raise operations.InvalidRequest("request is too large")
        return decode_protobuf(self.request_type, data, max_fields=MAX_FIELDS)

    def encode(self, response: Any) -> bytes:
        """Return a response as bytes, and check its size.

        A handler that returns bytes has already applied its own limit, which can be higher.
        """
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
    """Run the steps on the event loop, and return their result.

    After each `STEP_SECONDS` of work, sleep for as long as this work has taken, but at most 20 ms.
    So other tasks and threads get half of the time. Yielding for one iteration of the event loop
    would not be sufficient, because a concurrent write needs dozens of iterations.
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
    """A context manager around each write, which lets concurrent writes start together.

    `grpc.aio` needs several iterations of the event loop to accept one call, and Raft starts a
    round in the same time. Without a delay, each write would have its own messages and its own
    sync.

    A write starts at once if no other write is running or waiting. Otherwise it joins the waiting
    batch. The batch starts when the running writes have ended and no write has arrived since the
    last check, but after about 40 ms at the latest.
    """

    def __init__(self) -> None:
        #: The number of writes inside their block.
        self._running = 0
        #: The number of all writes so far. `_check` notices new writes by its growth.
        self._arrivals = 0
        #: Starts the waiting writes. None if no batch is waiting.
        self._batch: asyncio.Event | None = None
        #: Is set at the end of the latest `throttle`.
        self._throttled: asyncio.Event | None = None

    def throttle(self) -> None:
        """Hold new writes for `_THROTTLE_TIME`, so that late renewals of leases can catch up.

        A write waits for only one such period, so continued calls cannot block it forever.
        """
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
        """Start `batch`, or check again after `_INTERVAL`.

        `arrivals` is the value of `_arrivals` at the last check, and `checks` is the number of
        remaining checks.
        """
        if checks and (self._running or self._arrivals > arrivals):
            loop = asyncio.get_running_loop()
            loop.call_later(_INTERVAL, self._check, batch, self._arrivals, checks - 1)
        else:
            self._batch = None
            batch.set()
