"""Converts the store's results to etcd's responses, and encodes the large ones in steps.

Building one protobuf message with 50,000 keys would block the event loop, and would copy all keys
once more. But the concatenation of two encoded messages is a valid message, with the repeated
fields of both. So a `write_*` function is a generator (`Steps`), and its caller can pause at each
`yield`. It first writes a message with the header to a buffer. Each further step appends a message
with a part of the items. For example, a range of 1,000 small keys becomes a header and about four
messages of keys. The client decodes them as one response. Only the keys of ranges and leases, and
the list of all leases, are split in this way. The result of a put or a deletion is built at once,
also with its previous values.

The results of a transaction are nested messages, which need their length before their content.
`_field` reserves space for this length, and fills it in afterwards.

The items of a repeated field stay adjacent, and no other field is written twice, because
`json_mapping.json_parts` requires this.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from io import BytesIO
from typing import Final, TypeVar

from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.store.operations import LeaseInfo, OpResult, StoredKey, Txn
from raftify.coordination.store.steps import Steps, batches

T = TypeVar("T")
#: Returns the header for a revision.
Header = Callable[[int], pb.ResponseHeader]

#: A step ends with the item that exceeds this size. Each item counts with `_ITEM_BYTES` more, so
#: that a step also has a limited number of small items.
_STEP_BYTES: Final = 256 << 10
_ITEM_BYTES: Final = 1024
#: The size of the longest varint for the length of a field.
_LENGTH_BYTES: Final = 5


def key_value(kv: StoredKey) -> pb.KeyValue:
    return pb.KeyValue(
        key=kv.key, value=kv.value, create_revision=kv.create_revision,
        mod_revision=kv.mod_revision, version=kv.version, lease=kv.lease,
    )  # fmt: skip


def put_response(result: OpResult, header: pb.ResponseHeader) -> pb.PutResponse:
    return pb.PutResponse(header=header, prev_kv=key_value(result.kvs[0]) if result.kvs else None)


def delete_response(result: OpResult, header: pb.ResponseHeader) -> pb.DeleteRangeResponse:
    kvs = map(key_value, result.kvs)
    return pb.DeleteRangeResponse(header=header, deleted=result.total, prev_kvs=kvs)


def write_range(out: BytesIO, result: OpResult, header: Header) -> Steps[None]:
    head = pb.RangeResponse(
        header=header(result.revision), more=result.has_more, count=result.total
    )
    out.write(head.SerializeToString())
    for kvs in _parts(result.kvs, lambda kv: len(kv.key) + len(kv.value)):
        out.write(pb.RangeResponse(kvs=map(key_value, kvs)).SerializeToString())
        yield


def write_txn(request: Txn, out: BytesIO, result: OpResult, header: Header) -> Steps[None]:
    """Encode the result of a transaction. `request` tells the kind of each operation's result."""
    head = pb.TxnResponse(header=header(result.revision), succeeded=result.succeeded)
    out.write(head.SerializeToString())
    branch = request.success if result.succeeded else request.failure
    for op, own in zip(branch, result.results, strict=True):
        if op.range or op.txn:
            with _field(out, pb.TxnResponse.RESPONSES_FIELD_NUMBER):
                if op.txn:
                    with _field(out, pb.ResponseOp.RESPONSE_TXN_FIELD_NUMBER):
                        yield from write_txn(op.txn, out, own, lambda _: pb.ResponseHeader())
                else:
                    with _field(out, pb.ResponseOp.RESPONSE_RANGE_FIELD_NUMBER):
                        yield from write_range(out, own, _inner_header)
            continue
        if op.put:
            response = pb.ResponseOp(response_put=put_response(own, _inner_header(own.revision)))
        else:
            deleted = delete_response(own, _inner_header(own.revision))
            response = pb.ResponseOp(response_delete_range=deleted)
        out.write(pb.TxnResponse(responses=[response]).SerializeToString())


def write_lease(out: BytesIO, lease: LeaseInfo, header: Header) -> Steps[None]:
    # The store's clock shows the time of the last entry, so less time remains than it reports.
    # Round down to the next lower second. As in etcd, the result is then below the granted TTL.
    remaining = max(math.ceil(min(lease.remaining, lease.ttl)) - 1, 0)
    head = pb.LeaseTimeToLiveResponse(
        header=header(lease.revision), ID=lease.id, TTL=remaining, grantedTTL=math.ceil(lease.ttl)
    )
    out.write(head.SerializeToString())
    for keys in _parts(lease.keys, len):
        out.write(pb.LeaseTimeToLiveResponse(keys=keys).SerializeToString())
        yield


def write_lease_ids(out: BytesIO, result: tuple[int, list[int]], header: Header) -> Steps[None]:
    out.write(pb.LeaseLeasesResponse(header=header(result[0])).SerializeToString())
    for ids in batches(result[1]):
        leases = (pb.LeaseStatus(ID=lease_id) for lease_id in ids)
        out.write(pb.LeaseLeasesResponse(leases=leases).SerializeToString())
        yield


def _inner_header(revision: int) -> pb.ResponseHeader:
    """Return the header of an operation in a transaction. As in etcd, it has only a revision."""
    return pb.ResponseHeader(revision=revision)


def _parts(items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Split the items into lists for one step each."""
    part, size = list[T](), 0
    for item in items:
        part.append(item)
        if (size := size + size_of(item) + _ITEM_BYTES) > _STEP_BYTES:
            yield part
            part, size = [], 0
    if part:
        yield part


@contextmanager
def _field(out: BytesIO, number: int) -> Iterator[None]:
    """Turn the bytes that the block writes into a nested message in the field `number`.

    The tag and the length precede the content, but the length is known only afterwards. So five
    bytes are reserved for it. Small content is then moved, so that the length has its shortest
    form. Moving large content would take too long, so its length keeps all five bytes, which
    protobuf permits. `number` must be below 16, so that the tag has one byte.
    """
    out.write(bytes([number << 3 | 2]) + bytes(_LENGTH_BYTES))
    start = out.tell()
    yield
    size = out.tell() - start
    width = _LENGTH_BYTES
    moved = b""
    if size <= _STEP_BYTES:
        out.seek(start)
        width = max((size.bit_length() + 6) // 7, 1)
        moved = out.read()
        out.truncate(start - _LENGTH_BYTES)
    out.seek(start - _LENGTH_BYTES)
    # The length as a varint of `width` bytes: seven bits in each, and 0x80 in all but the last.
    out.write(bytes(size >> 7 * i & 0x7F | 0x80 * (i < width - 1) for i in range(width)) + moved)
    out.seek(0, 2)
