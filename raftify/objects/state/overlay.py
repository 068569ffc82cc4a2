"""Overlay: uncommitted changes on top of the records."""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Any

from raftify.objects.store.records import Changes, Reader


class Overlay(Reader):
    """A `Reader` that shows the records of `below` after some changes. `below` must not change.

    A scan passes each deleted record only once: it remembers the passed keys as a hidden range,
    and the next scan starts behind it. So a queue does not get slower with its deletions.
    """

    def __init__(self, below: Reader) -> None:
        self._below = below
        self._records: dict[bytes, Any] = {}
        #: The starts and ends of the ranges in which no record of `below` is visible, in order.
        self._hidden: list[bytes] = []
        #: The keys of `_records` that have a value, in order. Only scans and ranges need them.
        self._keys: list[bytes] = []
        #: The keys that have changed since `_keys` was sorted. None until it is needed.
        self._unsorted: set[bytes] | None = None

    def update(self, changes: Changes) -> None:
        """Add changes. A scan that has started before cannot be continued."""
        for low, high in changes.ranges:
            keys = self._sorted_keys()
            deleted = slice(bisect_left(keys, low), bisect_left(keys, high))
            for key in keys[deleted]:
                del self._records[key]
            del keys[deleted]
            self._hide(low, high)
        self._records.update(changes.records)
        if self._unsorted is not None:
            self._unsorted.update(changes.records)

    def get(self, key: bytes, /) -> bytes | None:
        if key in self._records:
            value: bytes | None = self._records[key]
            return value
        if self._hidden and bisect_right(self._hidden, key) % 2:
            return None
        return self._below.get(key)

    def scan(
        self, low: bytes, high: bytes, /, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        keys = self._sorted_keys()
        records = self._records
        stored = self._scan_below(low, high, reverse=reverse)
        places = range(bisect_left(keys, low), bisect_left(keys, high))
        if not places:
            return stored
        own = ((keys[i], records[keys[i]]) for i in (reversed(places) if reverse else places))
        return iter(heapq.merge(stored, own, reverse=reverse))

    def _sorted_keys(self) -> list[bytes]:
        keys, records = self._keys, self._records
        if self._unsorted is None or len(self._unsorted) * 8 > len(records):
            keys[:] = sorted([key for key, value in records.items() if value is not None])
        else:
            for key in self._unsorted:
                place = bisect_left(keys, key)
                end = place + (place < len(keys) and keys[place] == key)
                keys[place:end] = () if records[key] is None else (key,)
        self._unsorted = set()
        return keys

    def _hide(self, low: bytes, high: bytes) -> None:
        if low < high:
            first, last = bisect_left(self._hidden, low), bisect_right(self._hidden, high)
            self._hidden[first:last] = ([] if first % 2 else [low]) + ([] if last % 2 else [high])

    def _scan_below(
        self, low: bytes, high: bytes, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records of `below` that no change has replaced or deleted."""
        hidden = self._hidden
        while low < high:
            # The next part lies between two neighbours in `hidden`.
            place = bisect_left(hidden, high) if reverse else bisect_right(hidden, low)
            start = max(low, hidden[place - 1]) if place else low
            stop = min(high, hidden[place]) if place < len(hidden) else high
            low, high = (low, start) if reverse else (stop, high)
            if place % 2:
                continue
            has_skipped = False
            for record in self._below.scan(start, stop, reverse=reverse):
                key = record[0]
                if key in self._records:
                    has_skipped = True
                    continue
                if has_skipped:
                    self._hide(*((key + b"\0", stop) if reverse else (start, key)))
                    has_skipped = False
                if reverse:
                    stop = key
                else:
                    start = key + b"\0"
                yield record
            if has_skipped or low < high:  # the second case joins the next hidden range
                self._hide(start, stop)
