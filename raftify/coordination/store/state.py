"""Coordination: the replicated state of the coordination service.

All data of the primitives is in ordinary keys. Clients of etcd can write them, too, so the commands
accept any content.

    NAME/LEASE                          a holder or a waiter of a lock or an election, as in etcd
    maps/NAME/KEY                       a value of a map
    queues/NAME/items/ID                an item; ID is its revision, "/", and its key if it has one
    queues/NAME/keys/KEY                exists while an item has this key
    queues/NAME/ready/ID                the item can be taken; the value counts its attempts
    queues/NAME/dead/ID                 an item after its last attempt
    queue-timers/MICROSECONDS/TARGET    a delayed or taken item; TARGET is its next key
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left, insort
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from raftify.coordination.store.key_values import MAX_TTL, KeyValueStore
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
_TIMER: Final = re.compile(_TIMERS + rb"(\d{19})/(queues/[^/]*/)(ready|dead)/(.*)", re.DOTALL)
_MICROSECOND: Final = 1e-6
_PAGE_KEYS: Final = 1000
_PAGE_BYTES: Final = 1 << 20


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


class Delivery(NamedTuple):
    """An item that was taken at `revision`. `timer` is empty if the queue had none."""

    revision: int
    timer: bytes = b""
    value: bytes = b""
    attempt: int = 0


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
    """

    locks: dict[bytes, list[tuple[int, bytes]]] = field(default_factory=dict)

    def _index(self, new: StoredKey, old: StoredKey | None) -> None:
        super()._index(new, old)
        if old and old.lease and (lock := lock_of(old)):
            order = self.locks[lock]
            del order[bisect_left(order, (old.create_revision, old.key))]
            if not order:
                del self.locks[lock]
        if new.lease and (lock := lock_of(new)):
            insort(self.locks.setdefault(lock, []), (new.create_revision, new.key))

    def _grant_own(self, ttl: float) -> int:
        lease_id = _LEASE_IDS[self._next_revision()]
        return self._grant(ttl, 0 if lease_id in self.leases else lease_id).id

    def _first(self, prefix: bytes) -> StoredKey | None:
        span = self._span(prefix, prefix_end(prefix))
        return self.values[self.sorted_keys[span.start]] if span.start < span.stop else None

    # -- locks and elections ----------------------------------------------------------------

    def request_lock(self, name: str, ttl: float, count: int, value: bytes) -> LockPosition:
        """Add a contender with a new lease."""
        validate_put(Put(key := lock_key(name, _LEASE_IDS.start), value))
        _check_seconds(ttl, _MICROSECOND)
        self._check_space(LEASE_BYTES + stored_size(StoredKey(key, value, lease=_LEASE_IDS.start)))
        lease_id = self._grant_own(ttl)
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
        order, count = self._order_of(name), max(count, 1)
        index = bisect_left(order, (own.create_revision, own.key))
        nearest = [key for _, key in order[index - count : index]] if index >= count else []
        blockers = (min(nearest), max(nearest) + b"\0") if nearest else None
        return LockPosition(self.revision, own, blockers)

    def contenders(self, name: str, limit: int | None = None) -> KeyPage:
        """Return the holders and the waiters in their order."""
        kvs = (self.values[key] for _, key in self._order_of(name)[:limit])
        return KeyPage(self.revision, [*ResultSize(RESULT_BYTES).collect(kvs)])

    def renew_locks(self, lease_ids: list[int]) -> list[int]:
        """Renew the leases that still exist, and return their ids."""
        return [self.renew(lease_id).id for lease_id in lease_ids if lease_id in self.leases]

    def release_lock(self, lease_id: int) -> bool:
        """Remove a contender. Return False if it was already deleted."""
        if lease_id not in self.leases:
            return False
        had_key = bool(self.leases[lease_id].keys)
        self.revoke(lease_id)
        return had_key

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
        growth, lease_id = 0, old.lease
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
        revision, kvs, size = revision or self.revision, list[StoredKey](), 0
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
            item = [Put(queue + b"items/" + item_id, value), Put(ready, b"0")]
            return [Put(marker), *item] if key else item

        self._check_space(sum(stored_size(StoredKey(put.key, put.value)) for put in puts(0)))
        for put in puts(revision := self._next_revision()):
            self._put(put, revision)
        return True

    def take(self, name: str, ttl: float, max_attempts: int) -> Delivery:
        """Hide the oldest ready item for `ttl` seconds, and return it.

        This and the end of a delivery ignore the quota, because workers must be able to empty a
        queue. They only rename keys, and a timer's key is about 50 bytes longer.
        """
        _check_seconds(ttl, _MICROSECOND)
        self._run_timers()
        queue = prefix_of("queues", name)
        while ready := self._first(queue + b"ready/"):
            item_id, revision = ready.key.removeprefix(queue + b"ready/"), self._next_revision()
            self._delete(DeleteRange(ready.key), revision)
            if item := self.values.get(queue + b"items/" + item_id):
                attempt = _attempts(ready) + 1
                target = ready.key if attempt < max_attempts else queue + b"dead/" + item_id
                timer = _delayed(target, ttl, self.clock.elapsed)
                self._put(Put(timer, b"%d" % attempt), revision)
                return Delivery(revision, timer, item.value, attempt)
        return Delivery(self.revision)

    def finish(
        self, timer: bytes, token: int, outcome: Literal["done", "failed", "unused"], delay: float
    ) -> bool:
        """End a delivery. Return False if it has already ended. A retry waits `delay` seconds."""
        _check_seconds(delay)
        kv = self.values.get(timer)
        if kv is None or kv.mod_revision != token or not timer.startswith(_TIMERS):
            return False
        self._end_timer(kv, outcome, delay)
        return True

    def _end_timer(self, timer: StoredKey, outcome: str, delay: float = 0) -> None:
        self.delete(DeleteRange(timer.key))
        if not (match := _TIMER.fullmatch(timer.key)):
            return
        (_, queue, target, item_id), revision = match.groups(), self._next_revision()
        if not (item := self.values.get(queue + b"items/" + item_id)):
            return
        if outcome == "unused" or (outcome == "failed" and target == b"ready"):
            attempts = b"%d" % (_attempts(timer) - (outcome == "unused"))
            ready = _delayed(queue + b"ready/" + item_id, delay, self.clock.elapsed)
            self._put(Put(ready, attempts), revision)
            return
        self._delete(DeleteRange(item.key), revision)
        self._delete(DeleteRange(queue + b"keys/" + item_id.partition(b"/")[2]), revision)
        if outcome == "failed":
            self._put(Put(queue + b"dead/" + item_id, item.value), revision)

    def _run_timers(self) -> None:
        while (timer := self._first(_TIMERS)) and _seconds_until(timer, self.clock.elapsed) <= 0:
            self._end_timer(timer, "failed")

    def expire(self) -> None:
        super().expire()
        self._run_timers()

    def seconds_until_expiry(self) -> float | None:
        seconds, timer = super().seconds_until_expiry(), self._first(_TIMERS)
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


def _attempts(kv: StoredKey) -> int:
    return int(kv.value[:18]) if kv.value.isdigit() else 0
