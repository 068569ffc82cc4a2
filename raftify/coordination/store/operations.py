"""The requests, results and errors of `KeyValueStore`. They have the meaning of etcd's v3 API.

A range of keys consists of `key` and `end`. An empty `end` means only `key`. `ALL` means all keys
from `key` on. Otherwise the range has the keys from `key` up to, but not including, `end`.

The module also has the checks that do not depend on the stored data. `validate` and its helpers
raise InvalidRequest, for example for an empty key, a put of more than 1.5 MiB, too many operations
in a transaction, or a branch that puts a key and also puts or deletes it again. The depth of a
transaction is checked earlier, when it is decoded. `key_values.py` executes the requests.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from raftify.errors import Rejected

#: The `end` of a range without an upper bound.
ALL: Final = b"\0"
#: 1.5 MiB, as in etcd. It limits a request of the etcd API, and each key together with its value.
MAX_REQUEST_BYTES: Final = 3 << 19
#: The maximum nesting of transactions. Without this limit, a deep transaction could succeed on one
#: member, and exceed Python's recursion limit on another.
MAX_TXN_DEPTH: Final = 30


def prefix_end(prefix: bytes) -> bytes:
    """Return the `end` of the range of all keys that begin with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else ALL


def in_range(candidate: bytes, key: bytes, end: bytes) -> bool:
    """Return True if the key `candidate` is in the range of `key` and `end`."""
    return key <= candidate and (end == ALL or candidate < end) if end else candidate == key


class StoreError(Rejected):
    """The store rejected a request, which had no effect.

    Clients of etcd compare the complete message. So an error that etcd also has keeps etcd's text.
    """


class InvalidRequest(StoreError):
    """An argument is invalid, or the request exceeds a limit."""


class ResultTooLarge(InvalidRequest):
    """The result, or the work to find it, exceeds the limit of a `ResultSize`."""


class OutOfRange(StoreError):
    """A revision is not available, or a TTL is too long."""


class RevisionCompacted(OutOfRange):
    """The history no longer has the requested revision. `revision` is the oldest available one."""

    def __init__(self, revision: int) -> None:
        super().__init__("mvcc: required revision has been compacted")
        self.revision = revision


class LeaseNotFound(StoreError):
    """The lease has ended, or has never existed."""


class LeaseExists(StoreError):
    """The id that the client has chosen for a new lease is in use."""


class StoredKey(NamedTuple):
    """A key with its value.

    Attributes:
        create_revision, mod_revision: the revisions of its creation and of its last write.
        version: the number of writes since its creation; 0 if the key does not exist.
        lease: the id of the lease with which the key ends, or 0.
    """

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
    """The events of a range, from a requested revision up to and including `revision`.

    Attributes:
        size: the bytes of their keys, values and previous values.
        has_more: the store has a later revision, so another page follows.
    """

    events: list[KeyEvent]
    revision: int
    size: int
    has_more: bool


class Range(NamedTuple):
    """Reads the keys of a range.

    0 means no limit in `limit`, the current revision in `revision`, and no bound in the last four
    fields. The bounds are inclusive. The limit applies last, after the bounds and the sorting.
    """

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
    """Writes a key.

    Attributes:
        lease: the id of the lease with which the key ends. 0 detaches the key from its lease.
        prev_kv: the result contains the previous value.
        ignore_value, ignore_lease: the key keeps its value or its lease. It must exist.
    """

    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRange(NamedTuple):
    """Deletes the keys of a range. With `prev_kv`, the result contains them."""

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
        """True if neither branch has a write, at any depth."""
        operations = self.success + self.failure
        return all(op.range or (op.txn and op.txn.is_read_only) for op in operations)

    @property
    def is_too_deep(self) -> bool:
        """True if there are more than `MAX_TXN_DEPTH` levels. The check uses no recursion."""
        level = [self]
        for _ in range(MAX_TXN_DEPTH):
            level = [op.txn for txn in level for op in txn.success + txn.failure if op.txn]
            if not level:
                return False
        return True


class OpResult(NamedTuple):
    """The result of any operation.

    Attributes:
        revision: the store's revision after the operation.
        kvs: the keys that a `Range` has found, or the previous values if `prev_kv` was set.
        total: for a `Range`, the number of keys in the range, before bounds and limit apply. For a
            `DeleteRange`, the number of deleted keys.
        has_more: the limit of a `Range` has removed keys from the result.
        succeeded: all conditions of a `Txn` were true.
        results: one result for each operation of the branch that the `Txn` has run.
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
    """Return the number of all conditions and operations in `txn` and its inner transactions."""
    inner = [_inner_size(op.txn) for op in txn.success + txn.failure if op.txn]
    return sum(map(len, txn)) + sum(inner)


def _size(txn: Txn) -> int:
    """Return the number of conditions or the size of the larger branch, whichever is larger."""
    branches = (sum(1 + (_inner_size(op.txn) if op.txn else 0) for op in ops) for ops in txn[1:])
    return max(len(txn.compare), *branches)


def check_size(txn: Txn) -> None:
    """Raise InvalidRequest if `txn` exceeds `_MAX_OPERATIONS`."""
    if _size(txn) > _MAX_OPERATIONS:
        raise InvalidRequest("too many operations in txn request")


def validate(txn: Txn) -> tuple[set[bytes], list[DeleteRange]]:
    """Raise InvalidRequest for the errors in `txn` that do not depend on the store's data.

    Return the keys that either branch puts and the ranges that either branch deletes. The check of
    an outer transaction needs them.
    """
    check_size(txn)
    for compare in txn.compare:
        validate_key(compare.key)
        if isinstance(compare.operand, bytes) != (compare.target == "value"):
            raise InvalidRequest("the operand of a condition does not match its target")
    success, failure = (_validate_branch(branch) for branch in (txn.success, txn.failure))
    return success[0] | failure[0], success[1] + failure[1]


def _validate_branch(branch: tuple[TxnOp, ...]) -> tuple[set[bytes], list[DeleteRange]]:
    """Check a branch like `validate`.

    All writes of a branch have one revision, in which a key can have only one event. So a key that
    is put must not be put again or deleted. Deletions can overlap.
    """
    puts = set[bytes]()
    deletes = list[DeleteRange]()
    for op in branch:
        if op.count(None) != len(op) - 1:
            # An operation needs exactly one field. This is etcd's text for an empty operation.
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
