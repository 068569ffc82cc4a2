"""The log storage of `core_run`."""

from __future__ import annotations

from copy import copy
from dataclasses import replace

from raftify.core.ready import Ready
from raftify.core.types import Entry, HardState, RaftState, Snapshot, limit_size
from raftify.errors import (
    Compacted,
    LogTemporarilyUnavailable,
    SnapshotTemporarilyUnavailable,
    Unavailable,
)
from raftify.settings.peers import Membership


class StoredLog:
    """A log, its hard state and the latest snapshot. Implements `Storage`.

    While `is_loading` is set, entries are temporarily unavailable. `snapshot_missing` is set if the
    core needs a newer snapshot.
    """

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.latest = Snapshot()
        self.is_loading = False
        self.snapshot_missing = False
        # Index and term of the last compacted entry.
        self._compacted = (0, 0)
        self._entries: list[Entry] = []

    def copy(self) -> StoredLog:
        """Return an independent copy."""
        other = copy(self)
        other._entries = self._entries.copy()
        return other

    def write(self, ready: Ready) -> None:
        """Write the data of a Ready."""
        if not ready.snapshot.is_empty():
            self.latest = ready.snapshot
            self._compacted = (ready.snapshot.metadata.index, ready.snapshot.metadata.term)
            self._entries = []
        if ready.entries:
            self._entries[ready.entries[0].index - self.first_index() :] = ready.entries
        self.set_hard_state(ready.hs or self.hard_state)

    def set_hard_state(self, hard_state: HardState) -> None:
        """Store the hard state. The commit index never decreases."""
        # Invariants detect a write by a new object.
        commit = max(hard_state.commit, self.hard_state.commit)
        self.hard_state = replace(hard_state, commit=commit)

    def compact(self, index: int) -> None:
        """Remove the entries up to `index`."""
        count = index - self._compacted[0]
        if count > 0:
            self._compacted = (index, self.term(index))
            del self._entries[:count]

    def initial_state(self) -> RaftState:
        return RaftState(replace(self.hard_state), self.latest.metadata.conf_state)

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        first = self.first_index()
        if low < first:
            raise Compacted(f"entry {low} is compacted")
        if high > self.last_index() + 1:
            raise Unavailable(f"there is no entry {high - 1}")
        if self.is_loading:
            raise LogTemporarilyUnavailable("the entries are being loaded")
        return limit_size(self._entries[low - first : high - first], max_size_bytes)

    def term(self, index: int) -> int:
        if index < self._compacted[0]:
            raise Compacted(f"entry {index} is compacted")
        if index > self.last_index():
            raise Unavailable(f"there is no entry {index}")
        if index == self._compacted[0]:
            return self._compacted[1]
        return self._entries[index - self.first_index()].term

    def first_index(self) -> int:
        return self._compacted[0] + 1

    def last_index(self) -> int:
        return self._compacted[0] + len(self._entries)

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        metadata = self.latest.metadata
        conf = metadata.conf_state
        members = (*conf.voters, *conf.learners, *conf.voters_outgoing, *conf.learners_next)
        if metadata.index < max(request_index, 1) or to not in members:
            self.snapshot_missing = True
            raise SnapshotTemporarilyUnavailable("the snapshot is being created")
        return self.latest


class DurableLog:
    """The part of a log that survives a crash. Implements `DurableView`."""

    def __init__(self, log: StoredLog) -> None:
        self.log = log
        self.membership = Membership()

    @property
    def hard_state(self) -> HardState:
        return self.log.hard_state

    @property
    def first_index(self) -> int:
        return self.log.first_index()

    @property
    def last_index(self) -> int:
        return self.log.last_index()

    @property
    def snapshot_index(self) -> int:
        return self.log.latest.metadata.index

    def term(self, index: int) -> int | None:
        try:
            return self.log.term(index)
        except (Compacted, Unavailable):
            return None
