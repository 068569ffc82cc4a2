"""KeyValueStore: keys with revisions, transactions, leases and a history, as in etcd.

Clients read old revisions and watch changes, but all data must fit into memory. So the store keeps
only the current value of each key, and a *history*: the list of recent events, each with the
previous value of its key. A watch reads the history forwards. A read of an old revision starts from
the current values, and undoes the later events.

Example: a new store has revision 1. A put of a=1 creates revision 2. A transaction that puts a=2
and b=1 creates revision 3, with two events. A read of revision 2 undoes both, and finds only a=1.
After `compact(3)`, that read raises RevisionCompacted. The store also compacts the history
automatically when it exceeds `Limits.history_bytes`.

A lease has a deadline on the replicated clock, and `renew` moves it. The deadline alone has no
effect. The leader proposes `expire`, which revokes the due leases and so deletes their keys.

The store cannot undo a write. So a request first checks its arguments, the quota (`quota.py`) and
the size of its result. A transaction runs in two phases: `_plan` evaluates the comparisons and
checks all operations, and the function that it returns then writes.

A large read must not delay the commands. So a `select_*` method only copies references to immutable
keys and events. It returns a generator (`Steps`), which builds the result while the store changes.
`range` and `read_txn` run at once, and limit their result to 7 MiB.

After a recovery of the cluster, the revision jumps by at least 10**9 and the history is dropped, so
that no revision is used twice. The store also keeps a checksum for `digest`, its limits, and the
addresses of the JSON gateways. `state.py` adds the commands of locks, maps and queues.

Invariants:

- A command depends only on the state, its arguments and `clock`. So all members get equal results.
- A request that raises StoreError or QuotaExceeded has no effect.
- All events of one put, deletion or transaction have one revision. So have the deletions of the
  keys of one lease.
- The lease of each key exists, and lists this key.
- `history` has all events from `history_start` on, and `history_start <= compacted <= revision`.
- The quota never refuses a write that does not enlarge the data.
"""

from __future__ import annotations

import heapq
import itertools
import math
import operator
import zlib
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from typing import Any, Final, Literal, NamedTuple

from msgspec import msgpack

from raftify.coordination.store.lease_table import LeaseTable, StoredLease
from raftify.coordination.store.operations import (
    ALL,
    MAX_REQUEST_BYTES,
    Compare,
    DeleteRange,
    EventPage,
    InvalidRequest,
    KeyEvent,
    LeaseExists,
    LeaseInfo,
    LeaseNotFound,
    OpResult,
    OutOfRange,
    Put,
    Range,
    RevisionCompacted,
    StoredKey,
    Txn,
    TxnOp,
    in_range,
    validate,
    validate_key,
    validate_put,
)
from raftify.coordination.store.quota import (
    LEASE_BYTES,
    REMEDY,
    RESULT_BYTES,
    Limits,
    ResultSize,
    Usage,
    stored_size,
)
from raftify.coordination.store.steps import (
    Steps,
    finish,
    finished,
    range_result,
    sorted_names,
    txn_result,
)
from raftify.errors import QuotaExceeded
from raftify.raft.peers import Address

# These limits are not settings, because they must be equal on all members.
#: The bytes that an event adds to `history_bytes`, beside its key and its previous value. Its new
#: value is counted elsewhere: in the data, or as the previous value of a later event.
_EVENT_BYTES: Final = 2048
#: `events` ends a page with the revision in which it has examined this number of events, or has
#: found more than this number of bytes.
_PAGE_EVENTS: Final = 2000
_PAGE_BYTES: Final = 1 << 20
#: A transaction can examine each key and each event twice, plus this number. The work has a limit
#: because no other request runs meanwhile, so leases can neither be renewed nor expire.
_EXTRA_VISITS: Final = 250_000
#: The maximum size of `gateways`. Any client can propose `set_gateway`, and the quota does not
#: count these addresses.
_MAX_GATEWAYS: Final = 1024
#: If a lease has more keys, `revoke` removes them from `sorted_keys` in one pass. With more leases
#: than this, rebuilding `deadlines` is too slow for the event loop.
_FEW_KEYS: Final = 100
#: The bytes with which the id of a lease counts in a response.
_ID_BYTES: Final = 16
#: An upper bound of the bytes that one put adds to the data. `stored_size` counts the name of a key
#: at most twice, and adds less than 1 KiB.
_MAX_PUT_BYTES: Final = 2 * MAX_REQUEST_BYTES + 1024
#: One `expire` handles about this number of leases and keys, because other commands wait for it.
EXPIRY_STEPS: Final = 200
#: The longest TTL in seconds, as in etcd.
MAX_TTL: Final = 9e9
#: The revision increases by this number after each recovery. The lost members may have given higher
#: revisions to clients, and a fencing token must not be used twice.
_RECOVERY_STEP: Final = 10**9
#: Only an attack leads to a higher term. It must not become a revision, which has 63 bits.
#: `recover` lowers the terms of such entries to this value, so a replay gives the same revision.
_MAX_TERM: Final = 1 << 52

_OPERATORS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "==": operator.eq,
    ">": operator.gt,
    "<": operator.lt,
    "!=": operator.ne,
}
_revision_of: Final = operator.attrgetter("current.mod_revision")


class EntryClock(NamedTuple):
    """The index and the time of the current log entry. They are equal on all members.

    The fields are the `entry_*` attributes of `AbstractStateMachine`. Deadlines use `elapsed`, the
    seconds that leaders have measured, because the wall clock `time` can jump.
    """

    log_index: int = 0
    time: float = 0.0
    elapsed: float = 0.0
    recoveries: int = 0
    term: int = 0


def _revision_after_recovery(revision: int, term: int) -> int:
    """Return a revision above those of all lost clusters. `term` is one of the new cluster.

    The same data can have been restored before. Only the term also exceeds the revisions of such a
    cluster, because each recovery raises it to the time in microseconds.
    """
    return max(revision + _RECOVERY_STEP, min(term, _MAX_TERM))


@dataclass
class _TxnPlan:
    """The totals of the operations of a transaction that were checked so far."""

    #: The number of keys and events that the transaction can still examine.
    remaining_visits: float
    #: An upper bound of the size of the results.
    result: ResultSize
    #: The keys as the puts will write them, without the new revision.
    puts: list[StoredKey] = field(default_factory=list)
    #: The positions in `sorted_keys` that the deletions will remove. They can overlap.
    deletes: list[slice] = field(default_factory=list)
    #: The bytes that the puts add to the data.
    growth: int = 0

    def visit(self, count: int) -> None:
        """Count keys or events before they are examined. Raise InvalidRequest beyond the limit."""
        self.result.visit(count)
        self.remaining_visits -= count
        if self.remaining_visits < 0:
            raise InvalidRequest(
                "the txn examines too many keys, so it was not executed: use smaller ranges"
            )


@dataclass
class KeyValueStore:
    """The keys, leases and history of the coordination service.

    A request that enlarges the data beyond `limits` raises QuotaExceeded. A request whose result is
    too large raises ResultTooLarge.

    Attributes:
        revision: the revision of the last write.
        values: the current keys by their name.
        sorted_keys: the names in `values`, sorted. A *span* is a slice of this list.
        data_bytes: the size with which the keys and leases count for the quota.
        history: all events from the revision `history_start` on, oldest first.
        history_bytes: the size with which these events count for `Limits.history_bytes`.
        compacted: the oldest revision for reads and new watches. It can be above `history_start`,
            because running watches can still read the events between the two.
        deadlines: a heap of times and lease ids. Each lease has an entry that is not later than its
            deadline. A renewal does not update the entry; `expire` does so when it is due. Entries
            of revoked leases can remain.
        recoveries: the number of recoveries for which `revision` was already increased.
        gateways: the addresses of the JSON gateways, by node id.
        checksum: the sum of the checksums of all keys and leases. Each write updates it, so that
            `digest` need not read the data.
        clock: the clock of the running request. It is not part of a snapshot.
    """

    revision: int = 1
    values: dict[bytes, StoredKey] = field(default_factory=dict)
    sorted_keys: list[bytes] = field(default_factory=list)
    data_bytes: int = 0
    limits: Limits = field(default=Limits())
    history: list[KeyEvent] = field(default_factory=list)
    history_start: int = 0
    history_bytes: int = 0
    compacted: int = 0
    leases: LeaseTable = field(default_factory=LeaseTable)
    deadlines: list[tuple[float, int]] = field(default_factory=list)
    recoveries: int = 0
    gateways: dict[int, str] = field(default_factory=dict)
    checksum: int = 0
    clock: EntryClock = field(default=EntryClock(), compare=False)

    def digest(self) -> bytes:
        """Return a checksum of the state, in a time that is independent of the size of the data."""
        history = self.history_start, self.compacted, len(self.history), self.history_bytes
        leases = len(self.deadlines), self.deadlines[:1]
        settings = self.limits, self.gateways
        parts = self.revision, self.recoveries, self.checksum, history, leases, settings
        return blake2b(msgpack.encode(parts), digest_size=16).digest()

    def set_gateway(self, node_id: int, address: str) -> None:
        """Store the `host:port` of a member's gateway, or "" if the member has no gateway."""
        self.gateways[node_id] = address and str(Address.parse(address))
        if len(self.gateways) > _MAX_GATEWAYS:
            del self.gateways[next(iter(self.gateways))]

    # -- quota ------------------------------------------------------------------------------

    def usage(self) -> Usage:
        return Usage(self.data_bytes, self.history_bytes, self.limits)

    def set_limit(self, name: Literal["data_bytes", "history_bytes"], size: int) -> Usage:
        """Change a field of `limits` to `size` bytes.

        A lower quota deletes no data. A lower limit for the history takes effect at the next write.
        """
        if size <= 0:
            raise InvalidRequest("a limit must be positive")
        self.limits = self.limits._replace(**{name: size})
        return self.usage()

    def _check_space(self, growth: int, deletes: Sequence[slice] = ()) -> None:
        """Raise QuotaExceeded unless `growth` bytes fit after the spans `deletes` are deleted."""
        missing = growth - max(self.limits.data_bytes - self.data_bytes, 0)
        start = 0
        if missing <= 0:
            return
        # The spans can overlap. `start` skips the keys that were already counted.
        for span in sorted(deletes, key=operator.attrgetter("start")):
            for kv in self._in_span(slice(max(start, span.start), span.stop)):
                if (missing := missing - stored_size(kv)) <= 0:
                    return
            start = max(start, span.stop)
        raise QuotaExceeded(f"{self.usage()}, so the write does not fit: {REMEDY}")

    def _growth(self, put: Put) -> int:
        """Return the bytes that `put` adds to the data. A smaller value gives a negative number."""
        old = self.values.get(put.key)
        return stored_size(_written(put, old, 0)) - stored_size(old)

    # -- keys -------------------------------------------------------------------------------

    def range(self, request: Range) -> OpResult:
        """Read a range at once. The result can have at most `RESULT_BYTES`."""
        validate_key(request.key)
        self._check_revision(request.revision)
        return self._range(request, ResultSize(RESULT_BYTES))

    def select_range(self, request: Range, size: ResultSize) -> Steps[OpResult]:
        """Return the steps of a read of a range. `size` limits its work and its result."""
        validate_key(request.key)
        return self._select_range(request, _TxnPlan(math.inf, size))

    def put(self, request: Put) -> OpResult:
        validate_put(request)
        self._check_put(request)
        # Optimized: far below the quota, any put fits, so its exact growth is not computed.
        if self.data_bytes + _MAX_PUT_BYTES > self.limits.data_bytes:
            self._check_space(self._growth(request))
        return self._put(request, self._next_revision())

    def delete(self, request: DeleteRange) -> OpResult:
        validate_key(request.key)
        if request.prev_kv:
            # This raises ResultTooLarge before the first key is deleted.
            ResultSize(RESULT_BYTES).collect(self._in_span(self._span(request.key, request.end)))
        return self._delete(request, self._next_revision())

    def txn(self, request: Txn) -> OpResult:
        validate(request)
        run = self._plan(request, plan := self._new_plan(ResultSize(RESULT_BYTES)))
        self._check_space(plan.growth, plan.deletes)
        return run(self._next_revision())

    def read_txn(self, request: Txn) -> OpResult:
        """Run a transaction that `is_read_only`, without a log entry."""
        _validate_read(request)
        return self._plan(request, self._new_plan(ResultSize(RESULT_BYTES)))(self.revision)

    def select_txn(self, request: Txn, size: ResultSize) -> Steps[OpResult]:
        """Evaluate the comparisons of a read-only transaction. Return the steps of its reads."""
        _validate_read(request)
        return self._select_txn(request, self._new_plan(size))

    def _select_txn(self, txn: Txn, plan: _TxnPlan) -> Steps[OpResult]:
        succeeded = all(self._holds(compare, plan) for compare in txn.compare)
        operations = [
            self._select_range(op.range, plan)
            if op.range
            else self._select_txn(op.txn or Txn(), plan)
            for op in (txn.success if succeeded else txn.failure)
        ]
        return txn_result(OpResult(self.revision, succeeded=succeeded), operations)

    def _select_range(self, request: Range, plan: _TxnPlan) -> Steps[OpResult]:
        """Copy references to the keys and events that `request` needs, and return its steps."""
        span = self._visit_range(request, plan)
        later = self._later_events(request)
        count = total = span.stop - span.start
        if request.count_only:
            count = 0
        elif request.limit > 0 and _is_plain(request):
            # The first keys of the range are sufficient. Each later event can have created one of
            # them, which the result then omits. One more key is needed to set `has_more`.
            count = min(total, request.limit + len(later) + 1)
        kvs = [*map(self.values.__getitem__, self.sorted_keys[span.start : span.start + count])]
        return range_result(request, OpResult(self.revision, total=total), kvs, later, plan.result)

    def _new_plan(self, size: ResultSize) -> _TxnPlan:
        return _TxnPlan(2 * (len(self.values) + len(self.history)) + _EXTRA_VISITS, size)

    def _plan(self, txn: Txn, plan: _TxnPlan) -> Callable[[int], OpResult]:
        """Choose the branch of `txn`, and check its operations without changing the store.

        The comparisons of inner transactions also see the state before the first write.

        Returns:
            A function that takes the new revision, executes the operations and cannot fail.
        """
        succeeded = all(self._holds(compare, plan) for compare in txn.compare)
        steps = [self._plan_op(op, plan) for op in (txn.success if succeeded else txn.failure)]

        def run(revision: int) -> OpResult:
            results = tuple(step(revision) for step in steps)
            return OpResult(self.revision, succeeded=succeeded, results=results)

        return run

    def _plan_op(self, op: TxnOp, plan: _TxnPlan) -> Callable[[int], OpResult]:
        """Check one operation, and add it to `plan`. Return the function that executes it."""
        if op.range:
            return self._plan_range(op.range, plan)
        if put := op.put:
            self._check_put(put)
            old = self.values.get(put.key)
            plan.puts.append(_written(put, old, 0))
            plan.growth += self._growth(put)
            if old and put.prev_kv:
                plan.result.collect([old])
            return partial(self._put, put)
        if op.delete:
            plan.deletes.append(span := self._span(op.delete.key, op.delete.end))
            if op.delete.prev_kv:
                plan.result.collect(self._in_span(span))
            return partial(self._delete, op.delete)
        return self._plan(op.txn or Txn(), plan)

    def _visit_range(self, request: Range, plan: _TxnPlan) -> slice:
        """Check the revision of a range, and count its work in `plan`. Return its span."""
        self._check_revision(request.revision)
        span = self._span(request.key, request.end)
        if request.revision > 0:
            plan.visit(len(self.history) - self._position(request.revision + 1))
        if not request.count_only:
            size = span.stop - span.start
            is_limited = request.limit > 0 and _is_plain(request)
            plan.visit(min(size, request.limit) if is_limited else size)
            # Large values take longer to compare, so each 4 KiB of them count as one more key.
            if request.sort_by == "value":
                plan.visit(sum(len(kv.value) for kv in self._in_span(span)) >> 12)
        return span

    def _plan_range(self, request: Range, plan: _TxnPlan) -> Callable[[int], OpResult]:
        """Check a read in a transaction. Return the function that gives its result.

        A read of the current revision must see the earlier writes of its transaction. If these
        writes touch its range, the read runs after them. It must not fail then, so an upper bound
        of its size is checked now.
        """
        span = self._visit_range(request, plan)
        puts = [kv for kv in plan.puts if in_range(kv.key, request.key, request.end)]
        changes = len(puts) + sum(
            max(min(span.stop, each.stop) - max(span.start, each.start), 0) for each in plan.deletes
        )
        if request.revision > 0 or not changes:
            # The writes cannot change this result. It is read now, because `_next_revision` can
            # compact the history before the operations run.
            result = self._range(request, plan.result)
            return lambda _: result._replace(revision=self.revision)
        if not request.count_only:
            # The bound is the size of the new keys plus that of the current keys. Each change can
            # move one more of the current keys into the limit.
            limit = request.limit + changes if request.limit > 0 else 0
            plan.result.collect(puts)
            self._range(request._replace(limit=limit), plan.result)
        return lambda _: self._range(request, ResultSize(math.inf))

    def _holds(self, compare: Compare, plan: _TxnPlan) -> bool:
        """Return True if each key in the range of `compare` meets the condition."""
        span = self._span(compare.key, compare.end)
        test = _OPERATORS[compare.operator]
        plan.visit(span.stop - span.start)
        if span.start == span.stop:
            # As in etcd, all numbers of a missing key are 0, and each comparison of its value
            # fails.
            return compare.target != "value" and test(0, compare.operand)
        found = map(operator.attrgetter(compare.target), self._in_span(span))
        return all(map(test, found, itertools.repeat(compare.operand)))

    def _span(self, key: bytes, end: bytes) -> slice:
        """Return the position of a range in `sorted_keys`."""
        keys = self.sorted_keys
        start = bisect_left(keys, key)
        return slice(
            start, len(keys) if end == ALL else bisect_left(keys, end or key + b"\0", start)
        )

    def _in_span(self, span: slice) -> Iterator[StoredKey]:
        keys = map(self.sorted_keys.__getitem__, range(span.start, span.stop))
        return map(self.values.__getitem__, keys)

    def _range(self, request: Range, size: ResultSize) -> OpResult:
        """Return the result of `request`, and count it in `size`. The request must be valid."""
        if request == Range(request.key):  # optimized: the current value of one key
            if (kv := self.values.get(request.key)) is None:
                return OpResult(self.revision)
            size.add(len(kv.key) + len(kv.value))
            return OpResult(self.revision, (kv,), 1)
        span = self._span(request.key, request.end)
        later = self._later_events(request)
        current = OpResult(self.revision, total=span.stop - span.start)
        return finish(range_result(request, current, self._in_span(span), later, size))

    def _later_events(self, request: Range) -> list[KeyEvent]:
        """Return the events of all keys after the revision that `request` reads."""
        return self.history[self._position(request.revision + 1) :] if request.revision > 0 else []

    def _check_put(self, put: Put) -> None:
        """Raise an error if `put` needs a key or a lease that does not exist."""
        if (put.ignore_value or put.ignore_lease) and put.key not in self.values:
            raise InvalidRequest("key not found")
        if put.lease:
            self._lease(put.lease)

    def _put(self, put: Put, revision: int) -> OpResult:
        old = self.values.get(put.key)
        if old is None:
            insort(self.sorted_keys, put.key)
        new = self.values[put.key] = _written(put, old, revision)
        self._record(new, old)
        return OpResult(revision, (old,) if old and put.prev_kv else ())

    def _delete(self, request: DeleteRange, revision: int) -> OpResult:
        span = self._span(request.key, request.end)
        deleted = tuple(self.values.pop(key) for key in self.sorted_keys[span])
        del self.sorted_keys[span]
        for old in deleted:
            self._record(StoredKey(old.key, mod_revision=revision), old)
        return OpResult(self.revision, deleted if request.prev_kv else (), len(deleted))

    # -- history ----------------------------------------------------------------------------

    def _next_revision(self) -> int:
        """Prepare a write, and return its revision.

        This skips revisions after a recovery, and compacts a history that exceeds its limit. The
        store reaches the returned revision only in `_record`, so a write without events uses none.
        """
        if (recoveries := self.clock.recoveries) > self.recoveries:
            self.revision = _revision_after_recovery(self.revision, self.clock.term)
            self.recoveries = recoveries
            # Clients may have seen events that the recovery has lost. Their watches must not
            # resume, so all earlier revisions count as compacted.
            self._drop_history(self.revision)
        # Drop the oldest quarter of the events at a time, but keep those of the current revision.
        while self.history_bytes > self.limits.history_bytes and self.history_start < self.revision:
            oldest = _revision_of(self.history[len(self.history) // 4])
            self._drop_history(min(oldest + 1, self.revision))
        return self.revision + 1

    def is_cleanup_near(self) -> bool:
        """Return True if even a small command can be slow now.

        Such a command may have to compact the history, or to rebuild `deadlines` for many leases.
        """
        leases = len(self.leases)
        return self.history_bytes + _MAX_PUT_BYTES > self.limits.history_bytes or (
            leases > _FEW_KEYS and len(self.deadlines) > 2 * (leases - 1)
        )

    def append_key(self, kv: StoredKey) -> None:
        """Add a key from a snapshot. It must sort after all others, and its lease must exist."""
        self.sorted_keys.append(kv.key)
        self.values[kv.key] = kv
        self._index(kv, None)

    def set_history(self, events: list[KeyEvent]) -> None:
        self.history = events
        self.history_bytes = sum(map(_size_of, events))

    def _index(self, new: StoredKey, old: StoredKey | None) -> None:
        """Update the keys of the leases, `data_bytes` and `checksum` when `new` replaces `old`.

        `new.version` is 0 for a deletion. `Coordination` extends this method with its own indexes.
        """
        if old and old.lease:
            self.leases[old.lease].detach(old.key)
        if new.lease:
            self.leases[new.lease].keys[new.key] = None
        if old:
            self.data_bytes -= stored_size(old)
            self.checksum -= _checksum(old)
        if new.version:
            self.data_bytes += stored_size(new)
            self.checksum += _checksum(new)

    def _record(self, new: StoredKey, old: StoredKey | None) -> None:
        """Complete the write of one key: update the indexes and `revision`, and add the event."""
        self._index(new, old)
        self.revision = new.mod_revision
        self.history.append(event := KeyEvent(new, old))
        self.history_bytes += _size_of(event)

    def _position(self, revision: int) -> int:
        """Return the position in `history` of the first event at or after `revision`."""
        return bisect_left(self.history, revision, key=_revision_of)

    def _drop_history(self, start: int) -> None:
        """Delete the events before the revision `start`."""
        count = self._position(start)
        self.history_bytes -= sum(map(_size_of, self.history[:count]))
        del self.history[:count]
        self.history_start = start
        self.compacted = max(self.compacted, start)

    def _check_revision(self, revision: int) -> None:
        if revision > self.revision:
            raise OutOfRange("mvcc: required revision is a future revision")
        if 0 < revision < self.compacted:
            raise RevisionCompacted(self.compacted)

    def compact(self, revision: int) -> int:
        """Make the revisions before `revision` unavailable. Return the store's current revision."""
        if revision <= self.compacted:
            raise RevisionCompacted(self.compacted)
        self._check_revision(revision)
        # Delete only the events before the previous compaction. The newer events stay until the
        # next compaction, because running watches may not have read them yet.
        self._drop_history(self.compacted)
        self.compacted = revision
        return self.revision

    def events(self, key: bytes, end: bytes, start: int, *, is_new: bool) -> EventPage:
        """Return the next page of events in a range, from the revision `start` on.

        A page has only complete revisions. It can be empty and still have `has_more`, because the
        events of other keys also count for its limit.

        Args:
            is_new: this is the first read of a watch, which must not begin before `compacted`. A
                running watch can read all events that are still in the history.

        Raises:
            RevisionCompacted: the events from `start` on are no longer available to this watch.
        """
        if start < (self.compacted if is_new else self.history_start):
            raise RevisionCompacted(self.compacted)
        history = self.history
        found = list[KeyEvent]()
        size = 0
        last = 0
        position = first = self._position(start)
        while position < len(history):
            current, previous = event = history[position]
            if current.mod_revision > last and (
                position - first >= _PAGE_EVENTS or size > _PAGE_BYTES
            ):
                return EventPage(found, last, size, has_more=True)
            if in_range(current.key, key, end):
                found.append(event)
                size += (
                    len(current.key) + len(current.value) + (len(previous.value) if previous else 0)
                )
            position = position + 1
            last = current.mod_revision
        return EventPage(found, self.revision, size, has_more=False)

    # -- leases -----------------------------------------------------------------------------

    def grant(self, ttl: float, lease_id: int = 0) -> LeaseInfo:
        """Create a lease of `ttl` seconds. Without `lease_id`, the store chooses one."""
        if not ttl > 0 or not -(1 << 63) <= lease_id < 1 << 63:
            raise InvalidRequest("a lease needs a positive TTL and an id of 64 bits")
        if ttl > MAX_TTL:
            raise OutOfRange("too large lease TTL")
        if lease_id in self.leases:
            raise LeaseExists("lease already exists")
        self._check_space(LEASE_BYTES)
        return self._grant(ttl, lease_id)

    def _grant(self, ttl: float, lease_id: int, request: bytes = b"", count: int = 1) -> LeaseInfo:
        """Create a lease without any check. `StoredLease` explains `request` and `count`."""
        lease_id = lease_id or self._unused_lease_id()
        lease = self.add_lease(lease_id, ttl, self.clock.elapsed + ttl, request, count)
        heapq.heappush(self.deadlines, (lease.deadline, lease_id))
        return LeaseInfo(self.revision, lease_id, ttl, ttl)

    def _unused_lease_id(self) -> int:
        """Return a free id that looks random, but is equal on all members.

        It has 62 bits, so it is below the ids that `Coordination` gives to its own leases.
        """
        # The term is omitted, because `recover` changes the terms of entries after an attack.
        clock = self.clock[:-1]
        seeds = (msgpack.encode((clock, attempt)) for attempt in itertools.count())
        ids = (int.from_bytes(blake2b(seed, digest_size=8).digest()) >> 2 for seed in seeds)
        return next(lease_id for lease_id in ids if lease_id and lease_id not in self.leases)

    def add_lease(
        self, lease_id: int, ttl: float, deadline: float, request: bytes, count: int
    ) -> StoredLease:
        """Add a new lease, or one from a snapshot. The caller updates `deadlines`."""
        self.leases.add(lease := StoredLease(lease_id, ttl, deadline, request, count))
        self.data_bytes += LEASE_BYTES
        self.checksum += _lease_checksum(lease)
        return lease

    def renew(self, lease_id: int) -> LeaseInfo:
        """Move the deadline of a lease to one TTL from now. Raises LeaseNotFound."""
        lease = self._lease(lease_id)
        self.checksum -= _lease_checksum(lease)
        lease.deadline = self.clock.elapsed + lease.ttl
        self.checksum += _lease_checksum(lease)
        return LeaseInfo(self.revision, lease_id, lease.ttl, lease.ttl)

    def revoke(self, lease_id: int) -> int:
        """Delete a lease and its keys. Return the revision."""
        keys = sorted(self._lease(lease_id).keys)
        revision = self._next_revision()
        if len(keys) <= _FEW_KEYS:
            for key in keys:
                self._delete(DeleteRange(key), revision)
        else:
            self._delete_scattered(keys, revision)
        self.checksum -= _lease_checksum(self.leases.pop(lease_id))
        self.data_bytes -= LEASE_BYTES
        # Rebuild the heap when most of its entries belong to revoked leases. A sorted list is a
        # heap.
        if len(self.deadlines) > 2 * len(self.leases):
            self.deadlines = sorted((lease.deadline, lease.id) for lease in self.leases.values())
        return self.revision

    def _delete_scattered(self, keys: list[bytes], revision: int) -> None:
        """Delete `keys`, which are sorted but need not be adjacent.

        A deletion from `sorted_keys` moves all later names in this list. Here they move only once.
        """
        remaining = list[bytes]()
        start = 0
        for key in keys:
            position = bisect_left(self.sorted_keys, key, start)
            remaining += self.sorted_keys[start:position]
            start = position + 1
            old = self.values.pop(key)
            self._record(StoredKey(old.key, mod_revision=revision), old)
        self.sorted_keys[:start] = remaining

    def expire(self) -> bool:
        """Revoke some leases whose deadline has passed. Return True if more can be due.

        The leader proposes it regularly while leases exist. The keys of one lease are deleted in
        one revision, even if they are more than `EXPIRY_STEPS`.
        """
        now = self.clock.elapsed
        steps = 0
        # This is a new leader's first command. So after a recovery, the revision increases at once.
        self._next_revision()
        while self.deadlines and self.deadlines[0][0] <= now:
            if (steps := steps + 1) > EXPIRY_STEPS:
                return True
            _, lease_id = heapq.heappop(self.deadlines)
            if (lease := self.leases.get(lease_id)) and lease.deadline > now:
                # The lease was renewed after its entry was added to the heap.
                heapq.heappush(self.deadlines, (lease.deadline, lease_id))
            elif lease:
                steps += len(lease.keys)
                self.revoke(lease_id)
        return False

    def seconds_until_expiry(self) -> float | None:
        """Return the seconds until `expire` can have an effect, or None if there is no deadline."""
        return self.deadlines[0][0] - self.clock.elapsed if self.deadlines else None

    def select_lease(self, lease_id: int, size: ResultSize, *, with_keys: bool) -> Steps[LeaseInfo]:
        """Return the steps of a read of a lease. `with_keys` adds the sorted names of its keys."""
        lease = self._lease(lease_id)
        remaining = max(lease.deadline - self.clock.elapsed, 0)
        info = LeaseInfo(self.revision, lease_id, lease.ttl, remaining)
        if not with_keys:
            return finished(info)
        size.visit(len(lease.keys))

        def add_keys(keys: list[bytes]) -> Steps[LeaseInfo]:
            return info._replace(keys=(yield from sorted_names(keys, size)))

        return add_keys([*lease.keys])

    def select_lease_ids(self, size: ResultSize) -> Steps[tuple[int, list[int]]]:
        """Return steps whose result is the store's revision and the ids of all leases."""
        size.add(_ID_BYTES * len(self.leases))
        return finished((self.revision, [*self.leases]))

    def current_revision(self) -> int:
        return self.revision

    def _lease(self, lease_id: int) -> StoredLease:
        if (lease := self.leases.get(lease_id)) is None:
            raise LeaseNotFound("requested lease not found")
        return lease


def _written(put: Put, old: StoredKey | None, revision: int) -> StoredKey:
    """Return the key as it is after `put` has replaced `old` at `revision`."""
    key, value, lease, _, ignore_value, ignore_lease = put
    if old is None:
        return StoredKey(key, value, revision, revision, 1, lease)
    value = old.value if ignore_value else value
    lease = old.lease if ignore_lease else lease
    return StoredKey(old.key, value, old.create_revision, revision, old.version + 1, lease)


def _checksum(record: tuple[object, ...]) -> int:
    return zlib.crc32(msgpack.encode(record))


def _lease_checksum(lease: StoredLease) -> int:
    return _checksum((lease.id, lease.ttl, lease.deadline, lease.request, lease.count))


def _validate_read(request: Txn) -> None:
    validate(request)
    if not request.is_read_only:
        raise InvalidRequest("a transaction with writes is not a read")


def _is_plain(request: Range) -> bool:
    """Return True if the result is in the order of the keys, and has no filter."""
    # The last four fields of a `Range` are the bounds of the revisions.
    return request.sort_by == "key" and not (request.descending or any(request[-4:]))


def _size_of(event: KeyEvent) -> int:
    """Return the bytes with which an event counts for `Limits.history_bytes`."""
    current, previous = event
    return _EVENT_BYTES + len(current.key) + (len(previous.value) if previous else 0)
