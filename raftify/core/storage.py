"""Storage, the interface through which the core reads the persisted log.

The core never writes. It returns entries, hard state and snapshots in a Ready; the driver persists
them and reports back.
"""

from __future__ import annotations

from typing import Protocol

from raftify.core.types import Entry, RaftState, Snapshot


class Storage(Protocol):
    """Read access to the persisted log, as in raft-rs. Methods must not block or change the log."""

    def initial_state(self) -> RaftState:
        """Return the persisted hard state, and the membership at the applied index."""
        ...

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        """Return the entries in `[low, high)`, up to `max_size_bytes`.

        Returns at least one entry if the range is not empty, regardless of its size.

        Raises:
            Compacted: `low` is before `first_index()`.
            Unavailable: `high` is after `last_index() + 1`.
            LogTemporarilyUnavailable: the entries are being loaded. The driver calls
                `RawNode.on_entries_fetched` afterwards.
        """
        ...

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`. `first_index() - 1` is also valid.

        Raises:
            Compacted: `index` is before `first_index() - 1`.
            Unavailable: `index` is after `last_index()`.
        """
        ...

    def first_index(self) -> int:
        """Return the index of the first entry, or snapshot index + 1 if there are no entries."""
        ...

    def last_index(self) -> int:
        """Return the index of the last entry, or the snapshot index if there are no entries."""
        ...

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        """Return a snapshot for node `to` that covers at least `request_index`.

        The snapshot can be from before the addition of `to`. That node then learns of its addition
        from the following entries.

        Raises:
            SnapshotTemporarilyUnavailable: there is no such snapshot yet. The core retries later.
        """
        ...
