"""The gRPC services Lock and Election of etcd.

They use the same keys as the package `concurrency` of etcd's Go client, and as `Cluster.lock`, so
all three exclude each other. Each *contender*, a holder or a waiter, has the key NAME/LEASE, with
the id of its lease in hex. A request without a lease gets one of 60 s, which the member does not
renew. The key with the lowest `create_revision` among all keys that begin with NAME/ holds the
lock. As in etcd, this includes the keys of a lock NAME/OTHER.
An election is a lock whose key has a value, and its holder is the election's leader, not that
of Raft.

A Lock or Campaign call responds only when its key is the oldest. Example: three keys were created
at the revisions 7, 8 and 9. The call of key 9 watches key 8 and its own key. After each change, it
reads again. It responds when no older key exists, and fails if its own key was deleted.

A client can repeat a call with the same lease, for example after a lost connection. The second call
writes the same key, which keeps its position.

Unlock and Resign delete the key, and Proclaim changes its value. Resign and Proclaim check only
that the caller's key still exists, not that it is the oldest. Leader returns the oldest key, and
Observe sends each new leader or value.

Invariants:

- A call that fails or is cancelled deletes its key, so that the key does not block the later
  contenders. If the deletion fails, the key stays until its lease ends, and the call reports an
  unknown outcome.
- The call keeps the key instead if an earlier call with the same lease holds the lock with it, or
  if a later call has written it again.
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
from raftify.errors import OutcomeUnknown, RaftifyError
from raftify.raft.transport.services import StatusCode, StatusError

#: The TTL in seconds of the lease that is granted for a request without a lease, as in etcd.
_DEFAULT_TTL: Final = 60.0
#: The limit for the name and the value together. A call can wait for any time, and keeps several
#: copies of them in memory.
_MAX_WAITING_BYTES: Final = 16 << 10


def _check_size(name: bytes, value: bytes = b"") -> None:
    if len(name) + len(value) > _MAX_WAITING_BYTES:
        raise InvalidRequest(
            f"the name and the value of a lock or an election exceed {_MAX_WAITING_BYTES} bytes"
        )


def _oldest(name: bytes) -> Range:
    """Return the request for the oldest key below `name/`. The byte after "/" is "0"."""
    return Range(name + b"/", name + b"0", limit=1, sort_by="create_revision")


async def _acquire(call: EtcdCall, name: bytes, lease: int, value: bytes) -> tuple[StoredKey, int]:
    """Write the key of a contender, and wait until it holds the lock.

    Return this key, and a revision at which it is the oldest.
    """
    node = call.writer()
    _check_size(name, value)
    lease = lease or (await node.call(KeyValueStore.grant, _DEFAULT_TTL)).id
    key = b"%s/%x" % (name, lease)
    reads = (TxnOp(each._replace(keys_only=True)) for each in (Range(key), _oldest(name)))
    steps = TxnOp(put=Put(key, value, lease)), *reads
    adding = asyncio.create_task(node.call(KeyValueStore.txn, Txn(success=steps)))
    try:
        # The write is a separate task, because the cleanup needs its result after a cancellation.
        await asyncio.wait([adding])
        own, holder = (result.kvs[0] for result in adding.result().results[1:])
        return own, own.mod_revision if own == holder else await _wait_for_predecessors(
            call, name, own
        )
    except BaseException as error:
        with suppress(RaftifyError):
            await adding
        if not adding.exception():
            try:
                await _withdraw(node, name, adding.result())
            except RaftifyError:
                # The key ends with its lease. A status such as "no leader" would hide that.
                if isinstance(error, Exception) and not isinstance(error, StatusError):
                    raise OutcomeUnknown("the key of the failed call may still exist") from error
        raise


async def _withdraw(node: MemberCaller, name: bytes, added: OpResult) -> None:
    """Delete the key that a failed call has written, unless another call needs it."""
    own, holder = (result.kvs[0] for result in added.results[1:])
    # If the key existed and held the lock before this call, an earlier call has the lock.
    if own == holder and own.version > 1:
        return
    # If a later call with this lease has written the key again, that call needs it.
    unchanged = Compare(own.key, "mod_revision", "==", own.mod_revision)
    delete = (TxnOp(delete=DeleteRange(own.key)),)
    # An earlier call has created the key, and may have got the lock meanwhile. So delete the key
    # only if an older one exists.
    if own.version > 1:
        first = own.create_revision - 1
        is_oldest = Compare(name + b"/", "create_revision", ">", first, name + b"0")
        delete = (TxnOp(txn=Txn((is_oldest,), (), delete)),)
    await node.call(KeyValueStore.txn, Txn((unchanged,), delete))


async def _wait_for_predecessors(call: EtcdCall, name: bytes, own: StoredKey) -> int:
    """Wait until `own` is the oldest key of the lock, and return the revision of that read.

    Raises etcd's status for an expired session if `own` is deleted first.
    """
    # The newest of the older keys. Watching only this key wakes one waiter for each release.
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
    """Wait for an event of `key` after `revision`. Also return if that revision is compacted."""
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
    """Run `op` only if the key that Campaign has returned was not deleted since then."""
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
    """Send the current leader, and then each new leader or value.

    Nothing is sent while there is no leader. After a compaction, continue with the current leader.
    """
    _check_size(request.name)
    member = call.member
    oldest = _oldest(request.name)
    current: tuple[StoredKey, ...] = ()

    async def report(node: MemberCaller, revision: int) -> int:
        """Send the leader at `revision` if it has changed, and return the revision of the read.

        0 means the current revision.
        """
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
                    # While there is a leader, only a change of its key can change the result.
                    if not current or key == current[0].key:
                        await report(member.local, revision)
