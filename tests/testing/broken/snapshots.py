"""Storage backends with one defect each in snapshots and compaction."""

from __future__ import annotations

import io
from dataclasses import replace
from typing import BinaryIO

from raftify.core.types import HardState, Snapshot
from raftify.errors import Compacted, SnapshotOutOfDate, SnapshotTemporarilyUnavailable
from raftify.storage import WriteBatch
from raftify.storage.memory import _View
from raftify.storage.snapshot_files import name_of
from raftify.wire.records import SnapshotDescriptor, SnapshotSink
from tests.testing.broken.correct import ReopenableStorage


class WrongFirstIndexAfterCompaction(ReopenableStorage):
    """After compaction, the first index is that of the last deleted entry."""

    caught_by = "test_compaction_deletes_older_entries"

    def first_index(self) -> int:
        first = super().first_index()
        return first - 1 if first > 2 else first


class NoTermBeforeTheFirstEntry(ReopenableStorage):
    """Has no term for the index before the first entry, so appends cannot match."""

    caught_by = "test_compaction_deletes_older_entries"

    def term(self, index: int) -> int:
        if index > 1 and index < self.first_index():
            raise Compacted(f"entry {index} is compacted")
        return super().term(index)


class WrongTermAtTheSnapshot(ReopenableStorage):
    """Returns the current term for the snapshot's index."""

    caught_by = "test_received_snapshot_replaces_a_conflicting_log"

    def term(self, index: int) -> int:
        if index == self.latest_snapshot().metadata.index and index > 1:
            return self.initial_state().hard_state.term - 1
        return super().term(index)


class CompactsBeyondTheSnapshot(ReopenableStorage):
    """Deletes entries that no snapshot covers, so their effect is lost."""

    caught_by = "test_compaction_stops_at_the_snapshot"

    def compact(self, first_index: int) -> None:
        view = self._current()
        if first_index > view.state.compacted_index + 1:
            state = replace(
                view.state,
                compacted_index=first_index - 1,
                compacted_term=self.term(first_index - 1),
            )
            self._view = _View(state, view.entries[first_index - view.first :], first_index)
            return
        super().compact(first_index)


class SavesAnOlderSnapshot(ReopenableStorage):
    """An older snapshot replaces the latest one if it is saved later."""

    caught_by = "test_older_or_conflicting_snapshot_is_not_saved"

    def save_snapshot(self, snapshot: Snapshot) -> None:
        try:
            super().save_snapshot(snapshot)
        except SnapshotOutOfDate:
            self.change(snapshot=snapshot)


class InstallsAnOlderSnapshot(ReopenableStorage):
    """A received snapshot replaces a newer one."""

    caught_by = "test_older_received_snapshot_is_rejected"

    def write(self, batch: WriteBatch) -> None:
        try:
            super().write(batch)
        except SnapshotOutOfDate:
            self.change(snapshot=batch.snapshot)


class ReturnsHalfASnapshot(ReopenableStorage):
    """Returns only the first half of the snapshot file."""

    caught_by = "test_saved_snapshot_becomes_the_latest"

    def open_snapshot(self, snapshot: Snapshot) -> BinaryIO:
        with super().open_snapshot(snapshot) as file:
            data = file.read()
        return io.BytesIO(data[: (len(data) + 1) // 2])


class TruncatesAnOpenSnapshot(ReopenableStorage):
    """Truncates a snapshot file that is still being read when a newer one is saved."""

    caught_by = "test_open_snapshot_stays_readable_after_a_newer_one"
    _reading: io.BytesIO | None = None

    def open_snapshot(self, snapshot: Snapshot) -> BinaryIO:
        with super().open_snapshot(snapshot) as file:
            self._reading = io.BytesIO(file.read())
        return self._reading

    def save_snapshot(self, snapshot: Snapshot) -> None:
        super().save_snapshot(snapshot)
        if self._reading is not None and not self._reading.closed:
            self._reading.truncate(0)


class AcceptsCorruptedSnapshotFiles(ReopenableStorage):
    """Does not check the size and checksum of a snapshot file."""

    caught_by = "test_snapshot_with_a_missing_or_corrupted_file_is_rejected"

    def load(self) -> None:
        super().load()
        self._files.check = lambda _descriptor: None


class OverwritesTheLatestSnapshotFile(ReopenableStorage):
    """Another file with the id of the latest snapshot replaces it."""

    caught_by = "test_file_of_the_latest_snapshot_is_not_overwritten"

    def load(self) -> None:
        super().load()
        rename = self._files.directory.rename
        self._files.add_finished_file = lambda file_id, name, *_: rename(name, name_of(file_id))


class ExposesUnfinishedFiles(ReopenableStorage):
    """A snapshot file is visible before it is complete."""

    caught_by = "test_unfinished_snapshot_file_is_not_visible"

    def create_snapshot_sink(self, file_id: str = "") -> SnapshotSink:
        if file_id:
            self.saved.files[name_of(file_id)] = b""
        return super().create_snapshot_sink(file_id)


class KeepsRejectedSnapshotFiles(ReopenableStorage):
    """Never deletes the file of a rejected snapshot."""

    caught_by = "test_unused_snapshot_files_are_deleted"

    def save_snapshot(self, snapshot: Snapshot) -> None:
        self._files._pending.clear()
        super().save_snapshot(snapshot)


class KeepsConflictingEntries(ReopenableStorage):
    """Keeps entries after a received snapshot although they conflict with it."""

    caught_by = "test_received_snapshot_replaces_a_conflicting_log"

    def write(self, batch: WriteBatch) -> None:
        before = self._current()
        super().write(batch)
        after = self._current()
        if batch.snapshot is not None and not batch.entries and not after.entries:
            tail = before.entries[after.first - before.first :]
            last = after.state.last_index + len(tail)
            self._view = _View(replace(after.state, last_index=last), tail, after.first)


class DeletesMatchingEntries(ReopenableStorage):
    """A received snapshot deletes matching entries after it, which were acknowledged."""

    caught_by = "test_received_snapshot_keeps_matching_later_entries"

    def write(self, batch: WriteBatch) -> None:
        super().write(batch)
        view = self._current()
        if batch.snapshot is not None and not batch.entries:
            state = replace(view.state, last_index=view.state.compacted_index)
            self._view = _View(state, [], state.compacted_index + 1)


class IgnoresMembershipInSnapshots(ReopenableStorage):
    """A new node that receives a snapshot does not store its membership."""

    caught_by = "test_received_snapshot_initializes_a_joining_node"

    def write(self, batch: WriteBatch) -> None:
        before = self._current().state.membership
        super().write(batch)
        if batch.snapshot is not None and batch.membership is None:
            self.change(membership=before)


class KeepsCommitIndexBelowTheSnapshot(ReopenableStorage):
    """A snapshot does not raise the commit index, so the log can start after it."""

    caught_by = "test_saved_snapshot_raises_the_commit_index"

    def save_snapshot(self, snapshot: Snapshot) -> None:
        before = self._current().state.hard_state
        super().save_snapshot(snapshot)
        self.change(hard_state=HardState(before.term, before.vote, before.commit))


class ReturnsSnapshotsToNonMembers(ReopenableStorage):
    """Returns a snapshot whose membership lacks the follower."""

    caught_by = "test_unusable_snapshot_is_not_returned"

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        return super().snapshot(request_index, 0)


class HidesTheBootstrapSnapshot(ReopenableStorage):
    """Returns no snapshot before the first one is taken, so no node can join."""

    caught_by = "test_bootstrapped_log_starts_at_index_1_and_term_1"

    def snapshot(self, request_index: int, to: int) -> Snapshot:
        found = super().snapshot(request_index, to)
        if SnapshotDescriptor.decode(found.data).file_id == "":
            raise SnapshotTemporarilyUnavailable("no snapshot yet")
        return found


ALL = [
    WrongFirstIndexAfterCompaction, NoTermBeforeTheFirstEntry, WrongTermAtTheSnapshot,
    CompactsBeyondTheSnapshot, SavesAnOlderSnapshot, InstallsAnOlderSnapshot, ReturnsHalfASnapshot,
    TruncatesAnOpenSnapshot, AcceptsCorruptedSnapshotFiles, OverwritesTheLatestSnapshotFile,
    ExposesUnfinishedFiles, KeepsRejectedSnapshotFiles, KeepsConflictingEntries,
    DeletesMatchingEntries, IgnoresMembershipInSnapshots, KeepsCommitIndexBelowTheSnapshot,
    ReturnsSnapshotsToNonMembers, HidesTheBootstrapSnapshot,
]  # fmt: skip
