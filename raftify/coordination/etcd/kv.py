"""The gRPC services KV and Lease of etcd.

Most handlers convert their request to an operation of the store, run it as one command or one read,
and convert the result. A transaction without a write in either branch is a read, and needs no log
entry. `call.py` limits the reads and batches the writes. As in etcd, a lease has a TTL of at least
2 s, and the renewal of an unknown lease returns the TTL 0 instead of an error.

`keep_alive` is more complex. Each renewal is a log entry, and one stream can carry thousands of
leases. The Go client repeats each unanswered request twice per second. If the member answered every
repetition, a short delay would create more requests, and the backlog would grow until the leases
expire. So a stream renews up to 512 leases at a time, and responds in the order of the requests.
While 16 or more of its leases wait, it has a *backlog*, and these rules apply:

- A request for a lease that already waits is dropped. Example: 1,000 leases wait, and the client
  repeats all requests. The member still renews each lease once, and sends 1,000 responses.
- Before each batch, the stream reads the requests that have arrived, for at most 0.5 s. So the
  repetitions are dropped while their leases still wait.
- A dropped request makes the member hold the puts, deletions and other batched writes of all etcd
  clients for up to a second (`WriteBatcher.throttle`). A stream receives only one request in each
  iteration of the event loop, and these writes would make the iterations slow.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import Any, Final

from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd import responses
from raftify.coordination.etcd.call import EtcdCall
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.operations import (
    MAX_TXN_DEPTH,
    Compare,
    DeleteRange,
    InvalidRequest,
    LeaseNotFound,
    Put,
    Range,
    Txn,
    TxnOp,
    check_size,
)
from raftify.coordination.store.steps import finish

#: The values of the protobuf enums SortTarget, CompareTarget and CompareResult, by their number.
_SORT_TARGETS: Final = ("key", "version", "create_revision", "mod_revision", "value")
_TARGETS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
_OPERATORS: Final = ("==", ">", "<", "!=")
#: The shortest TTL in seconds, as in etcd. A request for less gets this TTL.
_MIN_TTL: Final = 2
#: The maximum number of renewals in one batch of a stream.
_MAX_RENEWALS: Final = 512
#: The maximum number of requests in the queue of a stream. The stream then stops reading.
_MAX_WAITING: Final = 10_000
#: From this number of waiting leases on, a stream has a backlog.
_BACKLOG: Final = 16
#: The memory with which a waiting request counts for its client's share. A running renewal needs
#: more, but there are few of them.
_WAITING_BYTES: Final = 2048
#: Seconds without a request after which a stream with a backlog has read all available requests.
_PAUSE: Final = 0.01
#: The longest wait for such a pause, in seconds.
_MAX_READ_TIME: Final = 0.5


def _option(values: Sequence[object], number: int, what: str) -> Any:
    """Return the value for the number of an enum. protobuf also accepts undefined numbers."""
    if not 0 <= number < len(values):
        raise InvalidRequest(f"invalid {what} option")
    return values[number]


def _range(request: pb.RangeRequest) -> Range:
    return Range(
        request.key, request.range_end, request.limit, request.revision,
        _option(_SORT_TARGETS, request.sort_target, "sort"),
        _option((False, False, True), request.sort_order, "sort"),
        request.keys_only, request.count_only, request.min_mod_revision, request.max_mod_revision,
        request.min_create_revision, request.max_create_revision,
    )  # fmt: skip


def _put(put: pb.PutRequest) -> Put:
    return Put(put.key, put.value, put.lease, put.prev_kv, put.ignore_value, put.ignore_lease)


def _delete(request: pb.DeleteRangeRequest) -> DeleteRange:
    return DeleteRange(request.key, request.range_end, request.prev_kv)


def _compare(compare: pb.Compare) -> Compare:
    target = _option(_TARGETS, compare.target, "compare")
    operator = _option(_OPERATORS, compare.result, "compare")
    return Compare(compare.key, target, operator, getattr(compare, target), compare.range_end)


def _txn(request: pb.TxnRequest, depth: int = 1) -> Txn:
    if depth > MAX_TXN_DEPTH:
        raise InvalidRequest(f"a txn can have at most {MAX_TXN_DEPTH} levels: use fewer inner txns")
    branches = (
        tuple(_operation(op, depth) for op in ops) for ops in (request.success, request.failure)
    )
    return Txn(tuple(map(_compare, request.compare)), *branches)


def _operation(op: pb.RequestOp, depth: int) -> TxnOp:
    match op.WhichOneof("request"):
        case "request_range":
            return TxnOp(range=_range(op.request_range))
        case "request_put":
            return TxnOp(put=_put(op.request_put))
        case "request_delete_range":
            return TxnOp(delete=_delete(op.request_delete_range))
        case "request_txn":
            return TxnOp(txn=_txn(op.request_txn, depth + 1))
    raise InvalidRequest("key not found")


async def read_range(call: EtcdCall, request: pb.RangeRequest) -> bytes:
    wanted = _range(request)
    return await call.read(
        lambda store, size: store.select_range(wanted, size),
        responses.write_range,
        is_stale=request.serializable,
    )


async def put(call: EtcdCall, request: pb.PutRequest) -> pb.PutResponse:
    async with call.batched_writer() as node:
        result = await node.call(KeyValueStore.put, _put(request))
    return responses.put_response(result, call.header(result.revision))


async def delete_range(call: EtcdCall, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
    async with call.batched_writer() as node:
        result = await node.call(KeyValueStore.delete, _delete(request))
    return responses.delete_response(result, call.header(result.revision))


async def txn(call: EtcdCall, request: pb.TxnRequest) -> bytes:
    wanted = _txn(request)
    write = partial(responses.write_txn, wanted)
    if wanted.is_read_only:
        # The read can be stale only if all operations are ranges with `serializable`.
        flags = {op.request_range.serializable for op in (*request.success, *request.failure)}
        return await call.read(
            lambda store, size: store.select_txn(wanted, size), write, is_stale=flags == {True}
        )
    async with call.batched_writer() as node:
        # The store checks this, too. But a much larger transaction exceeds `MAX_VALUES`, and would
        # be rejected without etcd's error text.
        check_size(wanted)
        result = await node.call(KeyValueStore.txn, wanted)
    # Encode without pauses. No limit counts this result before it is encoded, so many paused calls
    # could fill the memory.
    finish(write(out := BytesIO(), result, call.header))
    return out.getvalue()


async def compact(call: EtcdCall, request: pb.CompactionRequest) -> pb.CompactionResponse:
    revision = await call.writer().call(KeyValueStore.compact, request.revision)
    return pb.CompactionResponse(header=call.header(revision))


async def grant(call: EtcdCall, request: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
    ttl = max(request.TTL, _MIN_TTL)
    async with call.batched_writer() as node:
        lease = await node.call(KeyValueStore.grant, float(ttl), request.ID)
    return pb.LeaseGrantResponse(header=call.header(lease.revision), ID=lease.id, TTL=ttl)


async def revoke(call: EtcdCall, request: pb.LeaseRevokeRequest) -> pb.LeaseRevokeResponse:
    async with call.batched_writer() as node:
        revision = await node.call(KeyValueStore.revoke, request.ID)
    return pb.LeaseRevokeResponse(header=call.header(revision))


async def keep_alive(call: EtcdCall, _: object) -> None:
    """Serve a LeaseKeepAlive stream. The module's docstring explains the rules for a backlog."""
    # Reject a read-only client now, so that it cannot use `throttle` to delay writes.
    call.writer()
    # The ids that wait for a batch, in the order of their requests.
    requests = asyncio.Queue[int](_MAX_WAITING)
    # The number of requests without a response, for each lease.
    waiting = Counter[int]()
    received = asyncio.Event()

    async def start(lease_id: int) -> asyncio.Task[pb.LeaseKeepAliveResponse]:
        """Start a renewal as soon as the client may have one more concurrent write."""
        # Acquire the semaphore here, not in each task. Cancelling many waiters of a semaphore takes
        # quadratic time.
        await call.context.yield_to_new_calls()
        await call.context.writes.acquire()
        renewal = tasks.create_task(_renew(call, lease_id))
        renewal.add_done_callback(lambda _: call.context.writes.release())
        return renewal

    async def respond() -> None:
        """Renew one batch after another, and send the responses in order."""
        while True:
            ids = [await requests.get()]
            if len(waiting) >= _BACKLOG:
                await _wait_for_pause(received)
            ids += [requests.get_nowait() for _ in range(min(requests.qsize(), _MAX_RENEWALS - 1))]
            for renewal in [await start(lease_id) for lease_id in ids]:
                await call.send(response := await renewal)
                waiting[response.ID] -= 1
                if not waiting[response.ID]:
                    del waiting[response.ID]
                requests.task_done()
                call.context.keep(-_WAITING_BYTES)

    async with asyncio.TaskGroup() as tasks:
        responding = tasks.create_task(respond())
        while request := await call.receive():
            received.set()
            if request.ID not in waiting or len(waiting) < _BACKLOG:
                waiting[request.ID] += 1
                call.context.keep(_WAITING_BYTES)
                await requests.put(request.ID)
                if requests.qsize() > _BACKLOG and call.context.holds_much():
                    # Wait only for this stream. The caller's unread watches can hold its share for
                    # longer than a TTL.
                    await requests.join()
            else:
                call.member.batcher.throttle()
        await requests.join()
        responding.cancel()


async def _wait_for_pause(received: asyncio.Event) -> None:
    """Wait until no request has arrived for `_PAUSE`, but at most for `_MAX_READ_TIME`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_MAX_READ_TIME):
            while received.is_set():
                received.clear()
                await asyncio.sleep(_PAUSE)


async def _renew(call: EtcdCall, lease_id: int) -> pb.LeaseKeepAliveResponse:
    """Renew a lease. As in etcd, an unknown lease gets the TTL 0, and the stream stays open."""
    try:
        lease = await call.writer().call(KeyValueStore.renew, lease_id)
    except LeaseNotFound:
        # Read the revision directly, not with `local_header`. Reads run one at a time, so many
        # requests for unknown leases would delay all other reads.
        revision = call.member.node.raft.state_machine().state.revision
        return pb.LeaseKeepAliveResponse(header=call.header(revision), ID=lease_id, TTL=0)
    header = call.header(lease.revision)
    return pb.LeaseKeepAliveResponse(header=header, ID=lease_id, TTL=max(int(lease.ttl), 1))


async def time_to_live(
    call: EtcdCall, request: pb.LeaseTimeToLiveRequest
) -> bytes | pb.LeaseTimeToLiveResponse:
    try:
        return await call.read(
            lambda store, size: store.select_lease(request.ID, size, with_keys=request.keys),
            responses.write_lease,
        )
    except LeaseNotFound:
        return pb.LeaseTimeToLiveResponse(header=await call.local_header(), ID=request.ID, TTL=-1)


async def leases(call: EtcdCall, _: object) -> bytes:
    return await call.read(KeyValueStore.select_lease_ids, responses.write_lease_ids)
