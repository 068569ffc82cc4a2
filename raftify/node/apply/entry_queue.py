"""EntryQueue: the committed entries that wait in memory for the applier.

It only saves reading them from the log, so it can drop any entries.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from raftify.core.entry_size import approximate_size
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
        self._count = 0

    def offer(self, entries: list[Entry], first_indexes: tuple[int, ...]) -> None:
        """Add `entries`, unless the queue is full, or they would leave a gap in it.

        Args:
            first_indexes: the indexes with which an empty queue may begin.
        """
        first = entries[0].index
        batches = self._batches
        follows = batches[-1][-1].index + 1 == first if batches else first in first_indexes
        has_room = len(batches) < _MAX_QUEUED_BATCHES
        if follows and has_room and self._count + len(entries) <= _MAX_QUEUED_ENTRIES:
            batches.append(entries)
            self._count += len(entries)

    def put_back(self, entries: list[Entry]) -> None:
        """Return entries that were taken, but not applied."""
        self._batches.appendleft(entries)
        self._count += len(entries)

    def clear(self) -> None:
        self._batches.clear()
        self._count = 0

    def take(self, low: int, target: int) -> list[Entry] | None:
        """Return the entries that start at `low`, or None. Some can be beyond `target`."""
        batches = self._batches
        while batches:
            entries = batches.popleft()
            self._count -= len(entries)
            if entries[0].index != low:
                continue
            while batches and _may_join(entries, batches[0], target):
                self._count -= len(batches[0])
                entries = entries + batches.popleft()
            return entries
        return None


def _may_join(entries: list[Entry], later: list[Entry], target: int) -> bool:
    """A joined batch can return to the queue, so its bytes need a limit, too."""
    is_next = entries[-1].index + 1 == later[0].index <= target
    is_few = len(entries) < _JOINED_ENTRIES
    return is_next and is_few and approximate_size(entries) < BATCH_BYTES
