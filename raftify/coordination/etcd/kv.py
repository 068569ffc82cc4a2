"""The services KV and Lease."""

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

# In the order of the enums.
_SORT_TARGETS: Final = ("key", "version", "create_revision", "mod_revision", "value")
_TARGETS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
_OPERATORS: Final = ("==", ">", "<", "!=")
#: Seconds, as in etcd.
_MIN_TTL: Final = 2
#: For one stream: concurrent renewals, waiting requests, and waiting leases that are a backlog.
_MAX_RENEWALS: Final = 512
_MAX_WAITING: Final = 10_000
_BACKLOG: Final = 16
#: Memory of a waiting request. The request of a running renewal needs more, but they are fewer.
_WAITING_BYTES: Final = 2048
#: Seconds without a request after which a backlog is complete, and the longest wait for that.
_PAUSE: Final = 0.01
_MAX_READ_TIME: Final = 0.5


def _option(values: Sequence[object], number: int, what: str) -> Any:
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
        flags = {op.request_range.serializable for op in (*request.success, *request.failure)}
        return await call.read(
            lambda store, size: store.select_txn(wanted, size), write, is_stale=flags == {True}
        )
    async with call.batched_writer() as node:
        check_size(wanted)  # a much larger one exceeds the limit of the log's format
        result = await node.call(KeyValueStore.txn, wanted)
    # Without pauses, because no budget counts a result that waits for its encoding.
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
    """Renew leases in batches, and respond in the order of the requests.

    The Go client repeats each unanswered request twice per second, so a backlog would grow until
    the leases end. Therefore, a lease is not added to a backlog that contains it, and all
    available requests are read before the next batch. Such a repetition also delays other writes:
    a stream gets only one request in each iteration of the event loop.
    """
    call.writer()  # a read-only client must not delay writes
    requests = asyncio.Queue[int](_MAX_WAITING)
    waiting = Counter[int]()
    received = asyncio.Event()

    async def start(lease_id: int) -> asyncio.Task[pb.LeaseKeepAliveResponse]:
        # Only the stream waits. Cancelling many waiters of a semaphore takes quadratic time.
        await call.context.yield_to_new_calls()
        await call.context.writes.acquire()
        renewal = tasks.create_task(_renew(call, lease_id))
        renewal.add_done_callback(lambda _: call.context.writes.release())
        return renewal

    async def respond() -> None:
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
                if requests.qsize() > _BACKLOG:
                    await call.context.wait_for_room()
            else:
                call.member.batcher.throttle()
        await requests.join()
        responding.cancel()


async def _wait_for_pause(received: asyncio.Event) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_MAX_READ_TIME):
            while received.is_set():
                received.clear()
                await asyncio.sleep(_PAUSE)


async def _renew(call: EtcdCall, lease_id: int) -> pb.LeaseKeepAliveResponse:
    try:
        lease = await call.writer().call(KeyValueStore.renew, lease_id)
    except LeaseNotFound:
        # Not `local_header`: reads run one at a time, so a flood of these would delay all others.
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
