"""Unstable, the part of the log that the storage does not contain yet."""

from __future__ import annotations

from raftify.core.entry_size import approximate_size
from raftify.core.runs import cut, term_at
from raftify.core.types import Entry, Snapshot
from raftify.errors import InvariantViolation


class Unstable:
    """Entries, and possibly a snapshot, that are not written or are being written.

    `entries` have the indexes `[offset, end)`. `offset` can be lower than the last index of the
    storage. Then the next write replaces the stored entries from there on.

    Invariants: indexes are consecutive. The snapshot's index is lower than `offset`. `entries_size`
    is the `approximate_size` of `entries` in bytes.
    """

    __slots__ = ("end", "entries", "entries_size", "offset", "snapshot")

    def __init__(self, offset: int) -> None:
        self.snapshot: Snapshot | None = None
        self.entries: list[Entry] = []
        self.entries_size = 0
        self.offset = offset
        self.end = offset

    def maybe_term(self, index: int) -> int | None:
        """Return the term at `index`, or None if it is unknown here."""
        if index >= self.offset:
            return term_at(self.entries, index) if index < self.end else None
        if self.snapshot is not None and index == self.snapshot.metadata.index:
            return self.snapshot.metadata.term
        return None

    def stable_entries(self, index: int, term: int) -> None:
        """Remove the entries up to `index`, which the storage now contains.

        raft-rs requires that no entries were appended since the Ready was created. Here `step` may
        be called during a write. Entries appended meanwhile stay. If the written entries were
        replaced meanwhile, there is no entry with `index` and `term`, and all entries stay.
        """
        if index < self.offset or self.maybe_term(index) != term:
            return
        self._set_entries(cut(self.entries, index + 1) if index + 1 < self.end else [])
        self.offset = index + 1

    def stable_snap(self, index: int) -> None:
        """Remove the snapshot at `index`, which the storage now contains. A newer one stays."""
        if self.snapshot is not None and self.snapshot.metadata.index == index:
            self.snapshot = None

    def restore(self, snapshot: Snapshot) -> None:
        """Remove all entries, and start the log after `snapshot`."""
        self._set_entries([])
        self.offset = self.end = snapshot.metadata.index + 1
        self.snapshot = snapshot

    def truncate_and_append(self, entries: list[Entry]) -> None:
        """Append entries, and remove existing ones from their first index on."""
        after = entries[0].index
        if after > self.end:
            raise InvariantViolation(
                f"cannot append at index {after}: the log ends at {self.end - 1}"
            )
        if after < self.end:
            self._set_entries(cut(self.entries, high=after))
        # The storage can have different entries before `offset`. The next write replaces them.
        self.offset = min(self.offset, after)
        self.entries.extend(entries)
        self.entries_size += approximate_size(entries)
        self.end = entries[-1].end

    def slice(self, low: int, high: int) -> list[Entry]:
        """Return the entries in `[low, high)`. All of them must be unstable."""
        if not self.offset <= low <= high <= self.end:
            raise InvariantViolation(
                f"entries [{low}, {high}) requested, but only "
                f"[{self.offset}, {self.end}) are unstable"
            )
        return cut(self.entries, low, high)

    def _set_entries(self, entries: list[Entry]) -> None:
        self.entries = entries
        self.entries_size = approximate_size(entries) if entries else 0
