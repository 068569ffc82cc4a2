"""`EntryCache`: the last entries of a log in memory.

Most reads need only recent entries: the leader sends them to the followers, and the applier applies
them. The cache returns them without a transaction and without decoding. It begins empty, and only
appends fill it. `store.py` reads older entries from the database. The cache has a limit for its
estimated memory, and one of 16,384 entries. Above a limit, it drops the oldest entries until a
quarter of the limit is free.

Readers on other threads use a cache without a lock while the storage thread adds entries. So a
cache only grows at its end, and each removal creates a new cache. For example, a reader has a cache
with the entries 5 to 9. The storage thread appends entry 10 to the same object, which the reader
ignores. If the cache now exceeds its limit, `extended` returns a new cache, for example with the
entries 7 to 10. The reader still finds entry 5 in the old one. If a new leader replaces the last
entries, `without_from` also returns a new cache.

Invariants:

- The entries are consecutive. Those of the newest cache end with the last entry of the log.
- An entry in a cache is never replaced or removed.
- The cache does not know the bounds of the log, and can still have compacted entries. So a reader
  checks each index against the state that it has taken together with the cache (`_View` in
  `store.py`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

from raftify.core.runs import count_entries, cut, position_of, term_at
from raftify.core.types import Entry

#: Estimated memory for a cached entry, in addition to twice its encoded size (its data and its
#: encoded form). Measured with tracemalloc on CPython 3.11.
_ENTRY_OVERHEAD_BYTES: Final = 300
#: A cache that exceeds a limit is reduced to this share of the limit. Each reduction copies the
#: lists, so it must not happen at each append.
_CACHE_SHARE_KEPT: Final = 0.75
#: Limit of the number of entries. With more, a reduction of the cache and Python's garbage
#: collection delay writes by 10 ms and more.
_MAX_CACHED_ENTRIES: Final = 1 << 14


class EntryCache:
    """The last entries of the log, decoded, with their encoded sizes."""

    __slots__ = ("_base", "_entries", "_sums", "first")

    def __init__(self, first: int) -> None:
        #: Index of the first cached entry, or of the next entry if the cache is empty.
        self.first = first
        self._entries: list[Entry] = []
        #: For each item, the encoded bytes of all items up to and including it, plus `_base`.
        #: The size of a range is then one subtraction, and a binary search finds a size limit.
        self._sums: list[int] = []
        #: The encoded bytes of the evicted entries. With it, an eviction need not change the sums.
        self._base = 0

    def __len__(self) -> int:
        return count_entries(self._entries)

    @staticmethod
    def can_keep(count: int, size_bytes: int, limit_bytes: int) -> bool:
        """Return True if `extended` with `limit_bytes` evicts none of the last `count` entries.

        `size_bytes` is the total encoded size of these entries.
        """
        memory_bytes = 2 * size_bytes + _ENTRY_OVERHEAD_BYTES * count
        fits = memory_bytes <= int(limit_bytes * _CACHE_SHARE_KEPT)
        return fits and count <= int(_MAX_CACHED_ENTRIES * _CACHE_SHARE_KEPT)

    def term(self, index: int) -> int:
        """Return the term at `index`, which must be in the cache."""
        return term_at(self._entries, index)

    def entries(self, low: int, high: int, max_size_bytes: int | None) -> list[Entry]:
        """Return the entries `[low, high)` like `StableStorage.entries`. `low` must be cached."""
        start = position_of(self._entries, low)
        end = position_of(self._entries, high - 1) + 1
        if max_size_bytes is not None:
            before = self._sums[start - 1] if start else self._base
            fitting = bisect_right(self._sums, before + max_size_bytes, start, end)
            end = min(end, max(fitting, start + 1))
        return cut(self._entries[start:end], low, high)

    def extended(
        self, entries: Sequence[Entry], sizes: Iterable[int], limit_bytes: int
    ) -> EntryCache:
        """Append entries with their encoded sizes in bytes. Return the cache to use from now on.

        If the cache exceeds `limit_bytes` of memory or `_MAX_CACHED_ENTRIES`, the result is a new
        cache without the oldest entries. Otherwise it is this object.
        """
        last = self._sums[-1] if self._sums else self._base
        sums = accumulate(sizes, initial=last)
        next(sums)
        self._entries += entries
        self._sums += sums
        if len(self) <= _MAX_CACHED_ENTRIES and self._memory_bytes(0) <= limit_bytes:
            return self
        return self._evict(int(limit_bytes * _CACHE_SHARE_KEPT))

    def without_from(self, index: int) -> EntryCache:
        """Return a new cache without the entries from `index` on."""
        cache = EntryCache(min(index, self.first))
        cache._entries = cut(self._entries, high=index)
        # A divided run keeps its former size, which errs on the safe side of each limit.
        cache._sums = self._sums[: len(cache._entries)]
        cache._base = self._base
        return cache

    def _memory_bytes(self, position: int) -> int:
        """Return the estimated memory of the entries from list position `position` on."""
        before = self._sums[position - 1] if position else self._base
        count = self._entries[-1].end - self._entries[position].index
        return 2 * (self._sums[-1] - before) + _ENTRY_OVERHEAD_BYTES * count

    def _evict(self, limit_bytes: int) -> EntryCache:
        """Return a new cache with the last entries that need up to `limit_bytes` of memory."""
        # Find the first position from which the entries fit. The memory falls with the position,
        # but `bisect_left` needs rising values, so both sides are negated.
        start = bisect_left(
            range(len(self._sums)), -limit_bytes, key=lambda position: -self._memory_bytes(position)
        )
        end = self._entries[-1].end
        last_evicted = end - int(_MAX_CACHED_ENTRIES * _CACHE_SHARE_KEPT) - 1
        start = max(start, position_of(self._entries, last_evicted) + 1)
        cache = EntryCache(self._entries[start].index if start < len(self._entries) else end)
        cache._entries = self._entries[start:]
        cache._sums = self._sums[start:]
        cache._base = self._sums[start - 1] if start else self._base
        return cache
