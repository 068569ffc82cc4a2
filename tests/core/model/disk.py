"""The disk of a node as an immutable value. A write returns a new version."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import astuple
from typing import NamedTuple

from raftify.core import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    RaftState,
    Ready,
    Snapshot,
    SnapshotMetadata,
    limit_size,
)
from raftify.errors import Compacted, SnapshotTemporarilyUnavailable, Unavailable


class Row(NamedTuple):
    """An entry without its index."""

    term: int
    entry_type: EntryType = EntryType.NORMAL
    data: bytes = b""


class Members(NamedTuple):
    """A configuration, with the fields of `ConfState`."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False

    @staticmethod
    def of(conf_state: ConfState) -> Members:
        return Members(*astuple(conf_state))

    def has_quorum(self, ids: Collection[int]) -> bool:
        """Return True if `ids` has a majority of each half. This does not use the core's code."""
        halves = [half for half in (self.voters, self.voters_outgoing) if half]
        return all(2 * len({*half} & {*ids}) > len(half) for half in halves)


class Disk(NamedTuple):
    """One version of a disk. Implements `Storage`."""

    #: The index of the snapshot.
    offset: int = 0
    #: The entries from `offset` on. The first one has only the term of the snapshot.
    log: tuple[Row, ...] = (Row(0),)
    #: The term, the vote and the commit index.
    hard_state: tuple[int, int, int] = (0, 0, 0)
    applied: int = 0
    #: The configuration at the index `applied`.
    members: Members = Members()
    #: The indexes whose entry continues a run.
    continued: frozenset[int] = frozenset()

    def row(self, index: int) -> Row:
        if index < self.offset:
            raise Compacted(str(index))
        if index > self.last_index():
            raise Unavailable(str(index))
        return self.log[index - self.offset]

    def rows_after(self, index: int) -> tuple[Row, ...]:
        return self.log[index + 1 - self.offset :]

    def initial_state(self) -> RaftState:
        return RaftState(HardState(*self.hard_state), ConfState(*self.members))

    def first_index(self) -> int:
        return self.offset + 1

    def last_index(self) -> int:
        return self.offset + len(self.log) - 1

    def term(self, index: int) -> int:
        return self.row(index).term

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        if low <= self.offset:
            raise Compacted(str(low))
        entries: list[Entry] = []
        for index in range(low, high):
            row = self.row(index)
            if entries and index in self.continued:
                entries[-1].more += (row.data,)
            else:
                entries.append(Entry(row.entry_type, row.term, index, row.data))
        return limit_size(entries, max_size_bytes)

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        members = self.members
        # The snapshot can be from before the addition of `to`, as for a voter of a node.
        if self.applied < request_index:
            raise SnapshotTemporarilyUnavailable("the state machine is too far behind")
        metadata = SnapshotMetadata(ConfState(*members), self.applied, self.term(self.applied))
        return Snapshot(b"", metadata)

    def write(self, ready: Ready, *, keeps_runs: bool = False) -> Disk:
        """Return the version that has the snapshot, the entries and the hard state of `ready`."""
        disk = self
        if not ready.snapshot.is_empty():
            metadata = ready.snapshot.metadata
            disk = disk._replace(
                offset=metadata.index,
                log=(Row(metadata.term),),
                applied=metadata.index,
                members=Members.of(metadata.conf_state),
                continued=frozenset(),
            )
        if ready.entries:
            first = ready.entries[0].index
            log = [*disk.log[: first - disk.offset]]
            continued = {index for index in disk.continued if index < first}
            for entry in ready.entries:
                log += [
                    Row(entry.term, entry.entry_type, data) for data in (entry.data, *entry.more)
                ]
                if keeps_runs:
                    continued.update(range(entry.index + 1, entry.index + 1 + len(entry.more)))
            disk = disk._replace(log=tuple(log), continued=frozenset(continued))
        if ready.hs is not None:
            disk = disk._replace(hard_state=(ready.hs.term, ready.hs.vote, ready.hs.commit))
        return disk

    def compact(self) -> Disk:
        """Return the version that has a snapshot instead of the applied entries."""
        log = (Row(self.term(self.applied)), *self.rows_after(self.applied))
        return self._replace(offset=self.applied, log=log)
