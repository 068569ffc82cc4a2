"""The requests, results and errors of `KeyValueStore`. They have the meaning of etcd's v3 API.

A range of keys consists of `key` and `end`. An empty `end` means only `key`. `ALL` means all keys
from `key` on. Otherwise the range has the keys from `key` up to, but not including, `end`.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from raftify.errors import Rejected

ALL: Final = b"\0"
MAX_REQUEST_BYTES: Final = 3 << 19
#: Levels of transactions. With more, the recursion limit of a member could decide the result.
MAX_TXN_DEPTH: Final = 30


def prefix_end(prefix: bytes) -> bytes:
    """Return the `end` of the range of all keys that begin with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else ALL


def in_range(candidate: bytes, key: bytes, end: bytes) -> bool:
    return key <= candidate and (end == ALL or candidate < end) if end else candidate == key


class StoreError(Rejected):
    """The store rejected a request. Clients of etcd compare the message, so it is that of etcd."""


class InvalidRequest(StoreError):
    pass


class ResultTooLarge(InvalidRequest):
    pass


class OutOfRange(StoreError):
    pass


class RevisionCompacted(OutOfRange):
    """`revision` is the oldest one that can be read or watched."""

    def __init__(self, revision: int) -> None:
        super().__init__("mvcc: required revision has been compacted")
        self.revision = revision


class LeaseNotFound(StoreError):
    pass


class LeaseExists(StoreError):
    pass


class StoredKey(NamedTuple):
    """A key with its value. `version` counts its writes; it is 0 if the key does not exist."""

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class KeyEvent(NamedTuple):
    """A write at `current.mod_revision`. It is a deletion if `current.version` is 0."""

    current: StoredKey
    previous: StoredKey | None


class EventPage(NamedTuple):
    """All requested events up to `revision`. With `has_more`, the store has a later revision.

    `size` counts the bytes of their keys and values.
    """

    events: list[KeyEvent]
    revision: int
    size: int
    has_more: bool


class Range(NamedTuple):
    """Reads keys. 0 means no limit, no bound, or the current revision. Bounds are inclusive."""

    key: bytes
    end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_by: Literal["key", "version", "create_revision", "mod_revision", "value"] = "key"
    descending: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class Put(NamedTuple):
    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRange(NamedTuple):
    key: bytes
    end: bytes = b""
    prev_kv: bool = False


class Compare(NamedTuple):
    """A condition for each key in a range. `operand` is bytes only for the target "value"."""

    key: bytes
    target: Literal["version", "create_revision", "mod_revision", "value", "lease"]
    operator: Literal["==", ">", "<", "!="]
    operand: int | bytes
    end: bytes = b""


class TxnOp(NamedTuple):
    """An operation of a transaction. Exactly one field is set."""

    range: Range | None = None
    put: Put | None = None
    delete: DeleteRange | None = None
    txn: Txn | None = None


class Txn(NamedTuple):
    """Runs `success` if all conditions hold, else `failure`. All writes have one revision."""

    compare: tuple[Compare, ...] = ()
    success: tuple[TxnOp, ...] = ()
    failure: tuple[TxnOp, ...] = ()

    @property
    def is_read_only(self) -> bool:
        operations = self.success + self.failure
        return all(op.range or (op.txn and op.txn.is_read_only) for op in operations)

    @property
    def is_too_deep(self) -> bool:
        level = [self]
        for _ in range(MAX_TXN_DEPTH):
            level = [op.txn for txn in level for op in txn.success + txn.failure if op.txn]
            if not level:
                return False
        return True


class OpResult(NamedTuple):
    """The result of any operation.

    Attributes:
        revision: that of the store after the operation.
        kvs: the keys of a `Range`, or the previous values if `prev_kv` was set.
        total: the number of keys in the range, before bounds and limit; or of deleted keys.
        has_more: the limit of a `Range` has removed keys.
        succeeded, results: of a `Txn`.
    """

    revision: int
    kvs: tuple[StoredKey, ...] = ()
    total: int = 0
    has_more: bool = False
    succeeded: bool = False
    results: tuple[OpResult, ...] = ()


class LeaseInfo(NamedTuple):
    """A lease at the store's `revision`. `ttl` and `remaining` are seconds."""

    revision: int
    id: int
    ttl: float
    remaining: float
    keys: tuple[bytes, ...] = ()


#: Maximum number of conditions, and of operations in a branch, with those of inner transactions.
_MAX_OPERATIONS: Final = 128


def _inner_size(txn: Txn) -> int:
    inner = [_inner_size(op.txn) for op in txn.success + txn.failure if op.txn]
    return sum(map(len, txn)) + sum(inner)


def _size(txn: Txn) -> int:
    branches = (sum(1 + (_inner_size(op.txn) if op.txn else 0) for op in ops) for ops in txn[1:])
    return max(len(txn.compare), *branches)


def check_size(txn: Txn) -> None:
    if _size(txn) > _MAX_OPERATIONS:
        raise InvalidRequest("too many operations in txn request")


def validate(txn: Txn) -> tuple[set[bytes], list[DeleteRange]]:
    """Raise InvalidRequest if `txn` is invalid in any state. Return what it can put and delete."""
    check_size(txn)
    for compare in txn.compare:
        validate_key(compare.key)
        if isinstance(compare.operand, bytes) != (compare.target == "value"):
            raise InvalidRequest("the operand of a condition does not match its target")
    success, failure = (_validate_branch(branch) for branch in (txn.success, txn.failure))
    return success[0] | failure[0], success[1] + failure[1]


def _validate_branch(branch: tuple[TxnOp, ...]) -> tuple[set[bytes], list[DeleteRange]]:
    puts = set[bytes]()
    deletes = list[DeleteRange]()
    for op in branch:
        if op.count(None) != len(op) - 1:
            raise InvalidRequest("key not found")
        own_puts, own_deletes = validate(op.txn) if op.txn else (set(), [])
        if op.put:
            validate_put(op.put)
            own_puts.add(op.put.key)
        elif op.delete:
            validate_key(op.delete.key)
            own_deletes.append(op.delete)
        elif op.range:
            validate_key(op.range.key)
        if puts & own_puts or _overlap(puts, own_deletes) or _overlap(own_puts, deletes):
            raise InvalidRequest("duplicate key given in txn request")
        puts |= own_puts
        deletes += own_deletes
    return puts, deletes


def _overlap(keys: set[bytes], deletes: list[DeleteRange]) -> bool:
    return any(in_range(key, delete.key, delete.end) for delete in deletes for key in keys)


def validate_key(key: bytes) -> None:
    if not key:
        raise InvalidRequest("key is not provided")


def validate_put(put: Put) -> None:
    validate_key(put.key)
    if put.ignore_value and put.value:
        raise InvalidRequest("value is provided")
    if put.ignore_lease and put.lease:
        raise InvalidRequest("lease is provided")
    if len(put.key) + len(put.value) > MAX_REQUEST_BYTES:
        raise InvalidRequest("request is too large")
