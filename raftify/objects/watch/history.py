"""ChangeHistory: the recent transactions of one member, from which its watches read."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncGenerator
from contextlib import suppress
from itertools import takewhile
from operator import itemgetter
from threading import Lock
from typing import Final, NamedTuple

from msgspec import DecodeError, Struct, msgpack

from raftify.errors import (
    ChangesLost,
    DeadlineExceeded,
    NodeStopped,
    NoLeader,
    Overloaded,
    UnsupportedCommand,
)
from raftify.objects.store.records import (
    END,
    FRAMEWORK,
    MAX_KEY_BYTES,
    ChangeEntry,
    Changes,
    Head,
    LoggedTransaction,
    after_prefix,
)
from raftify.objects.store.replica import Replica
from raftify.raft.api.raft import Raft

#: The query for `ChangeHistory.position`. No call begins with this byte.
POSITION_QUERY: Final = b"\xc1position"
#: Above this size, the history drops its oldest quarter.
MAX_BYTES = 16 << 20
#: The memory of an entry in addition to its encoded transactions.
_ENTRY_BYTES: Final = 128
#: In its turn, a watch decodes entries up to this size, or a single larger one.
_STEP_BYTES: Final = 64 << 10
#: After a step with many records, all watches pause for about the time that the step has taken.
#: Otherwise a few requests for old changes would keep the event loop busy for minutes.
_MANY_RECORDS: Final = 1000
_RECORD_SECONDS: Final = 1e-6
#: Seconds after which a watch learns its position although no change has matched. Otherwise it
#: could not continue on another member.
_PROGRESS_SECONDS: Final = 0.5
#: Seconds until a watch asks the leader again.
_RETRY_INTERVAL: Final = 0.1

_decode_transactions: Final = msgpack.Decoder(list[LoggedTransaction]).decode


class WatchRequest(Struct, array_like=True, forbid_unknown_fields=True):
    """Selects the changes after a revision, of the keys with `low <= key < high`.

    Attributes:
        cluster_uid: of the cluster in which `after` was read; empty if it is not known.
    """

    low: bytes
    high: bytes
    after: int = 0
    cluster_uid: str = ""


class WatchUpdate(Struct, array_like=True):
    """The selected changes since the previous update, and the position after them."""

    revision: int
    cluster_uid: str
    transactions: list[LoggedTransaction] = []


class _Recent(NamedTuple):
    """The last revision and the encoded transactions of one entry.

    Optimized: bytes need no estimate of their size, and no work of the garbage collector.
    """

    revision: int
    data: bytes
    has_ranges: bool


class ChangeHistory:
    """Has all transactions between two revisions. A slow watch never delays `apply`.

    The state machine's thread adds the entries. Use the methods on the event loop.
    """

    def __init__(self, raft: Raft[Replica]) -> None:
        self._raft = raft
        self._replica = raft.state_machine()
        self._loop = asyncio.get_running_loop()
        self._lock = Lock()
        #: One watch decodes in each iteration of the event loop. Hundreds would delay heartbeats.
        self._turn = asyncio.Lock()
        self._entries: list[_Recent] = []
        self._bytes = 0
        #: Exists while a watch waits, so that `apply` does not wake the event loop otherwise.
        self._changed: asyncio.Event | None = None
        self._has_ended = False
        with self._lock:
            self._replica.on_applied = self._on_applied
            #: The history has the changes after the revision `_start`, up to `_head`.
            self._head = self._replica.head
            self._start = self._head.revision

    def _on_applied(self, previous: Head, entry: ChangeEntry | None) -> None:
        head = self._replica.head
        with self._lock:
            if head.revision <= self._head.revision:
                return  # for example, while the records are rebuilt from the log
            has_other_uid = previous.cluster_uid not in ("", head.cluster_uid)
            if entry is None or has_other_uid or previous.recoveries != head.recoveries:
                # A snapshot or a recovery has replaced the records.
                self._entries, self._bytes, self._start = [], 0, head.revision
            elif entry.transactions:
                has_ranges = any(each.changes.ranges for each in entry.transactions)
                self._add(_Recent(head.revision, msgpack.encode(entry.transactions), has_ranges))
            self._head = head
            changed, self._changed = self._changed, None
        if changed is not None:
            self._loop.call_soon_threadsafe(changed.set)

    def _add(self, entry: _Recent) -> None:
        self._entries.append(entry)
        self._bytes += len(entry.data) + _ENTRY_BYTES
        if self._bytes > MAX_BYTES:
            count = 0
            while self._bytes > MAX_BYTES * 3 // 4:
                self._start, dropped, _ = self._entries[count]
                self._bytes -= len(dropped) + _ENTRY_BYTES
                count += 1
            del self._entries[:count]

    def end(self) -> None:
        """End the current and all later watches."""
        with self._lock:
            self._has_ended = True
            if self._changed is not None:
                self._changed.set()

    async def _wait_for_change(self, head: Head) -> None:
        with self._lock:
            if self._head is not head or self._has_ended:
                return
            changed = self._changed = self._changed or asyncio.Event()
        await changed.wait()

    async def position(self) -> bytes:
        """Return the encoded `WatchUpdate` after which a new watch begins."""
        while self._is_before_recovery(head := self._head) and not self._has_ended:
            await self._wait_for_change(head)
        return msgpack.encode(WatchUpdate(head.revision, head.cluster_uid))

    def _is_before_recovery(self, head: Head) -> bool:
        """Return True if the leader has not yet written its first entry after a recovery."""
        return head.cluster_uid not in ("", self._raft.metrics().membership.cluster_uid)

    async def stream(self, data: bytes) -> AsyncGenerator[bytes, None]:
        """Like `follow`, with the encoded request and the encoded updates of a client."""
        try:
            request = msgpack.decode(data, type=WatchRequest)
        except (DecodeError, UnicodeError) as error:
            raise UnsupportedCommand(f"this is not the request of a watch: {error}") from None
        # Longer bounds select the same keys, and would stay in memory.
        request.low, request.high = request.low[: len(END)], request.high[: len(END)]
        request.cluster_uid = request.cluster_uid[: len(END)]
        del data
        with suppress(StopAsyncIteration):
            updates = self.follow(request)
            while True:
                yield msgpack.encode(await anext(updates))
        raise NodeStopped("this member is stopping")

    async def follow(self, request: WatchRequest) -> AsyncGenerator[WatchUpdate, None]:
        """Yield the changes that `request` selects, until `end` is called. Raises ChangesLost.

        No variable refers to an update after its `yield`, so an unread watch needs no memory.
        """
        await self._catch_up(request.after)
        # The first update is due at once: it shows that this member has accepted the watch.
        after = request.after
        reported = -1
        due = self._loop.time()
        # Optimized: an entry without these bytes has no selected key, so it is not decoded.
        prefix = _common_prefix(request.low[:MAX_KEY_BYTES], request.high)
        while not self._has_ended:
            head, pending = await self._step(request, after, prefix)
            after = pending[0].revision
            if pending[0].transactions or (after > reported and self._loop.time() >= due):
                yield pending.pop()
                reported, due = after, self._loop.time() + _PROGRESS_SECONDS
            if after < head.revision:
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due if after > reported else None):
                    await self._wait_for_change(head)

    async def _step(
        self, request: WatchRequest, after: int, prefix: bytes
    ) -> tuple[Head, list[WatchUpdate]]:
        """Return the last head, and the update in a list from which the caller can remove it."""
        async with self._turn:
            head, last, entries = self._read(after, request.cluster_uid)
            decoded = [
                transaction
                for entry in entries
                if entry.has_ranges or prefix in entry.data
                for transaction in _decode_transactions(entry.data)
                if transaction.revision > after
            ]
            selected = [found for each in decoded if (found := _select(each, request))]
            count = sum(len(each.changes.records) + len(each.changes.ranges) for each in decoded)
            await asyncio.sleep(count * _RECORD_SECONDS if count >= _MANY_RECORDS else 0)
        return head, [WatchUpdate(last, head.cluster_uid, selected)]

    async def _catch_up(self, revision: int) -> None:
        """Wait until this member has `revision`. Raise ChangesLost if the cluster lacks it."""
        while self._head.revision < revision and not self._has_ended:
            try:
                await self._raft.read_index()
            except (NoLeader, DeadlineExceeded, Overloaded, NodeStopped):
                await asyncio.sleep(_RETRY_INTERVAL)
                continue
            if self._head.revision < revision:
                raise _lost(revision, f"the cluster is at {self._head.revision} after a recovery")

    def _read(self, after: int, cluster_uid: str) -> tuple[Head, int, list[_Recent]]:
        """Return the last head, and the next entries with the revision at their end."""
        with self._lock:
            head, entries = self._head, self._entries
            if cluster_uid not in ("", head.cluster_uid):
                raise _lost(after, "the cluster was recovered or restored since")
            if after < self._start:
                raise _lost(after, f"this member has only the changes after {self._start}")
            first = end = bisect_right(entries, after, key=itemgetter(0))
            size = 0
            while end < len(entries) and size < _STEP_BYTES:
                size += len(entries[end].data)
                end += 1
            last = head.revision if end == len(entries) else entries[end - 1].revision
            return head, last, entries[first:end]


def _common_prefix(low: bytes, high: bytes) -> bytes:
    pairs = takewhile(lambda pair: pair[0] == pair[1], zip(low, high, strict=False))
    return bytes(byte for byte, _ in pairs)


def _select(transaction: LoggedTransaction, request: WatchRequest) -> LoggedTransaction | None:
    # The records of the framework have the results of other callers.
    low = max(request.low, after_prefix(FRAMEWORK))
    high = request.high
    changes = transaction.changes
    records = {key: value for key, value in changes.records.items() if low <= key < high}
    ranges = [(start, stop) for start, stop in changes.ranges if start < high and low < stop]
    if not (records or ranges):
        return None
    return LoggedTransaction(transaction.revision, transaction.command, Changes(records, ranges))


def _lost(revision: int, reason: str) -> ChangesLost:
    return ChangesLost(
        f"the watch is at revision {revision}, but {reason}: read the state together with "
        "context().revision, and watch after that revision"
    )
