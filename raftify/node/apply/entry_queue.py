"""The entries that wait in memory for the applier, and their decoded objects.

Both only save work: reading an entry from the log, and decoding it. So any of them can be dropped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import count, repeat
from typing import Final

from raftify.core.entry_size import approximate_size
from raftify.core.runs import count_entries
from raftify.core.types import Entry
from raftify.node.apply.log_entries import BATCH_BYTES

#: Maximum number of entries that wait in memory. The applier reads the others from the log.
_MAX_QUEUED_ENTRIES = 1 << 16
#: Maximum number of batches that wait in memory. This limits their bytes, because
#: `RaftConfig.max_committed_size_per_ready` limits the size of one batch.
_MAX_QUEUED_BATCHES: Final = 16
#: Waiting batches are joined up to this number of entries. A larger batch would gain nothing.
_JOINED_ENTRIES: Final = 256


class EntryQueue:
    """Consecutive batches of entries, up to a limit."""

    def __init__(self) -> None:
        self._batches: deque[list[Entry]] = deque()

    def offer(self, entries: list[Entry], first_indexes: tuple[int, ...]) -> None:
        """Add `entries`, unless the queue is full, or they would leave a gap in it.

        Args:
            first_indexes: the indexes with which an empty queue may begin.
        """
        first = entries[0].index
        batches = self._batches
        follows = batches[-1][-1].end == first if batches else first in first_indexes
        total = entries[-1].end - (batches[0][0].index if batches else first)
        if follows and len(batches) < _MAX_QUEUED_BATCHES and total <= _MAX_QUEUED_ENTRIES:
            batches.append(entries)

    def put_back(self, entries: list[Entry]) -> None:
        """Return entries that were taken, but not applied."""
        self._batches.appendleft(entries)

    def clear(self) -> None:
        self._batches.clear()

    def take(self, low: int, target: int) -> list[Entry] | None:
        """Return the entries that start at `low`, or None. Some can be beyond `target`."""
        batches = self._batches
        while batches:
            entries = batches.popleft()
            if entries[0].index != low:
                continue
            while batches and _may_join(entries, batches[0], target):
                entries = entries + batches.popleft()
            return entries
        return None


class DecodedEntries:
    """The objects that a leader has decoded from its proposals, until it applies them.

    `apply` may change or keep such an object, so it must get each of them only once.
    """

    def __init__(self) -> None:
        self._term = 0
        #: By index, for the entries of `_term`. None means that the entry is not decoded.
        self._objects: dict[int, object] = {}

    def add(self, term: int, index: int, objects: Sequence[object]) -> None:
        """Keep `objects`, which belong to the entries from `index` on."""
        if self._enter(term):
            self._objects.update(zip(count(index), objects))

    def take(self, term: int, indexes: range) -> list[object]:
        """Remove and return the object of each index, or return an empty list if none is known."""
        if not (self._enter(term) and self._objects):
            return []
        return [*map(self._objects.pop, indexes, repeat(None))]

    def _enter(self, term: int) -> bool:
        """Drop the objects of earlier terms. Return False if `term` is such an earlier one."""
        if term > self._term:
            self._term = term
            self._objects.clear()
        return term == self._term


def _may_join(entries: list[Entry], later: list[Entry], target: int) -> bool:
    """A joined batch can return to the queue, so its bytes need a limit, too."""
    is_next = entries[-1].end == later[0].index <= target
    is_few = count_entries(entries) < _JOINED_ENTRIES
    return is_next and is_few and approximate_size(entries) < BATCH_BYTES
