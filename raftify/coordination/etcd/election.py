"""The services Lock and Election, with the keys of the `concurrency` package of etcd's Go client.

Each candidate has the key NAME/LEASE. The oldest key holds the lock.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.etcd.call import EtcdCall
from raftify.coordination.etcd.responses import key_value
from raftify.coordination.store.callers import MemberCaller
from raftify.coordination.store.key_values import KeyValueStore
from raftify.coordination.store.operations import (
    Compare,
    DeleteRange,
    InvalidRequest,
    OpResult,
    Put,
    Range,
    RevisionCompacted,
    StoredKey,
    Txn,
    TxnOp,
)
from raftify.coordination.store.watches import WatchHub
from raftify.errors import RaftifyError
from raftify.raft.transport.services import StatusCode, StatusError

#: Seconds of the lease for a request without one, as in etcd.
_DEFAULT_TTL: Final = 60.0
#: A call that waits keeps several copies of its name and its value.
_MAX_WAITING_BYTES: Final = 16 << 10


def _check_size(name: bytes, value: bytes = b"") -> None:
    if len(name) + len(value) > _MAX_WAITING_BYTES:
        raise InvalidRequest(
            f"the name and the value of a lock or an election exceed {_MAX_WAITING_BYTES} bytes"
        )


def _oldest(name: bytes) -> Range:
    return Range(name + b"/", name + b"0", limit=1, sort_by="create_revision")


async def _acquire(call: EtcdCall, name: bytes, lease: int, value: bytes) -> tuple[StoredKey, int]:
    """Return the caller's key and a revision at which it is the oldest. A failure deletes it."""
    node = call.writer()
    _check_size(name, value)
    lease = lease or (await node.call(KeyValueStore.grant, _DEFAULT_TTL)).id
    key = b"%s/%x" % (name, lease)
    reads = (TxnOp(each._replace(keys_only=True)) for each in (Range(key), _oldest(name)))
    steps = TxnOp(put=Put(key, value, lease)), *reads
    adding = asyncio.create_task(node.call(KeyValueStore.txn, Txn(success=steps)))
    try:
        await asyncio.wait([adding])  # a cancellation must not lose the result
        own, holder = (result.kvs[0] for result in adding.result().results[1:])
        return own, own.mod_revision if own == holder else await _wait_for_turn(call, name, own)
    except BaseException:
        with suppress(RaftifyError):  # the key then ends with its lease
            own, holder = (result.kvs[0] for result in (await adding).results[1:])
            if own != holder or own.version == 1:  # otherwise an earlier call has the lock
                # A repeated call writes the key again, and must keep it.
                unchanged = Compare(key, "mod_revision", "==", own.mod_revision)
                delete = (TxnOp(delete=DeleteRange(key)),)
                if own.version > 1:  # the earlier call can have got the lock since
                    first = own.create_revision - 1
                    is_oldest = Compare(name + b"/", "create_revision", ">", first, name + b"0")
                    delete = (TxnOp(txn=Txn((is_oldest,), (), delete)),)
                removal = Txn((unchanged,), delete)
                await node.call(KeyValueStore.txn, removal)
        raise


async def _wait_for_turn(call: EtcdCall, name: bytes, own: StoredKey) -> int:
    older = _oldest(name)._replace(
        keys_only=True, descending=True, max_create_revision=own.create_revision - 1
    )
    exists = Compare(own.key, "create_revision", "==", own.create_revision)
    question = Txn((exists,), (TxnOp(range=older),))
    while (result := await call.member.node.read(KeyValueStore.read_txn, question)).succeeded:
        if not result.results[0].kvs:
            return result.revision
        async with asyncio.TaskGroup() as tasks:
            changes = [
                tasks.create_task(_wait_for_change(call.member.hub, kv.key, result.revision))
                for kv in (own, *result.results[0].kvs)
            ]
            await asyncio.wait(changes, return_when=asyncio.FIRST_COMPLETED)
            for change in changes:
                change.cancel()
    raise StatusError(StatusCode.UNKNOWN, "mutex: session is expired")


async def _wait_for_change(hub: WatchHub, key: bytes, revision: int) -> None:
    with suppress(RevisionCompacted), hub.watch(key, b"", revision + 1) as watch:
        await watch.next()


async def lock(call: EtcdCall, request: pb.LockRequest) -> pb.LockResponse:
    own, revision = await _acquire(call, request.name, request.lease, b"")
    return pb.LockResponse(header=call.header(revision), key=own.key)


async def unlock(call: EtcdCall, request: pb.UnlockRequest) -> pb.UnlockResponse:
    result = await call.writer().call(KeyValueStore.delete, DeleteRange(request.key))
    return pb.UnlockResponse(header=call.header(result.revision))


async def campaign(call: EtcdCall, request: pb.CampaignRequest) -> pb.CampaignResponse:
    own, revision = await _acquire(call, request.name, request.lease, request.value)
    key = pb.LeaderKey(name=request.name, key=own.key, rev=own.create_revision, lease=own.lease)
    return pb.CampaignResponse(header=call.header(revision), leader=key)


async def _as_leader(call: EtcdCall, key: pb.LeaderKey, op: TxnOp) -> OpResult:
    node = call.writer()
    if not key.key:
        raise StatusError(StatusCode.UNKNOWN, '"leader" field must be provided')
    exists = Compare(key.key, "create_revision", "==", key.rev)
    return await node.call(KeyValueStore.txn, Txn((exists,), (op,)))


async def proclaim(call: EtcdCall, request: pb.ProclaimRequest) -> pb.ProclaimResponse:
    put = Put(request.leader.key, request.value, ignore_lease=True)
    result = await _as_leader(call, request.leader, TxnOp(put=put))
    if not result.succeeded:
        raise StatusError(StatusCode.UNKNOWN, "election: not leader")
    return pb.ProclaimResponse(header=call.header(result.revision))


async def resign(call: EtcdCall, request: pb.ResignRequest) -> pb.ResignResponse:
    result = await _as_leader(call, request.leader, TxnOp(delete=DeleteRange(request.leader.key)))
    return pb.ResignResponse(header=call.header(result.revision))


async def leader(call: EtcdCall, request: pb.LeaderRequest) -> pb.LeaderResponse:
    result = await call.member.node.read(KeyValueStore.range, _oldest(request.name))
    if not result.kvs:
        raise StatusError(StatusCode.UNKNOWN, "election: no leader")
    return pb.LeaderResponse(header=call.header(result.revision), kv=key_value(result.kvs[0]))


async def observe(call: EtcdCall, request: pb.LeaderRequest) -> None:
    """Send each leader and value. After a compaction, continue with the current one."""
    _check_size(request.name)
    member = call.member
    oldest = _oldest(request.name)
    current: tuple[StoredKey, ...] = ()

    async def report(node: MemberCaller, revision: int) -> int:
        nonlocal current
        await call.context.wait_for_room()
        result = await node.read(KeyValueStore.range, oldest._replace(revision=revision))
        is_new = result.kvs != current
        current = result.kvs
        revision = revision or result.revision
        if current and is_new:
            await call.send(
                pb.LeaderResponse(header=call.header(revision), kv=key_value(current[0]))
            )
        return revision

    while True:
        watching = member.hub.watch(oldest.key, oldest.end, await report(member.node, 0) + 1)
        with suppress(RevisionCompacted), watching as watch:
            while True:
                await watch.wait()
                await watch.fill()
                for key, revision in ((kv.key, kv.mod_revision) for kv, _ in watch.drain()):
                    if not current or key == current[0].key:
                        await report(member.local, revision)
