"""KeyValueStore: keys with revisions, transactions, leases and a history, as in etcd."""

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
#: An event counts for the history with its key, its previous value and this size.
_EVENT_BYTES: Final = 2048
#: `events` ends a page after the revision that exceeds one of these limits.
_PAGE_EVENTS: Final = 2000
_PAGE_BYTES: Final = 1 << 20
#: A transaction can examine each key and each event twice, plus this number. No other request runs
#: meanwhile, so leases could neither be renewed nor expire.
_EXTRA_VISITS: Final = 250_000
#: Each client can publish addresses. Beyond this number, the oldest one is removed.
_MAX_GATEWAYS: Final = 1024
#: A lease with more keys removes them from `sorted_keys` in one pass.
_FEW_KEYS: Final = 100
#: The size of a lease's id in a response.
_ID_BYTES: Final = 16
#: A key counts at most twice, and with less than 1 KiB more.
_MAX_PUT_BYTES: Final = 2 * MAX_REQUEST_BYTES + 1024
#: One `expire` handles about this number of leases and keys, because other commands wait for it.
EXPIRY_STEPS: Final = 200
MAX_TTL: Final = 9e9
#: A recovered cluster skips these revisions, because the lost members may have used them.
_RECOVERY_STEP: Final = 10**9

_OPERATORS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "==": operator.eq,
    ">": operator.gt,
    "<": operator.lt,
    "!=": operator.ne,
}
_revision_of: Final = operator.attrgetter("current.mod_revision")


class EntryClock(NamedTuple):
    """The `entry_*` attributes of the state machine. They are equal on all members."""

    log_index: int = 0
    time: float = 0.0
    elapsed: float = 0.0
    recoveries: int = 0


@dataclass
class _TxnPlan:
    """The keys that the operations so far will write, and an upper bound of their results."""

    remaining_visits: float
    result: ResultSize
    puts: list[StoredKey] = field(default_factory=list)
    deletes: list[slice] = field(default_factory=list)
    #: The bytes that the puts add to the data.
    growth: int = 0

    def visit(self, count: int) -> None:
        self.result.visit(count)
        self.remaining_visits -= count
        if self.remaining_visits < 0:
            raise InvalidRequest(
                "the txn examines too many keys, so it was not executed: use smaller ranges"
            )


@dataclass
class KeyValueStore:
    """The replicated state of the coordination service. A request that raises has no effect.

    A request that enlarges the data beyond `limits` raises QuotaExceeded. A request whose result
    is too large raises ResultTooLarge.

    A `select_*` method is for reads in the process of a member. It only takes references, and
    returns steps that can run on another thread while the store changes.

    Attributes:
        sorted_keys: those of `values`.
        data_bytes: the size with which the keys and leases count for the quota.
        history: all events from the revision `history_start` on.
        compacted: the oldest revision for reads and new watches. It can be above `history_start`.
        deadlines: a heap with an entry for each lease, which is not later than its deadline.
        gateways: the addresses of the JSON gateways, by node id.
        checksum: the sum of the checksums of all keys and leases.
        clock: that of the running request.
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
        """Return a checksum of the state. Its duration does not depend on the keys and leases."""
        history = self.history_start, self.compacted, len(self.history), self.history_bytes
        leases = len(self.deadlines), self.deadlines[:1]
        settings = self.limits, self.gateways
        parts = self.revision, self.recoveries, self.checksum, history, leases, settings
        return blake2b(msgpack.encode(parts), digest_size=16).digest()

    def set_gateway(self, node_id: int, address: str) -> None:
        """Record the `host:port` of a member's gateway, or "" if it has none."""
        self.gateways[node_id] = address and str(Address.parse(address))
        if len(self.gateways) > _MAX_GATEWAYS:
            del self.gateways[next(iter(self.gateways))]

    # -- quota ------------------------------------------------------------------------------

    def usage(self) -> Usage:
        return Usage(self.data_bytes, self.history_bytes, self.limits)

    def set_limit(self, name: Literal["data_bytes", "history_bytes"], size: int) -> Usage:
        """Change a field of `limits`. Data beyond it stays; the next write compacts the history."""
        if size <= 0:
            raise InvalidRequest("a limit must be positive")
        self.limits = self.limits._replace(**{name: size})
        return self.usage()

    def _check_space(self, growth: int, deletes: Sequence[slice] = ()) -> None:
        """Raise QuotaExceeded unless `growth` bytes fit, after these spans are deleted."""
        missing = growth - max(self.limits.data_bytes - self.data_bytes, 0)
        start = 0
        if missing <= 0:
            return
        for span in sorted(deletes, key=operator.attrgetter("start")):
            for kv in self._in_span(slice(max(start, span.start), span.stop)):
                if (missing := missing - stored_size(kv)) <= 0:
                    return
            start = max(start, span.stop)
        raise QuotaExceeded(f"{self.usage()}, so the write does not fit: {REMEDY}")

    def _growth(self, put: Put) -> int:
        old = self.values.get(put.key)
        return stored_size(_written(put, old, 0)) - stored_size(old)

    # -- keys -------------------------------------------------------------------------------

    def range(self, request: Range) -> OpResult:
        validate_key(request.key)
        self._check_revision(request.revision)
        return self._range(request, ResultSize(RESULT_BYTES))

    def select_range(self, request: Range, size: ResultSize) -> Steps[OpResult]:
        validate_key(request.key)
        return self._select_range(request, _TxnPlan(math.inf, size))

    def put(self, request: Put) -> OpResult:
        validate_put(request)
        self._check_put(request)
        # Optimized: far from the quota, an upper bound of the growth is sufficient.
        if self.data_bytes + _MAX_PUT_BYTES > self.limits.data_bytes:
            self._check_space(self._growth(request))
        return self._put(request, self._next_revision())

    def delete(self, request: DeleteRange) -> OpResult:
        validate_key(request.key)
        if request.prev_kv:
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
        span = self._visit_range(request, plan)
        later = self._later_events(request)
        count = total = span.stop - span.start
        if request.count_only:
            count = 0
        elif request.limit > 0 and _is_plain(request):
            # Each later event can hide a key, and one more key shows that the limit has cut some.
            count = min(total, request.limit + len(later) + 1)
        kvs = [*map(self.values.__getitem__, self.sorted_keys[span.start : span.start + count])]
        return range_result(request, OpResult(self.revision, total=total), kvs, later, plan.result)

    def _new_plan(self, size: ResultSize) -> _TxnPlan:
        return _TxnPlan(2 * (len(self.values) + len(self.history)) + _EXTRA_VISITS, size)

    def _plan(self, txn: Txn, plan: _TxnPlan) -> Callable[[int], OpResult]:
        """Check everything in the current state. Return a function of the new revision."""
        succeeded = all(self._holds(compare, plan) for compare in txn.compare)
        steps = [self._plan_op(op, plan) for op in (txn.success if succeeded else txn.failure)]

        def run(revision: int) -> OpResult:
            results = tuple(step(revision) for step in steps)
            return OpResult(self.revision, succeeded=succeeded, results=results)

        return run

    def _plan_op(self, op: TxnOp, plan: _TxnPlan) -> Callable[[int], OpResult]:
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
        """Check the revision and the work of a range. Return its span."""
        self._check_revision(request.revision)
        span = self._span(request.key, request.end)
        if request.revision > 0:
            plan.visit(len(self.history) - self._position(request.revision + 1))
        if not request.count_only:
            size = span.stop - span.start
            is_limited = request.limit > 0 and _is_plain(request)
            plan.visit(min(size, request.limit) if is_limited else size)
            if request.sort_by == "value":  # the time of a comparison depends on the size
                plan.visit(sum(len(kv.value) for kv in self._in_span(span)) >> 12)
        return span

    def _plan_range(self, request: Range, plan: _TxnPlan) -> Callable[[int], OpResult]:
        span = self._visit_range(request, plan)
        puts = [kv for kv in plan.puts if in_range(kv.key, request.key, request.end)]
        changes = len(puts) + sum(
            max(min(span.stop, each.stop) - max(span.start, each.start), 0) for each in plan.deletes
        )
        if request.revision > 0 or not changes:
            # Now, because `_next_revision` can compact the history.
            result = self._range(request, plan.result)
            return lambda _: result._replace(revision=self.revision)
        if not request.count_only:
            # Each change can move one more of the current keys into the limit.
            limit = request.limit + changes if request.limit > 0 else 0
            plan.result.collect(puts)
            self._range(request._replace(limit=limit), plan.result)
        return lambda _: self._range(request, ResultSize(math.inf))  # it follows the first write

    def _holds(self, compare: Compare, plan: _TxnPlan) -> bool:
        span = self._span(compare.key, compare.end)
        test = _OPERATORS[compare.operator]
        plan.visit(span.stop - span.start)
        if span.start == span.stop:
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
        return self.history[self._position(request.revision + 1) :] if request.revision > 0 else []

    def _check_put(self, put: Put) -> None:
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
        """Prepare a write, and return its revision. The store reaches it with the first event."""
        if (recoveries := self.clock.recoveries) > self.recoveries:
            self.revision += (recoveries - self.recoveries) * _RECOVERY_STEP
            self.recoveries = recoveries
            self._drop_history(self.revision)  # watchers may have seen lost events
        while self.history_bytes > self.limits.history_bytes and self.history_start < self.revision:
            oldest = _revision_of(self.history[len(self.history) // 4])
            self._drop_history(min(oldest + 1, self.revision))
        return self.revision + 1

    def is_cleanup_near(self) -> bool:
        """Return True if a small write can compact the history, or sort many deadlines."""
        leases = len(self.leases)
        return self.history_bytes + _MAX_PUT_BYTES > self.limits.history_bytes or (
            leases > _FEW_KEYS and len(self.deadlines) > 2 * (leases - 1)
        )

    def append_key(self, kv: StoredKey) -> None:
        """Add a key of a snapshot. It must follow all other keys."""
        self.sorted_keys.append(kv.key)
        self.values[kv.key] = kv
        self._index(kv, None)

    def set_history(self, events: list[KeyEvent]) -> None:
        self.history = events
        self.history_bytes = sum(map(_size_of, events))

    def _index(self, new: StoredKey, old: StoredKey | None) -> None:
        """Update the data that follows from the keys."""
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
        self._index(new, old)
        self.revision = new.mod_revision
        self.history.append(event := KeyEvent(new, old))
        self.history_bytes += _size_of(event)

    def _position(self, revision: int) -> int:
        return bisect_left(self.history, revision, key=_revision_of)

    def _drop_history(self, start: int) -> None:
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
        """Make the revisions before `revision` unavailable. Return the current one."""
        if revision <= self.compacted:
            raise RevisionCompacted(self.compacted)
        self._check_revision(revision)
        # The other events stay until the next compaction: running watches may not have them yet.
        self._drop_history(self.compacted)
        self.compacted = revision
        return self.revision

    def events(self, key: bytes, end: bytes, start: int, *, is_new: bool) -> EventPage:
        """Return the next events in a range from the revision `start` on, for a watch.

        Raises:
            RevisionCompacted: some were deleted, or the watch `is_new` and they are compacted.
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

    def _grant(self, ttl: float, lease_id: int, request: bytes = b"") -> LeaseInfo:
        lease_id = lease_id or self._unused_lease_id()
        lease = self.add_lease(lease_id, ttl, self.clock.elapsed + ttl, request)
        heapq.heappush(self.deadlines, (lease.deadline, lease_id))
        return LeaseInfo(self.revision, lease_id, ttl, ttl)

    def _unused_lease_id(self) -> int:
        """Return an id of 62 bits, which is below the ids of the primitives' leases."""
        seeds = (msgpack.encode((self.clock, attempt)) for attempt in itertools.count())
        ids = (int.from_bytes(blake2b(seed, digest_size=8).digest()) >> 2 for seed in seeds)
        return next(lease_id for lease_id in ids if lease_id and lease_id not in self.leases)

    def add_lease(self, lease_id: int, ttl: float, deadline: float, request: bytes) -> StoredLease:
        self.leases.add(lease := StoredLease(lease_id, ttl, deadline, request))
        self.data_bytes += LEASE_BYTES
        self.checksum += _lease_checksum(lease)
        return lease

    def renew(self, lease_id: int) -> LeaseInfo:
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
        if len(self.deadlines) > 2 * len(self.leases):
            self.deadlines = sorted((lease.deadline, lease.id) for lease in self.leases.values())
        return self.revision

    def _delete_scattered(self, keys: list[bytes], revision: int) -> None:
        """Delete sorted keys. A single deletion moves all later keys, and this moves them once."""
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
        """Revoke some leases whose time has passed. Return True if more can be due.

        The leader calls it while leases exist. All keys of one lease end in one revision.
        """
        now = self.clock.elapsed
        steps = 0
        self._next_revision()  # a new leader calls this first, also after a recovery
        while self.deadlines and self.deadlines[0][0] <= now:
            if (steps := steps + 1) > EXPIRY_STEPS:
                return True
            _, lease_id = heapq.heappop(self.deadlines)
            if (lease := self.leases.get(lease_id)) and lease.deadline > now:
                heapq.heappush(self.deadlines, (lease.deadline, lease_id))
            elif lease:
                steps += len(lease.keys)
                self.revoke(lease_id)
        return False

    def seconds_until_expiry(self) -> float | None:
        """Return when `expire` can next have an effect, or None if no time must be measured."""
        return self.deadlines[0][0] - self.clock.elapsed if self.deadlines else None

    def select_lease(self, lease_id: int, size: ResultSize, *, with_keys: bool) -> Steps[LeaseInfo]:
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
        """The result is the revision, and the ids."""
        size.add(_ID_BYTES * len(self.leases))
        return finished((self.revision, [*self.leases]))

    def current_revision(self) -> int:
        return self.revision

    def _lease(self, lease_id: int) -> StoredLease:
        if (lease := self.leases.get(lease_id)) is None:
            raise LeaseNotFound("requested lease not found")
        return lease


def _written(put: Put, old: StoredKey | None, revision: int) -> StoredKey:
    """Return the key after `put`."""
    key, value, lease, _, ignore_value, ignore_lease = put
    if old is None:
        return StoredKey(key, value, revision, revision, 1, lease)
    value = old.value if ignore_value else value
    lease = old.lease if ignore_lease else lease
    return StoredKey(old.key, value, old.create_revision, revision, old.version + 1, lease)


def _checksum(record: tuple[object, ...]) -> int:
    return zlib.crc32(msgpack.encode(record))


def _lease_checksum(lease: StoredLease) -> int:
    return _checksum((lease.id, lease.ttl, lease.deadline, lease.request))


def _validate_read(request: Txn) -> None:
    validate(request)
    if not request.is_read_only:
        raise InvalidRequest("a transaction with writes is not a read")


def _is_plain(request: Range) -> bool:
    """Return True if the result is in the order of the keys, and has no filter."""
    return request.sort_by == "key" and not (request.descending or any(request[-4:]))


def _size_of(event: KeyEvent) -> int:
    current, previous = event
    return _EVENT_BYTES + len(current.key) + (len(previous.value) if previous else 0)
