"""Coordination: the key-value store with the commands of locks, elections, maps and queues.

With only the requests of etcd, a client needs several round trips to take an item from a queue, and
must retry after conflicts. Here this is one command, and so are the request of a lock and a
conditional write to a map. The data is still in ordinary keys, so watches, leases, snapshots and
the quota work for all primitives::

    NAME/LEASE                          a holder or a waiter of a lock or an election, as in etcd
    maps/NAME/KEY                       a value of a map; with a TTL, it has a lease
    queues/NAME/items/ID                an item; ID is its revision, "/", and its key if it has one
    queues/NAME/keys/KEY                exists while an item has this key; see `_Marker`
    queues/NAME/ready/ID                the item can be taken; the value has its `_Attempts`
    queues/NAME/taken/ID                replaces ready/ID while a worker has it; it has a lease
    queues/NAME/dead/ID                 the item after its last attempt; it replaces items/ID
    queue-timers/MICROSECONDS/TARGET    a delayed item; TARGET is its future key in ready/

The holders and waiters of a lock are its *contenders*. Their order is that of their *tokens*, the
revisions at which their keys were created. Example: three clients request a lock at the revisions
7, 8 and 9. Token 7 holds it. (With a `count` above 1, the first `count` tokens do.) Token 9 waits
for a change of the key of token 8, and then reads its position again. So a release wakes one
waiter, not all. The lease of a contender stores its `count`, and a request with another is refused.

Example for a queue: `enqueue` writes items/ID and ready/ID. `take` replaces ready/ID by taken/ID
with a new lease. This delivery is a *job*. `release` with the outcome "done" deletes the item. If
the job fails or its lease expires, the item returns to ready/, or moves to dead/ after its last
attempt. A job that was cancelled also returns the item, and the first ten cancellations use no
attempt. If `enqueue` or the release of a failed job has a delay, the item first waits in
queue-timers/, until `expire` moves it to ready/.

Items with the same key never run at the same time, and the last value always runs. Until an item is
taken, `enqueue` with its key replaces its value. After that, the worker may have read older data,
so `enqueue` adds a *successor*. It has only its key in items/, until the first item is done or
dead. For example, "v1" is taken, and "v2" and "v3" arrive. The next job with this key has "v3".

`release` also frees a lock, and `withdraw` undoes a request whose response was lost. The queries
`page`, `lock_page` and `queue_page` list keys, locks and queues in parts.

Invariants:

- Clients of etcd can write all these keys. So no command may fail because of their content.
- Unless such a client interferes, each key in items/ has exactly one key in ready/, taken/ or
  queue-timers/. Only a successor has none.
- A key of a queue has at most two items, and at most one of them was never taken.
- The attributes that this class adds to `KeyValueStore` are indexes. `_index` computes them from
  the keys, so a snapshot does not contain them.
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

from raftify.concurrency.leases.backend import BlockEnd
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
from raftify.errors import ConfigError

#: The first parts of the keys of maps and queues. The name of a lock must not begin with such a
#: part.
RESERVED_NAMES: Final = ("maps", "queues", "queue-timers")
#: The ids of the leases that the commands of this module create. An id is the start of this range
#: plus a revision. So their keys NAME/LEASE sort in the order of their tokens, and the range that a
#: waiter watches normally has no keys of other contenders.
_LEASE_IDS: Final = range(0x7261 << 48, 0x7262 << 48)
#: The prefix of all timers. It includes the first of the 20 digits of the time.
_TIMERS: Final = b"queue-timers/0"
_TIMER: Final = re.compile(_TIMERS + rb"(\d{19})/(queues/[^/]*/ready/.*)", re.DOTALL)
_TAKEN: Final = re.compile(rb"(queues/[^/]*/)taken/(.*)", re.DOTALL)
_ATTEMPTS: Final = re.compile(rb"(\d{1,18}) (\d{1,18}) ([01])")
_MARKER: Final = re.compile(rb"(\d{19}) (\d{18})")
#: This number of an item's jobs can end as "stopped" without using an attempt. Later stops count as
#: failures. A timeout around a hanging job is also a stop, and would otherwise repeat it forever.
_FREE_STOPS: Final = 10
#: `take` ignores the quota while the keys and leases of all taken items have at most these bytes.
#: Otherwise workers could not empty a queue that has filled the quota.
_TAKEN_RESERVE: Final = 8 << 20
#: The maximum length of the name of a request; see `StoredLease.request`.
REQUEST_BYTES: Final = 12
_MICROSECOND: Final = 1e-6
#: The limits for one result of `page`, `lock_page` and `queue_page`: its items, and about its
#: bytes.
_PAGE_KEYS: Final = 1000
_PAGE_BYTES: Final = 1 << 20
_QUEUE_KEY: Final = re.compile(rb"queues/[^/]*/(items|ready|taken|dead)/")
#: `lock_page` returns at most these bytes of a contender's value.
_OWNER_BYTES: Final = 200


class LockPosition(NamedTuple):
    """Whether a contender holds its lock at `revision`.

    Attributes:
        own: the key of the contender.
        blockers: None if the contender holds the lock. Otherwise the range of keys to watch: the
            contender cannot get the lock before one of these keys is deleted.
    """

    revision: int
    own: StoredKey
    blockers: tuple[bytes, bytes] | None


class KeyPage(NamedTuple):
    """Keys at `revision`. The next page begins at `next_key`, which is empty on the last page."""

    revision: int
    kvs: list[StoredKey]
    next_key: bytes = b""


class Contender(NamedTuple):
    """A holder or a waiter of a lock, for `raftify-cli describe`.

    Attributes:
        lock: the name of the lock and "/", as `lock_of` returns it.
        position: the place in the order of the lock's contenders, from 1.
        owner: the beginning of the key's value, which names the client.
        ttl: the TTL of its lease in seconds.
    """

    lock: bytes
    position: int
    owner: bytes
    token: int
    ttl: float


class QueueLengths(NamedTuple):
    """The number of items of a queue in each state."""

    name: bytes
    ready: int
    delayed: int
    taken: int
    dead: int

    @classmethod
    def of(cls, name: bytes, count: Callable[[bytes], int]) -> QueueLengths:
        """Compute the lengths with `count`, which returns the number of keys in a part of a queue.

        Timers are sorted by time, not by queue. So the delayed items are computed as the items that
        are neither ready nor taken. This includes the successors.
        """
        items, ready, taken, dead = map(count, (b"items", b"ready", b"taken", b"dead"))
        return cls(name, ready, max(items - ready - taken, 0), taken, dead)


class Delivery(NamedTuple):
    """The result of `take` at `revision`.

    Attributes:
        own: the item's key in taken/, which has the lease. None if no item was ready.
        value: the encoded item.
        attempt: one more than the number of failed attempts.
    """

    revision: int
    own: StoredKey | None = None
    value: bytes = b""
    attempt: int = 0


class _Attempts(NamedTuple):
    """The earlier deliveries of an item: the value of its key in ready/, taken/ or queue-timers/.

    Attributes:
        failed, stopped: the number of jobs that have ended with this `BlockEnd`.
        is_last: the item becomes a dead letter if the running job fails. `take` stores this,
            because only the worker knows `max_attempts`, and the job can fail by an expiry.
    """

    failed: int = 0
    stopped: int = 0
    is_last: bool = False

    @classmethod
    def of(cls, kv: StoredKey) -> _Attempts:
        """Parse the value of `kv`. An invalid value counts as an item without earlier attempts."""
        match = _ATTEMPTS.fullmatch(kv.value)
        return cls(int(match[1]), int(match[2]), match[3] == b"1") if match else cls()

    def encode(self) -> bytes:
        return b"%d %d %d" % self


class _Marker(NamedTuple):
    """The item with a key that was never taken: the value of the key in keys/.

    The value is empty if there is no such item, because the only item with this key was taken.

    Attributes:
        revision: the beginning of the item's ID.
        due: for a successor, the end of its delay in microseconds of elapsed time; or 0.
    """

    revision: int
    due: int = 0

    @classmethod
    def of(cls, kv: StoredKey | None) -> _Marker | None:
        match = kv and _MARKER.fullmatch(kv.value)
        return cls(int(match[1]), int(match[2])) if match else None

    def encode(self) -> bytes:
        return b"%019d %018d" % self

    def item_id(self, key: bytes) -> bytes:
        return b"%019d/%s" % (self.revision, key)


def prefix_of(kind: Literal["maps", "queues"], name: str) -> bytes:
    """Return the prefix of the keys of a map or a queue.

    A "/" in the name is escaped, so that the map "a" does not contain the keys of the map "a/b".
    """
    return f"{kind}/{name.replace('%', '%25').replace('/', '%2F')}/".encode()


def lock_key(name: str, lease_id: int) -> bytes:
    return f"{name}/{lease_id:x}".encode()


def lock_of(kv: StoredKey) -> bytes:
    """Return `NAME/` if `kv` is a contender of a lock, and otherwise b"".

    A contender has a lease, and its key ends with "/" and the id of this lease in hex.
    """
    suffix = b"/%x" % kv.lease
    return kv.key[: 1 - len(suffix)] if kv.lease and kv.key.endswith(suffix) else b""


@dataclass
class Coordination(KeyValueStore):
    """The replicated state of the coordination service. `protocol.py` lists its requests.

    Attributes:
        locks: the contenders of each lock as sorted pairs of token and key, by the lock's `NAME/`.
        contender_count: the number of contenders of all locks.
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
        # Only the creation and the deletion of a key change the counts.
        if not (old and new.version) and (match := _QUEUE_KEY.match(new.key)):
            self.queue_keys[match[1]] += 1 if new.version else -1
        if new.lease or (old and old.lease):
            self.taken_bytes += _taken_size(new) - _taken_size(old)

    def _grant_own(self, ttl: float, request: bytes = b"", count: int = 1) -> int:
        """Create a lease for the key that the next revision writes, and return its id."""
        # After a recovery, the revision is larger than the range.
        lease_id = _LEASE_IDS[self._next_revision() % len(_LEASE_IDS)]
        # A client of etcd can choose any id, so this one can be in use. With 0, `_grant` finds
        # another.
        return self._grant(ttl, 0 if lease_id in self.leases else lease_id, request, count).id

    def _first(self, prefix: bytes) -> StoredKey | None:
        """Return the lowest key that begins with `prefix`, or None."""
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
        """End the lease of a contender or a job. Return False if its key was already deleted.

        Args:
            outcome: decides what happens to the item of a job. It has no effect on a lock.
            delay: seconds until the item of a failed job is ready again.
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
        """Undo the `request_lock` or `take` with the name `request`.

        A client calls this if it has not received the id of its lease. Return False if there is
        nothing to undo: the request has not run, has found no item, or its key is already deleted.
        """
        lease = self.leases.by_request.get(request)
        return lease is not None and self.release(lease.id, "unused", 0)

    def revoke(self, lease_id: int) -> int:
        """Delete a lease and its keys, also for `expire`. A job with this lease has failed."""
        self.release(self._lease(lease_id).id, "failed", 0)
        return self.revision

    # -- locks and elections ----------------------------------------------------------------

    def request_lock(
        self, name: str, ttl: float, count: int, value: bytes, request: bytes = b""
    ) -> LockPosition:
        """Add a contender with a new lease of `ttl` seconds, and return its position.

        Args:
            count: the number of contenders that can hold the lock at a time.
            value: the value of the key, which names the client.
            request: a name for `withdraw`.

        Raises:
            ConfigError: a contender has another `count`.
        """
        validate_put(Put(key := lock_key(name, _LEASE_IDS.start), value))
        self._check_request(ttl, request)
        self._check_count(name, count)
        self._check_space(LEASE_BYTES + stored_size(StoredKey(key, value, lease=_LEASE_IDS.start)))
        lease_id = self._grant_own(ttl, request, count)
        key = lock_key(name, lease_id)
        # A client of etcd may have created this key. A put would keep its old `create_revision` as
        # the token, and the new contender would pass the waiters.
        self.delete(DeleteRange(key))
        self._put(Put(key, value, lease_id), self._next_revision())
        return self._position_of(name, self.values[key], count)

    def _check_count(self, name: str, count: int) -> None:
        order = self._order_of(name)
        # Only clients of etcd join without this check. All contenders after such a client have its
        # count of 1, so the first and the last contender show each difference.
        for _, key in order[:1] + order[-1:]:
            if (other := self.leases[self.values[key].lease].count) != count:
                raise ConfigError(
                    f"the lock {name!r:.200} has a holder or a waiter with count={other}, so "
                    f"count={count} is refused: use the same count in all clients, or another name"
                )

    def lock_position(self, name: str, token: int, count: int) -> LockPosition | None:
        """Return the position of the contender with `token`, or None if its key was deleted."""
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
        # The first `count` contenders hold the lock. A waiter cannot become one of them while all
        # of the `count` contenders directly before it exist. So it watches only their keys.
        nearest = [key for _, key in order[index - count : index]] if index >= count else []
        blockers = (min(nearest), max(nearest) + b"\0") if nearest else None
        return LockPosition(self.revision, own, blockers)

    def contenders(self, name: str, limit: int | None = None) -> KeyPage:
        """Return the holders and then the waiters of a lock, at most `limit` of them."""
        kvs = (self.values[key] for _, key in self._order_of(name)[:limit])
        return KeyPage(self.revision, [*ResultSize(RESULT_BYTES).collect(kvs)])

    def lock_page(self, lock: bytes, position: int) -> list[Contender]:
        """Return the next page of the contenders of all locks, sorted by lock and position.

        `lock` and `position` are those of the last contender of the previous page. An empty result
        is the end.
        """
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
    ) -> int | None:
        """Set a key of a map, and return the store's revision.

        Without a change, return None for a wrong `if_version`, and 0 if there is nothing to delete.

        Args:
            value: None deletes the key.
            ttl: seconds until the key expires; 0 for never. "keep" keeps its current lease.
            if_version: write only if this is the key's `mod_revision`, which is 0 for a missing
                key. None writes in any case.
        """
        validate_put(Put(key, value or b""))
        old = self.values.get(key, StoredKey(key))
        if if_version not in (None, old.mod_revision):
            return None
        if value is None and not old.version:
            return 0
        if value is None:
            self.delete(DeleteRange(key))
        else:
            self._set_item(old, value, ttl)
        # Each write with a TTL creates a lease. The previous lease would use the quota until its
        # end.
        if old.lease in _LEASE_IDS and not self.leases[old.lease].keys:
            self.revoke(old.lease)
        return self.revision

    def _set_item(self, old: StoredKey, value: bytes, ttl: float | Literal["keep"]) -> None:
        """Check the quota, and write the key.

        The old lease of the key counts as freed if `write_item` revokes it afterwards.
        """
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
        """Return the beginning of a range at `revision`, or at the current revision for 0.

        Unlike `range`, this accepts a range of any size, because the caller reads it in pages.
        """
        validate_key(key)
        self._check_revision(revision)
        revision = revision or self.revision
        kvs = list[StoredKey]()
        size = 0
        span = self._span(key, end)
        stop = span.start + _PAGE_KEYS
        next_key = self.sorted_keys[stop] if stop < span.stop else b""
        # Read only up to `next_key`, to limit the work. At an old revision, this part can have more
        # keys than now, so the loop also counts them.
        request = Range(key, next_key or end, _PAGE_KEYS + 1, revision)
        for kv in self._range(request, ResultSize(math.inf)).kvs:
            if size > _PAGE_BYTES or len(kvs) == _PAGE_KEYS:
                return KeyPage(revision, kvs, kv.key)
            kvs.append(kv)
            size += len(kv.key) + len(kv.value)
        return KeyPage(revision, kvs, next_key)

    # -- queues -----------------------------------------------------------------------------

    def queue_page(self, key: bytes, limit: int | None = None) -> tuple[list[QueueLengths], bytes]:
        """Return the lengths of up to `limit` queues, from the key `key` on.

        The second result is the `key` of the next page, or b"" at the end. The lengths come from
        binary searches, so the time does not depend on the number of items. The metrics call this
        while another thread runs a command. It does not fail then, but can be inexact.
        """
        queues = list[QueueLengths]()
        size = 0
        for _ in range(min(limit or _PAGE_KEYS, _PAGE_KEYS)):
            start = bisect_left(self.sorted_keys, key)
            # A slice raises no IndexError, even if the other thread has just shortened the list.
            first = b"".join(self.sorted_keys[start : start + 1])
            if not first.startswith(b"queues/"):
                return queues, b""
            name, slash, _rest = first.removeprefix(b"queues/").partition(b"/")
            prefix = b"queues/%s/" % name
            # Continue after this queue. A key without a second "/" belongs to no queue, and is
            # skipped.
            key = prefix_end(prefix) if slash else first + b"\0"
            name = name.replace(b"%2F", b"/").replace(b"%25", b"%")
            lengths = QueueLengths.of(name, partial(self._count, prefix))
            if slash and any(lengths[1:]):
                queues.append(lengths)
            if (size := size + len(name)) > _PAGE_BYTES:
                break
        return queues, key

    def _count(self, queue: bytes, part: bytes) -> int:
        """Return the number of keys in a part of the queue with the prefix `queue`."""
        span = self._span(prefix := queue + part + b"/", prefix_end(prefix))
        return int(span.stop - span.start)

    def enqueue(self, name: str, value: bytes, key: str, delay: float) -> bool:
        """Add an item that is ready after `delay` seconds.

        If an item with `key` was never taken, only replace its value, and return False.
        """
        queue = prefix_of("queues", name)
        item_key = key.encode()
        marker_key = queue + b"keys/" + item_key
        validate_put(Put(marker_key, value))
        _check_seconds(delay)
        waiting = self._waiting(queue, item_key)
        now = self.clock.elapsed

        def puts(revision: int) -> list[Put]:
            due = math.ceil((now + delay) / _MICROSECOND) if delay else 0
            marker = waiting or _Marker(revision, due)
            item_id = marker.item_id(item_key)
            item = Put(queue + b"items/" + item_id, value)
            if waiting:
                return [item]
            ready = Put(_delayed(queue + b"ready/" + item_id, delay, now), _Attempts().encode())
            if not key:
                return [item, ready]
            if marker_key in self.values:  # the item is a successor
                return [Put(marker_key, marker.encode()), item]
            return [Put(marker_key, marker.encode()), item, ready]

        self._check_space(sum(map(self._growth, puts(0))))
        for put in puts(revision := self._next_revision()):
            self._put(put, revision)
        return waiting is None

    def _waiting(self, queue: bytes, key: bytes) -> _Marker | None:
        """Return the marker of the item with `key` that was never taken, if there is one."""
        marker = _Marker.of(self.values.get(queue + b"keys/" + key)) if key else None
        return marker if marker and queue + b"items/" + marker.item_id(key) in self.values else None

    def _pass_key(self, queue: bytes, item_id: bytes, revision: int) -> None:
        """Start the successor of an item that no longer exists. Without one, free its key."""
        key = item_id.partition(b"/")[2]
        if successor := self._waiting(queue, key):
            now = self.clock.elapsed
            delay = max(successor.due * _MICROSECOND - now, 0)
            ready = _delayed(queue + b"ready/" + successor.item_id(key), delay, now)
            self._put(Put(ready, _Attempts().encode()), revision)
        else:
            self._delete(DeleteRange(queue + b"keys/" + key), revision)

    def take(self, name: str, ttl: float, max_attempts: int, request: bytes = b"") -> Delivery:
        """Give the oldest ready item a new lease of `ttl` seconds, and return it.

        Args:
            max_attempts: the item becomes a dead letter when it has failed this number of times.
            request: a name for `withdraw`.
        """
        self._check_request(ttl, request)
        queue = prefix_of("queues", name)
        if self.taken_bytes > _TAKEN_RESERVE and (ready := self._first(queue + b"ready/")):
            self._check_space(LEASE_BYTES + stored_size(ready._replace(lease=1)))
        # Delayed items that are due, and the items of expired jobs, can be taken without waiting
        # for the leader's next `expire`.
        self.expire()
        # The loop deletes keys in ready/ whose item a client of etcd has deleted.
        while ready := self._first(queue + b"ready/"):
            item_id = ready.key.removeprefix(queue + b"ready/")
            revision = self._next_revision()
            self._delete(DeleteRange(ready.key), revision)
            if item := self.values.get(queue + b"items/" + item_id):
                item_key = item_id.partition(b"/")[2]
                waiting = self._waiting(queue, item_key)
                if waiting and waiting.item_id(item_key) == item_id:
                    self._put(Put(queue + b"keys/" + item_key), revision)
                failed, stopped, _ = _Attempts.of(ready)
                key = queue + b"taken/" + item_id
                value = _Attempts(failed, stopped, failed + 1 >= max_attempts).encode()
                self._put(Put(key, value, self._grant_own(ttl, request)), revision)
                return Delivery(revision, self.values[key], item.value, failed + 1)
            self._pass_key(queue, item_id, revision)
        return Delivery(self.revision)

    def _end_job(self, taken: StoredKey, outcome: BlockEnd, delay: float) -> None:
        """Delete the item of an ended job, make it a dead letter, or return it to its queue.

        `taken` is the job's key in taken/. The caller has already deleted it.
        """
        queue, item_id = _TAKEN.findall(taken.key)[0]
        revision = self._next_revision()
        if not (item := self.values.get(queue + b"items/" + item_id)):
            self._pass_key(queue, item_id, revision)
            return
        (failed, stopped, is_last) = _Attempts.of(taken)
        if outcome == "stopped" and stopped >= _FREE_STOPS:
            outcome = "failed"
        if outcome == "done" or (outcome == "failed" and is_last):
            self._delete(DeleteRange(item.key), revision)
            self._pass_key(queue, item_id, revision)
            if outcome == "failed":
                self._put(Put(queue + b"dead/" + item_id, item.value), revision)
            return
        attempts = _Attempts(failed + (outcome == "failed"), stopped + (outcome == "stopped"))
        delay = delay if outcome == "failed" else 0
        ready = _delayed(queue + b"ready/" + item_id, delay, self.clock.elapsed)
        self._put(Put(ready, attempts.encode()), revision)

    def expire(self) -> bool:
        """Revoke some due leases, and make some due items ready. Return True if more can be due."""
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
    """Return the key of a timer that becomes `target` in `seconds`. For 0, return `target`."""
    due = math.ceil((now + seconds) / _MICROSECOND)
    return b"%s%019d/%s" % (_TIMERS, due, target) if seconds else target


def _seconds_until(timer: StoredKey, now: float) -> float:
    """Return the seconds until a timer is due. An invalid key is due, so `expire` deletes it."""
    match = _TIMER.fullmatch(timer.key)
    return int(match[1]) * _MICROSECOND - now if match else 0


def _taken_size(kv: StoredKey | None) -> int:
    """Return the bytes with which `kv` counts for `Coordination.taken_bytes`."""
    return LEASE_BYTES + stored_size(kv) if kv and kv.lease and _TAKEN.match(kv.key) else 0
