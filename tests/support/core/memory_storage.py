"""An in-memory Storage for tests. Equivalent to raft-rs's MemStorage."""

from __future__ import annotations

from collections.abc import Sequence

from raftify.core.types import (
    ConfState,
    Entry,
    HardState,
    RaftState,
    Snapshot,
    SnapshotMetadata,
    limit_size,
)
from raftify.errors import (
    Compacted,
    InvariantViolation,
    LogTemporarilyUnavailable,
    SnapshotOutOfDate,
    SnapshotTemporarilyUnavailable,
    Unavailable,
)


class MemoryStorage:
    """Stores the log, the hard state and the membership.

    A new storage is empty. It creates snapshots at the commit index, and assumes that all committed
    entries are applied.
    """

    __slots__ = (
        "_conf_state",
        "_entries",
        "_hard_state",
        "_last_compacted",
        "_log_unavailable",
        "_snap_unavailable",
        "_snapshot",
    )

    def __init__(self) -> None:
        self._hard_state = HardState()
        self._conf_state = ConfState()
        self._entries: list[Entry] = []
        self._snapshot = Snapshot()
        # Index and term of the last compacted entry.
        self._last_compacted = (0, 0)
        self._snap_unavailable = False
        self._log_unavailable = False

    @classmethod
    def new_with_conf_state(cls, voters: Sequence[int]) -> MemoryStorage:
        """Return a storage with this membership and an empty log, as raft-rs's tests use it."""
        storage = cls()
        storage.set_conf_state(ConfState(voters=tuple(voters)))
        return storage

    # -- Storage ----------------------------------------------------------------------------

    def initial_state(self) -> RaftState:
        """Return the hard state and the membership."""
        hard_state = self._hard_state
        copy = HardState(hard_state.term, hard_state.vote, hard_state.commit)
        return RaftState(copy, self._conf_state)

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        """Return the entries in `[low, high)`. See `Storage.entries`."""
        first = self.first_index()
        if low < first:
            raise Compacted(f"entry {low} is compacted; the log starts at {first}")
        if high > self.last_index() + 1:
            raise Unavailable(f"entry {high - 1} is after the last one, {self.last_index()}")
        if self._log_unavailable:
            raise LogTemporarilyUnavailable(f"entries [{low}, {high}) are being loaded")
        return limit_size(self._entries[low - first : high - first], max_size_bytes)

    def term(self, index: int) -> int:
        """Return the term at `index`. See `Storage.term`."""
        if index == self._last_compacted[0]:
            return self._last_compacted[1]
        position = index - self.first_index()
        if position < 0:
            raise Compacted(f"entry {index} is compacted; the log starts at {self.first_index()}")
        if position >= len(self._entries):
            raise Unavailable(f"entry {index} is after the last one, {self.last_index()}")
        return self._entries[position].term

    def first_index(self) -> int:
        """Return the index of the first entry, or the snapshot index + 1."""
        return self._last_compacted[0] + 1

    def last_index(self) -> int:
        """Return the index of the last entry, or the snapshot index."""
        return self._last_compacted[0] + len(self._entries)

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        """Create a snapshot at the commit index. See `Storage.snapshot`."""
        if self._snap_unavailable:
            self._snap_unavailable = False
            raise SnapshotTemporarilyUnavailable("the snapshot is being created")
        conf_state = self._conf_state
        members = {*conf_state.voters, *conf_state.learners, *conf_state.voters_outgoing}
        if to and members and to not in members:
            raise SnapshotTemporarilyUnavailable(f"no snapshot with node {to} as a member yet")
        index = self._hard_state.commit
        if index < request_index:
            raise SnapshotTemporarilyUnavailable(f"no snapshot at index {request_index} yet")
        return Snapshot(
            data=self._snapshot.data,
            metadata=SnapshotMetadata(conf_state, index, self.term(index)),
        )

    # -- methods for drivers and tests ------------------------------------------------------

    def set_hardstate(self, hard_state: HardState) -> None:
        """Store the hard state."""
        self._hard_state = hard_state

    def set_conf_state(self, conf_state: ConfState) -> None:
        """Store the membership at the applied index."""
        self._conf_state = conf_state

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, and remove existing ones from their first index on."""
        if not entries:
            return
        low = entries[0].index
        first = self.first_index()
        if low < first:
            raise InvariantViolation(f"entry {low} is compacted; the log starts at {first}")
        if low > self.last_index() + 1:
            raise InvariantViolation(f"entry {low} leaves a gap after {self.last_index()}")
        self._entries[low - first :] = entries

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the log by `snapshot`, which must not be older than the first entry.

        Also removes entries after the snapshot, because they may not match it.
        """
        metadata = snapshot.metadata
        if metadata.index < self.first_index():
            raise SnapshotOutOfDate(
                f"snapshot {metadata.index} is older than the first entry, {self.first_index()}"
            )
        self._snapshot = snapshot
        self._last_compacted = (metadata.index, metadata.term)
        self._hard_state.term = max(self._hard_state.term, metadata.term)
        self._hard_state.commit = metadata.index
        self._entries = []
        self._conf_state = metadata.conf_state

    def compact(self, index: int) -> None:
        """Remove the entries before `index`."""
        if index <= self.first_index():
            return
        if index > self.last_index() + 1:
            raise InvariantViolation(f"cannot compact up to {index}: there is no such entry")
        self._last_compacted = (index - 1, self.term(index - 1))
        del self._entries[: index - self._entries[0].index]

    def commit_to_and_set_conf_states(self, index: int, conf_state: ConfState | None) -> None:
        """Set the commit index to `index`, and optionally the membership."""
        self._hard_state.commit = index
        self._hard_state.term = self.term(index)
        if conf_state is not None:
            self._conf_state = conf_state

    def trigger_snap_unavailable(self) -> None:
        """Make the next `snapshot` raise SnapshotTemporarilyUnavailable."""
        self._snap_unavailable = True

    def trigger_log_unavailable(self, unavailable: bool) -> None:
        """Make `entries` raise LogTemporarilyUnavailable, until called with False."""
        self._log_unavailable = unavailable
