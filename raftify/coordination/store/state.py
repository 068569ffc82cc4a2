"""Coordination: the replicated state of the coordination service.

All data of the primitives is in ordinary keys. Clients of etcd can write them, too, so the commands
accept any content.

    NAME/LEASE                          a holder or a waiter of a lock or an election, as in etcd
    maps/NAME/KEY                       a value of a map
    queues/NAME/items/ID                an item; ID is its revision, "/", and its key if it has one
    queues/NAME/keys/KEY                exists while an item has this key
    queues/NAME/ready/ID                the item can be taken; the value has its `_Attempts`
    queues/NAME/taken/ID                the same while a worker has the item; it has a lease
    queues/NAME/dead/ID                 an item after its last attempt
    queue-timers/MICROSECONDS/TARGET    the same for a delayed item; TARGET is its key in ready/
"""

from __future__ import annotations

import heapq
import math
import re
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, NamedTuple

from raftify.coordination.store.key_values import EXPIRY_STEPS, MAX_TTL, KeyValueStore
from raftify.coordination.store.operations import (
    DeleteRange,
    InvalidRequest,
    Put,
    Range,
    StoredKey,
    prefix_end,
    validate_key,
    validate_put,
)
from raftify.coordination.store.quota import LEASE_BYTES, RESULT_BYTES, ResultSize, stored_size

#: The first parts of the keys that do not belong to locks.
RESERVED_NAMES: Final = ("maps", "queues", "queue-timers")
#: The ids of the primitives' leases. They grow, so neighbours in a lock have neighbouring keys.
_LEASE_IDS: Final = range(0x7261 << 48, 0x7262 << 48)
_TIMERS: Final = b"queue-timers/0"
_TIMER: Final = re.compile(_TIMERS + rb"(\d{19})/(queues/[^/]*/ready/.*)", re.DOTALL)
_TAKEN: Final = re.compile(rb"(queues/[^/]*/)taken/(.*)", re.DOTALL)
_ATTEMPTS: Final = re.compile(rb"(\d{1,18}) (\d{1,18}) ([01])")
#: Further stops of an item's workers count as attempts. A timeout around the block of a hanging
#: job is also a stop, and would repeat this job forever.
_FREE_STOPS: Final = 10
#: Taken items can exceed the quota by this size, because workers must be able to empty a queue.
_TAKEN_RESERVE: Final = 8 << 20
REQUEST_BYTES: Final = 12
_MICROSECOND: Final = 1e-6
_PAGE_KEYS: Final = 1000
_PAGE_BYTES: Final = 1 << 20
_QUEUE_KEY: Final = re.compile(rb"queues/[^/]*/(items|ready|taken|dead)/")
#: `lock_page` returns this much of a contender's value.
_OWNER_BYTES: Final = 200

#: How the block of a job has ended. With "unused", it has not begun.
BlockEnd = Literal["done", "failed", "stopped", "unused"]


class LockPosition(NamedTuple):
    """`own` has the lock if `blockers` is None. Otherwise a key in this range must end first."""

    revision: int
    own: StoredKey
    blockers: tuple[bytes, bytes] | None


class KeyPage(NamedTuple):
    """Keys at `revision`. `next_key` is empty on the last page."""

    revision: int
    kvs: list[StoredKey]
    next_key: bytes = b""


class Contender(NamedTuple):
    """A holder or a waiter. `lock` is a result of `lock_of`, and `position` counts from 1."""

    lock: bytes
    position: int
    owner: bytes
    token: int
    ttl: float


class QueueLengths(NamedTuple):
    name: bytes
    ready: int
    delayed: int
    taken: int
    dead: int

    @classmethod
    def of(cls, name: bytes, count: Callable[[bytes], int]) -> QueueLengths:
        """`count` returns the number of keys in a part of the queue, such as `ready`."""
        items, ready, taken, dead = map(count, (b"items", b"ready", b"taken", b"dead"))
        return cls(name, ready, max(items - ready - taken, 0), taken, dead)


class Delivery(NamedTuple):
    """An item that was taken at `revision`. `own` is its key in taken/, unless there was none."""

    revision: int
    own: StoredKey | None = None
    value: bytes = b""
    attempt: int = 0


class _Attempts(NamedTuple):
    """The earlier deliveries of an item. `is_last`: the item is dead if the running one fails."""

    failed: int = 0
    stopped: int = 0
    is_last: bool = False

    @classmethod
    def of(cls, kv: StoredKey) -> _Attempts:
        match = _ATTEMPTS.fullmatch(kv.value)
        return cls(int(match[1]), int(match[2]), match[3] == b"1") if match else cls()

    def encode(self) -> bytes:
        return b"%d %d %d" % self


def prefix_of(kind: Literal["maps", "queues"], name: str) -> bytes:
    """Return the prefix of a map or a queue. It is not a prefix of another one."""
    return f"{kind}/{name.replace('%', '%25').replace('/', '%2F')}/".encode()


def lock_key(name: str, lease_id: int) -> bytes:
    return f"{name}/{lease_id:x}".encode()


def lock_of(kv: StoredKey) -> bytes:
    """Return `NAME/` if the key is a contender of a lock, and otherwise no bytes."""
    suffix = b"/%x" % kv.lease
    return kv.key[: 1 - len(suffix)] if kv.lease and kv.key.endswith(suffix) else b""


@dataclass
class Coordination(KeyValueStore):
    """The key-value store with the commands of the primitives.

    Attributes:
        locks: the sorted tokens and keys of the contenders, by the result of `lock_of`.
        contender_count: the number of these keys.
        queue_keys: the number of keys in each part of all queues, such as `ready`.
        taken_bytes: the part of `data_bytes` for the keys and leases of taken items.
    """

    locks: dict[bytes, list[tuple[int, bytes]]] = field(default_factory=dict)
    contender_count: int = 0
    queue_keys: Counter[bytes] = field(default_factory=Counter)
    taken_bytes: int = 0

    def _index(self, new: StoredKey, old: StoredKey | None) -> None:
        super()._index(new, old)
        if old and old.lease and (lock := lock_of(old)):
            order = self.locks[lock]
            del order[bisect_left(order, (old.create_revision, old.key))]
            self.contender_count -= 1
            if not order:
                del self.locks[lock]
        if new.lease and (lock := lock_of(new)):
            insort(self.locks.setdefault(lock, []), (new.create_revision, new.key))
            self.contender_count += 1
        if not (old and new.version) and (match := _QUEUE_KEY.match(new.key)):
            self.queue_keys[match[1]] += 1 if new.version else -1
        if new.lease or (old and old.lease):
            self.taken_bytes += _taken_size(new) - _taken_size(old)

    def _grant_own(self, ttl: float, request: bytes = b"") -> int:
        lease_id = _LEASE_IDS[self._next_revision()]
        return self._grant(ttl, 0 if lease_id in self.leases else lease_id, request).id

    def _first(self, prefix: bytes) -> StoredKey | None:
        span = self._span(prefix, prefix_end(prefix))
        return self.values[self.sorted_keys[span.start]] if span.start < span.stop else None

    # -- the leases of locks and jobs -------------------------------------------------------

    def _check_request(self, ttl: float, request: bytes) -> None:
        _check_seconds(ttl, _MICROSECOND)
        if len(request) > REQUEST_BYTES or request in self.leases.by_request:
            raise InvalidRequest("the name of the request is too long, or is in use")

    def renew_leases(self, lease_ids: list[int]) -> list[int]:
        """Renew the leases that still exist, and return their ids."""
        return [self.renew(lease_id).id for lease_id in lease_ids if lease_id in self.leases]

    def release(self, lease_id: int, outcome: BlockEnd, delay: float) -> bool:
        """Remove a contender, or end a job. Return False if its key was already deleted.

        A failed job is repeated after `delay` seconds.
        """
        _check_seconds(delay)
        if (lease := self.leases.get(lease_id)) is None:
            return False
        had_key = bool(lease.keys)
        jobs = sorted(self.values[key] for key in lease.keys if _TAKEN.match(key))
        super().revoke(lease_id)
        for job in jobs:
            self._end_job(job, outcome, delay)
        return had_key

    def withdraw(self, request: bytes) -> bool:
        """Undo the `request_lock` or `take` with this name. Return False if it has no lease."""
        lease = self.leases.by_request.get(request)
        return lease is not None and self.release(lease.id, "unused", 0)

    def revoke(self, lease_id: int) -> int:
        self.release(self._lease(lease_id).id, "failed", 0)
        return self.revision

    # -- locks and elections ----------------------------------------------------------------

    def request_lock(
        self, name: str, ttl: float, count: int, value: bytes, request: bytes = b""
    ) -> LockPosition:
        """Add a contender with a new lease."""
        validate_put(Put(key := lock_key(name, _LEASE_IDS.start), value))
        self._check_request(ttl, request)
        self._check_space(LEASE_BYTES + stored_size(StoredKey(key, value, lease=_LEASE_IDS.start)))
        lease_id = self._grant_own(ttl, request)
        key = lock_key(name, lease_id)
        self.delete(DeleteRange(key))  # an existing key would have an old token
        self._put(Put(key, value, lease_id), self._next_revision())
        return self._position_of(name, self.values[key], count)

    def lock_position(self, name: str, token: int, count: int) -> LockPosition | None:
        """Return None if the contender with `token` was deleted."""
        order = self._order_of(name)
        index = bisect_left(order, (token, b""))
        if index == len(order) or order[index][0] != token:
            return None
        return self._position_of(name, self.values[order[index][1]], count)

    def _order_of(self, name: str) -> list[tuple[int, bytes]]:
        return self.locks.get(f"{name}/".encode(), [])

    def _position_of(self, name: str, own: StoredKey, count: int) -> LockPosition:
        order = self._order_of(name)
        count = max(count, 1)
        index = bisect_left(order, (own.create_revision, own.key))
        nearest = [key for _, key in order[index - count : index]] if index >= count else []
        blockers = (min(nearest), max(nearest) + b"\0") if nearest else None
        return LockPosition(self.revision, own, blockers)

    def contenders(self, name: str, limit: int | None = None) -> KeyPage:
        """Return the holders and the waiters in their order."""
        kvs = (self.values[key] for _, key in self._order_of(name)[:limit])
        return KeyPage(self.revision, [*ResultSize(RESULT_BYTES).collect(kvs)])

    def lock_page(self, lock: bytes, position: int) -> list[Contender]:
        """Return some contenders of all locks, after the one at `position` in `lock`."""
        page = list[Contender]()
        size = 0
        for name in heapq.nsmallest(_PAGE_KEYS + 1, filter(lock.__le__, self.locks)):
            first = max(position, 0) if name == lock else 0
            order = self.locks[name][first : first + _PAGE_KEYS]
            for number, (token, key) in enumerate(order, first + 1):
                kv = self.values[key]
                owner = kv.value[:_OWNER_BYTES]
                ttl = self.leases[kv.lease].ttl
                page.append(Contender(name, number, owner, token, ttl))
                if (size := size + len(name)) > _PAGE_BYTES or len(page) == _PAGE_KEYS:
                    return page
        return page

    # -- maps -------------------------------------------------------------------------------

    def write_item(
        self, key: bytes, value: bytes | None, ttl: float | Literal["keep"], if_version: int | None
    ) -> int:
        """Set a key, or delete it with None. Return the revision, or 0 if nothing was changed."""
        validate_put(Put(key, value or b""))
        old = self.values.get(key, StoredKey(key))
        if if_version not in (None, old.mod_revision) or (value is None and not old.version):
            return 0
        if value is None:
            self.delete(DeleteRange(key))
        else:
            self._set_item(old, value, ttl)
        if old.lease in _LEASE_IDS and not self.leases[old.lease].keys:
            self.revoke(old.lease)
        return self.revision

    def _set_item(self, old: StoredKey, value: bytes, ttl: float | Literal["keep"]) -> None:
        growth = 0
        lease_id = old.lease
        if ttl != "keep":
            _check_seconds(ttl, _MICROSECOND if ttl else 0)
            ends_lease = old.lease in _LEASE_IDS and len(self.leases[old.lease].keys) == 1
            growth = LEASE_BYTES * (bool(ttl) - ends_lease)
            lease_id = _LEASE_IDS.start if ttl else 0  # the size does not depend on the id
        self._check_space(growth + self._growth(Put(old.key, value, lease_id)))
        if ttl and ttl != "keep":
            lease_id = self._grant_own(ttl)
        self._put(Put(old.key, value, lease_id), self._next_revision())

    def page(self, key: bytes, end: bytes, revision: int) -> KeyPage:
        """Return the beginning of a range. Unlike with `range`, the work and size are limited."""
        validate_key(key)
        self._check_revision(revision)
        revision = revision or self.revision
        kvs = list[StoredKey]()
        size = 0
        span = self._span(key, end)
        stop = span.start + _PAGE_KEYS
        next_key = self.sorted_keys[stop] if stop < span.stop else b""
        request = Range(key, next_key or end, _PAGE_KEYS + 1, revision)
        for kv in self._range(request, ResultSize(math.inf)).kvs:
            if size > _PAGE_BYTES or len(kvs) == _PAGE_KEYS:
                return KeyPage(revision, kvs, kv.key)
            kvs.append(kv)
            size += len(kv.key) + len(kv.value)
        return KeyPage(revision, kvs, next_key)

    # -- queues -----------------------------------------------------------------------------

    def queue_page(self, key: bytes, limit: int | None = None) -> tuple[list[QueueLengths], bytes]:
        """Return up to `limit` queues from `key` on, and the next key or no bytes.

        It examines no item. It also works during a command on another thread, but less exactly.
        """
        queues = list[QueueLengths]()
        size = 0
        for _ in range(min(limit or _PAGE_KEYS, _PAGE_KEYS)):
            start = bisect_left(self.sorted_keys, key)
            first = b"".join(self.sorted_keys[start : start + 1])
            if not first.startswith(b"queues/"):
                return queues, b""
            name, slash, _rest = first.removeprefix(b"queues/").partition(b"/")
            prefix = b"queues/%s/" % name
            key = prefix_end(prefix) if slash else first + b"\0"
            name = name.replace(b"%2F", b"/").replace(b"%25", b"%")
            lengths = QueueLengths.of(name, partial(self._count, prefix))
            if slash and any(lengths[1:]):
                queues.append(lengths)
            if (size := size + len(name)) > _PAGE_BYTES:
                break
        return queues, key

    def _count(self, queue: bytes, part: bytes) -> int:
        span = self._span(prefix := queue + part + b"/", prefix_end(prefix))
        return int(span.stop - span.start)

    def enqueue(self, name: str, value: bytes, key: str, delay: float) -> bool:
        """Return False if the queue already has an item with `key`."""
        queue = prefix_of("queues", name)
        marker = queue + b"keys/" + key.encode()
        validate_put(Put(marker, value))
        _check_seconds(delay)
        if key and marker in self.values:
            return False

        def puts(revision: int) -> list[Put]:
            item_id = b"%019d/%s" % (revision, key.encode())
            ready = _delayed(queue + b"ready/" + item_id, delay, self.clock.elapsed)
            item = [Put(queue + b"items/" + item_id, value), Put(ready, _Attempts().encode())]
            return [Put(marker), *item] if key else item

        self._check_space(sum(stored_size(StoredKey(put.key, put.value)) for put in puts(0)))
        for put in puts(revision := self._next_revision()):
            self._put(put, revision)
        return True

    def take(self, name: str, ttl: float, max_attempts: int, request: bytes = b"") -> Delivery:
        """Give the oldest ready item a new lease, and return it."""
        self._check_request(ttl, request)
        queue = prefix_of("queues", name)
        if self.taken_bytes > _TAKEN_RESERVE and (ready := self._first(queue + b"ready/")):
            self._check_space(LEASE_BYTES + stored_size(ready._replace(lease=1)))
        self.expire()
        while ready := self._first(queue + b"ready/"):
            item_id = ready.key.removeprefix(queue + b"ready/")
            revision = self._next_revision()
            self._delete(DeleteRange(ready.key), revision)
            if item := self.values.get(queue + b"items/" + item_id):
                failed, stopped, _ = _Attempts.of(ready)
                key = queue + b"taken/" + item_id
                value = _Attempts(failed, stopped, failed + 1 >= max_attempts).encode()
                self._put(Put(key, value, self._grant_own(ttl, request)), revision)
                return Delivery(revision, self.values[key], item.value, failed + 1)
        return Delivery(self.revision)

    def _end_job(self, taken: StoredKey, outcome: BlockEnd, delay: float) -> None:
        queue, item_id = _TAKEN.findall(taken.key)[0]
        if not (item := self.values.get(queue + b"items/" + item_id)):
            return
        (failed, stopped, is_last) = _Attempts.of(taken)
        revision = self._next_revision()
        if outcome == "stopped" and stopped >= _FREE_STOPS:
            outcome = "failed"
        if outcome == "done" or (outcome == "failed" and is_last):
            self._delete(DeleteRange(item.key), revision)
            self._delete(DeleteRange(queue + b"keys/" + item_id.partition(b"/")[2]), revision)
            if outcome == "failed":
                self._put(Put(queue + b"dead/" + item_id, item.value), revision)
            return
        attempts = _Attempts(failed + (outcome == "failed"), stopped + (outcome == "stopped"))
        delay = delay if outcome == "failed" else 0
        ready = _delayed(queue + b"ready/" + item_id, delay, self.clock.elapsed)
        self._put(Put(ready, attempts.encode()), revision)

    def expire(self) -> bool:
        """Also make some delayed items ready."""
        has_more = super().expire()
        for _ in range(EXPIRY_STEPS):
            timer = self._first(_TIMERS)
            if timer is None or _seconds_until(timer, self.clock.elapsed) > 0:
                return has_more
            self._delete(DeleteRange(timer.key), revision := self._next_revision())
            if match := _TIMER.fullmatch(timer.key):
                self._put(Put(match[2], timer.value), revision)
        return True

    def seconds_until_expiry(self) -> float | None:
        seconds = super().seconds_until_expiry()
        timer = self._first(_TIMERS)
        if timer is None:
            return seconds
        return min(
            _seconds_until(timer, self.clock.elapsed), math.inf if seconds is None else seconds
        )


def _check_seconds(seconds: float, minimum: float = 0) -> None:
    if not minimum <= seconds <= MAX_TTL:
        raise InvalidRequest("the number of seconds is out of range")


def _delayed(target: bytes, seconds: float, now: float) -> bytes:
    """Return the key that becomes `target` at `seconds` after `now`."""
    due = math.ceil((now + seconds) / _MICROSECOND)
    return b"%s%019d/%s" % (_TIMERS, due, target) if seconds else target


def _seconds_until(timer: StoredKey, now: float) -> float:
    match = _TIMER.fullmatch(timer.key)
    return int(match[1]) * _MICROSECOND - now if match else 0


def _taken_size(kv: StoredKey | None) -> int:
    return LEASE_BYTES + stored_size(kv) if kv and kv.lease and _TAKEN.match(kv.key) else 0
