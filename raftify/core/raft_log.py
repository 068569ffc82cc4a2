"""RaftLog, a view of the log that combines the storage and the entries not written yet.

`Unstable` has the part of the log that the storage does not contain yet.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress

from raftify.core.runs import count_entries, cut, term_at
from raftify.core.types import Entry, Snapshot, Storage, approximate_size, fits, limit_size
from raftify.errors import (
    CommittedLogConflict,
    Compacted,
    InvariantViolation,
    StoreIdMismatch,
    Unavailable,
)


class RaftLog:
    """The log of one node. Equivalent to raft-rs's RaftLog.

    `persisted` is the last index that is known to be persisted on this node. `committed` can be
    higher, because a quorum can consist of other nodes.

    Invariants:
        applied <= committed <= last_index
        persisted < index of the first item in `unstable`
        applied <= persisted, unless `max_apply_unpersisted_log_limit` allows the leader to apply
            entries earlier
    """

    __slots__ = (
        "applied",
        "committed",
        "max_apply_unpersisted_log_limit",
        "persisted",
        "store",
        "unstable",
    )

    def __init__(self, store: Storage) -> None:
        self.store = store
        first_index = store.first_index()
        last_index = store.last_index()
        self.committed = first_index - 1
        self.persisted = last_index
        self.applied = first_index - 1
        self.unstable = Unstable(last_index + 1)
        self.max_apply_unpersisted_log_limit = 0

    # -- startup ----------------------------------------------------------------------------

    def resume_commit(self, committed: int) -> None:
        """Restore the stored commit index.

        The stored value may be too low, because it is not always synced. But entries that a
        snapshot replaced are certainly committed.
        """
        if committed > self.last_index():
            raise InvariantViolation(
                f"the stored commit index {committed} is after the end of the stored log, "
                f"{self.last_index()}: the storage lost entries. Remove this node from the cluster "
                "and add it again as a new node"
            )
        self.committed = max(committed, self.committed)

    def resume_applied(self, applied: int, *, may_exceed_log: bool) -> None:
        """Restore the applied index of a state machine that has kept its state.

        With `may_exceed_log`, the applied index may be after the end of the log: a leader may
        apply entries before it has persisted them.
        """
        if applied < self.applied:
            raise InvariantViolation(
                f"the state machine has applied index {applied}, but the log starts after "
                f"{self.applied}: restore the state machine from the snapshot first"
            )
        if applied > self.last_index() and not may_exceed_log:
            raise InvariantViolation(
                f"the state machine has applied index {applied}, but the log ends at "
                f"{self.last_index()}: the storage lost entries"
            )
        # Applied entries are committed, even if the stored commit index is lower.
        self.committed = max(self.committed, min(applied, self.last_index()))
        self.applied = applied

    def __str__(self) -> str:
        return (
            f"committed={self.committed}, persisted={self.persisted}, applied={self.applied}, "
            f"unstable.offset={self.unstable.offset}, "
            f"unstable.entries.len()={count_entries(self.unstable.entries)}"
        )

    # -- indexes and terms ------------------------------------------------------------------

    def first_index(self) -> int:
        """Return the index of the first entry that is not compacted."""
        snapshot = self.unstable.snapshot
        return self.store.first_index() if snapshot is None else snapshot.metadata.index + 1

    def last_index(self) -> int:
        """Return the index of the last entry, or of the snapshot if there are no entries."""
        unstable = self.unstable
        if unstable.entries:
            return unstable.end - 1
        snapshot = unstable.snapshot
        # A cached index would hide a storage that keeps the entries after a replaced one.
        return self.store.last_index() if snapshot is None else snapshot.metadata.index

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`, or 0 if the index is outside of the log.

        Raises:
            Compacted, Unavailable: the range of the storage changed during the call.
        """
        unstable = self.unstable
        if unstable.offset <= index < unstable.end:
            return term_at(unstable.entries, index)
        if index < unstable.offset and index >= self.committed and unstable.snapshot is None:
            try:  # optimized: a recent entry needs no check of the range
                return self.store.term(index)
            except Compacted:
                pass
        if index < self.first_index() - 1 or index > self.last_index():
            return 0
        term = unstable.maybe_term(index)
        return self.store.term(index) if term is None else term

    def last_term(self) -> int:
        """Return the term of the last entry."""
        try:
            return self.term(self.last_index())
        except (Compacted, Unavailable) as error:
            raise InvariantViolation(
                f"storage returned no term for its last index {self.last_index()}: {error}"
            ) from error

    def match_term(self, index: int, term: int) -> bool:
        """Return True if the log has an entry with this index and term."""
        try:
            # `term` returns 0 for indexes after the end, so that term needs a check of the index.
            return self.term(index) == term and (term != 0 or index <= self.last_index())
        except (Compacted, Unavailable):
            return False

    def is_up_to_date(self, last_index: int, term: int) -> bool:
        """Return True if a log with this last entry is as up to date (paper section 5.4.1)."""
        own_term = self.last_term()
        return term > own_term or (term == own_term and last_index >= self.last_index())

    def commit_info(self) -> tuple[int, int]:
        """Return the commit index and the term of that entry."""
        try:
            return self.committed, self.term(self.committed)
        except (Compacted, Unavailable) as error:
            raise InvariantViolation(
                f"storage has no entry at the commit index {self.committed}: {error}"
            ) from error

    def check_committed(self, index: int, term: int) -> None:
        """Check that the committed entries can be in a leader's log that has (`index`, `term`).

        The terms of the two entries are compared if this node still has its own entry. Otherwise
        the check uses that terms never decrease within a log. That is sufficient for compacted
        entries: the leader only counts acknowledgements of entries with its current term. If it
        sends such an entry at a compacted index, and the committed entries have an earlier term,
        this check fails.

        Raises:
            CommittedLogConflict: the logs contradict each other.
        """
        committed, committed_term = self.commit_info()
        own_term = 0
        if index <= committed:
            with suppress(Compacted):
                own_term = self.term(index)
        if index > committed:
            matches = term >= committed_term
        elif own_term:
            matches = term == own_term
        else:
            matches = term <= committed_term
        if not matches:
            raise CommittedLogConflict(
                f"the leader has an entry of term {term} at index {index}, which contradicts the "
                f"committed entries of this node (up to index {committed}, term {committed_term}). "
                "The disk of another member was probably restored from an old copy. KEEP THE DATA "
                "OF THIS NODE: it can contain acknowledged writes that the other members have "
                "lost. Copy its log directory, and continue as described under 'Contradicting "
                "logs' in docs/operations/recovery.md"
            )

    # -- appending --------------------------------------------------------------------------

    def find_conflict(self, entries: list[Entry]) -> int:
        """Return the index of the first entry that the log does not have, or 0 if it has all.

        The log either has an entry of another term at this index, or ends before it.
        """
        for entry in entries:
            if not self.match_term(entry.index, entry.term):
                return entry.index
            # Terms never decrease, so the two ends of a run decide. A term can cost a disk read.
            if entry.more and not self.match_term(entry.end - 1, entry.term):
                indexes = range(entry.index + 1, entry.end)
                return next(i for i in indexes if not self.match_term(i, entry.term))
        return 0

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int | None]:
        """Return the last index up to `index` whose term is at most `term`, and its term.

        Leader and follower use it to find the last matching entry. It skips whole terms instead of
        single entries (end of paper section 5.3). The returned term is None if it is unknown or if
        `index` is after the end of the log.
        """
        if index > self.last_index():
            return index, None
        # Terms never decrease within a log, so a binary search works. It matters for a partitioned
        # leader with thousands of uncommitted entries. The term before the first entry counts as 0.
        first = min(self.first_index() - 1, index)
        try:
            found = first + bisect_right(range(first, index + 1), term, key=self.term) - 1
            return found, self.term(found)
        except Compacted:
            # The storage can compact the log in another thread during the search. Search the rest.
            # The recursion ends, because the first index only increases.
            if first < min(self.first_index() - 1, index):
                return self.find_conflict_by_term(index, term)
            return index, None
        except Unavailable:
            return index, None

    def append(self, entries: list[Entry]) -> int:
        """Append entries, and remove old ones from their first index on. Return the last index.

        Raises:
            InvariantViolation: a committed entry would be replaced.
        """
        if entries:
            after = entries[0].index - 1
            if after < self.committed:
                raise InvariantViolation(
                    f"cannot replace committed entries: append at {after + 1}, committed "
                    f"{self.committed}"
                )
            self.unstable.truncate_and_append(entries)
        return self.last_index()

    def maybe_append(
        self, index: int, term: int, committed: int, entries: list[Entry]
    ) -> tuple[int, int] | None:
        """Append entries from the leader if the log has the entry before them (paper section 5.3).

        Updates the commit index to `committed`, but not beyond the entries that match the leader's
        log.

        Returns:
            The index of the first new entry (0 if there is none) and the index of the last entry in
            the message. None if the log has no entry with `index` and `term`.
        """
        if not self.match_term(index, term):
            return None
        conflict = self.find_conflict(entries)
        if conflict:
            self.append(cut(entries, conflict) if conflict > index + 1 else entries)
            # The storage may still have the old entries from here on.
            self.persisted = min(self.persisted, conflict - 1)
        last_new_index = index + count_entries(entries)
        self.commit_to(min(committed, last_new_index))
        return conflict, last_new_index

    # -- progress ---------------------------------------------------------------------------

    def commit_to(self, index: int, term: int = 0) -> None:
        """Increase the commit index to `index`. It never decreases.

        Args:
            term: term of the leader's entry at `index`; 0 if it is unknown or already compared.

        Raises:
            StoreIdMismatch: the log does not have this entry, so this node lost entries that it had
                acknowledged. It must stop, because it could vote for a candidate without them.
        """
        if index <= self.committed:
            return
        if index > self.last_index() or (term and self.term(index) != term):
            raise StoreIdMismatch(
                f"the leader committed index {index}, but the log, which ends at "
                f"{self.last_index()}, does not have this entry: this node lost acknowledged "
                "entries, because its disk was wiped, replaced or restored from an old copy. "
                "Remove the node from the cluster and let the machine join with a new id"
            )
        self.committed = index

    def maybe_commit(self, index: int, term: int) -> bool:
        """Commit up to `index` if that is new and the entry has this term (paper section 5.4.2)."""
        if index > self.committed and self.match_term(index, term):
            self.commit_to(index)
            return True
        return False

    def applied_to(self, index: int) -> None:
        """Record that entries up to `index` are applied. Ignores 0."""
        if index == 0:
            return
        if not self.applied <= index <= self.committed:
            raise InvariantViolation(
                f"applied index {index} is outside of the valid range "
                f"[{self.applied}, {self.committed}]"
            )
        self.applied = index

    def maybe_persist(self, index: int, term: int) -> bool:
        """Record that the log is persisted up to (`index`, `term`). Return True if this is new.

        The entry may have been replaced during the write, or even replaced and received again. In
        that case it is unstable again, and counts only after its second write.
        """
        unstable = self.unstable
        snapshot = unstable.snapshot
        first_update_index = unstable.offset if snapshot is None else snapshot.metadata.index
        if index <= self.persisted or index >= first_update_index:
            return False
        try:
            durable = self.store.term(index) == term
        except (Compacted, Unavailable):
            return False
        if durable:
            self.persisted = index
        return durable

    def maybe_persist_snap(self, index: int) -> bool:
        """Record that the snapshot at `index` is persisted. Return True if this is new."""
        if index <= self.persisted:
            return False
        if index > self.committed:
            raise InvariantViolation(
                f"snapshot {index} is persisted, but only {self.committed} is committed"
            )
        if index >= self.unstable.offset:
            raise InvariantViolation(
                f"snapshot {index} is persisted, but the log has unwritten entries from "
                f"{self.unstable.offset} on"
            )
        self.persisted = index
        return True

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log by `snapshot`, including the entries after it."""
        index = snapshot.metadata.index
        if index < self.committed:
            raise InvariantViolation(
                f"snapshot {index} is older than the commit index {self.committed}"
            )
        # Entries after `committed` may differ from those that the snapshot covers.
        self.persisted = min(self.persisted, self.committed)
        self.committed = index
        self.unstable.restore(snapshot)

    # -- reading ----------------------------------------------------------------------------

    def entries(self, index: int, max_size_bytes: int | None = None) -> list[Entry]:
        """Return the entries from `index` on, up to `max_size_bytes` but at least one.

        Raises:
            Compacted: `index` is before the first entry.
            LogTemporarilyUnavailable: the storage is loading the entries.
        """
        last = self.last_index()
        return [] if index > last else self.slice(index, last + 1, max_size_bytes)

    def slice(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        """Return the entries in `[low, high)`, up to `max_size_bytes` but at least one."""
        unstable = self.unstable
        if unstable.offset <= low < high:
            found = unstable.slice(low, high)
            if fits(unstable.entries_size, len(found), max_size_bytes):
                return found
            return limit_size(found, max_size_bytes)
        if low > high:
            raise InvariantViolation(f"invalid range of entries [{low}, {high})")
        if low < self.first_index():
            raise Compacted(f"entry {low} is compacted; the log starts at {self.first_index()}")
        if high > self.last_index() + 1:
            raise InvariantViolation(
                f"entries [{low}, {high}) requested, but the log ends at {self.last_index()}"
            )
        if low == high:
            return []
        return self._slice_stored(low, high, max_size_bytes)

    def _slice_stored(self, low: int, high: int, max_size_bytes: int | None) -> list[Entry]:
        offset = self.unstable.offset
        stored_high = min(high, offset)
        try:
            found = self.store.entries(low, stored_high, max_size_bytes)
        except Unavailable as error:
            raise InvariantViolation(
                f"storage does not return entries of [{low}, {stored_high}): {error}"
            ) from error
        if stored_high == high or count_entries(found) < stored_high - low:
            return found
        return limit_size([*found, *self.unstable.slice(offset, high)], max_size_bytes)

    def scan(self, low: int, high: int, page_size_bytes: int) -> Iterator[list[Entry]]:
        """Yield the entries in `[low, high)` in pages, to limit the memory use."""
        while low < high:
            page = self.slice(low, high, page_size_bytes)
            low += count_entries(page)
            yield page

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        """Return a snapshot for node `to` that covers `request_index`. See `Storage.snapshot`."""
        pending = self.unstable.snapshot
        if pending is not None and pending.metadata.index >= request_index:
            return pending
        return self.store.snapshot(request_index, to)

    def pending_snapshot(self) -> Snapshot | None:
        """Return the received snapshot that the storage does not contain yet, or None."""
        return self.unstable.snapshot

    # -- entries to apply -------------------------------------------------------------------

    def next_entries_since(self, index: int, max_size_bytes: int | None = None) -> list[Entry]:
        """Return entries after `index` that may be applied, up to `max_size_bytes` or one entry."""
        high = self.applied_index_upper_bound() + 1
        if high <= index + 1:
            return []
        low = max(index + 1, self.first_index())
        return self.slice(low, high, max_size_bytes) if high > low else []

    def has_next_entries_since(self, index: int) -> bool:
        """Return True if `next_entries_since` would return entries."""
        if self.committed <= index:
            return False
        upper = self.applied_index_upper_bound()
        return upper > index and upper >= self.first_index()

    def applied_index_upper_bound(self) -> int:
        """Return the last index that may be applied: committed, and persisted on this node."""
        return min(self.committed, self.persisted + self.max_apply_unpersisted_log_limit)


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
