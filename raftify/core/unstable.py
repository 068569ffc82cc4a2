"""Unstable, the part of the log that the storage does not contain yet."""

from __future__ import annotations

from raftify.core.entry_size import approximate_size
from raftify.core.types import Entry, Snapshot
from raftify.errors import InvariantViolation


class Unstable:
    """Entries, and possibly a snapshot, that are not written or are being written.

    `entries[i]` has the index `offset + i`. `offset` can be lower than the last index of the
    storage. Then the next write replaces the stored entries from there on.

    Invariants: indexes are consecutive. The snapshot's index is lower than `offset`. `entries_size`
    is the `approximate_size` of `entries` in bytes.
    """

    __slots__ = ("entries", "entries_size", "offset", "snapshot")

    def __init__(self, offset: int) -> None:
        self.snapshot: Snapshot | None = None
        self.entries: list[Entry] = []
        self.entries_size = 0
        self.offset = offset

    def maybe_term(self, index: int) -> int | None:
        """Return the term at `index`, or None if it is unknown here."""
        if index >= self.offset:
            position = index - self.offset
            return self.entries[position].term if position < len(self.entries) else None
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
        written = index + 1 - self.offset
        if written == len(self.entries):
            self.entries = []
            self.entries_size = 0
        else:
            self.entries_size -= approximate_size(self.entries[:written])
            del self.entries[:written]
        self.offset = index + 1

    def stable_snap(self, index: int) -> None:
        """Remove the snapshot at `index`, which the storage now contains. A newer one stays."""
        if self.snapshot is not None and self.snapshot.metadata.index == index:
            self.snapshot = None

    def restore(self, snapshot: Snapshot) -> None:
        """Remove all entries, and start the log after `snapshot`."""
        self.entries = []
        self.entries_size = 0
        self.offset = snapshot.metadata.index + 1
        self.snapshot = snapshot

    def truncate_and_append(self, entries: list[Entry]) -> None:
        """Append entries, and remove existing ones from their first index on."""
        after = entries[0].index
        if after <= self.offset and self.entries:
            # The storage has different entries there too. The next write replaces them.
            self.entries = []
            self.entries_size = 0
        if after < self.offset:
            self.offset = after
        elif after < self.offset + len(self.entries):
            keep = after - self.offset
            self.entries_size -= approximate_size(self.entries[keep:])
            del self.entries[keep:]
        elif after > self.offset + len(self.entries):
            raise InvariantViolation(
                f"cannot append at index {after}: the log ends at "
                f"{self.offset + len(self.entries) - 1}"
            )
        self.entries.extend(entries)
        self.entries_size += approximate_size(entries)

    def slice(self, low: int, high: int) -> list[Entry]:
        """Return the entries in `[low, high)`. All of them must be unstable."""
        if not self.offset <= low <= high <= self.offset + len(self.entries):
            raise InvariantViolation(
                f"entries [{low}, {high}) requested, but only "
                f"[{self.offset}, {self.offset + len(self.entries)}) are unstable"
            )
        return self.entries[low - self.offset : high - self.offset]
