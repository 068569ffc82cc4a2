"""Storage backends with one defect each in how they store entries and hard state."""

from __future__ import annotations

import threading
from dataclasses import replace

from raftify.core.types import Entry, HardState, RaftState
from raftify.errors import Compacted, InvariantViolation, Unavailable
from raftify.settings.peers import Membership
from raftify.storage import StoreIdentity, WriteBatch
from raftify.storage.log_state import bootstrap_state
from raftify.storage.memory import _View
from tests.testing.broken.correct import ReopenableStorage


class KeepsTruncatedEntries(ReopenableStorage):
    """New entries replace old ones, but the old entries after them are kept."""

    caught_by = "test_new_entries_replace_conflicting_entries"

    def write(self, batch: WriteBatch) -> None:
        before = self._current()
        super().write(batch)
        after = self._current()
        tail = before.entries[after.state.last_index + 1 - before.first :]
        if batch.snapshot is None and tail:
            entries = [*after.entries, *tail]
            self._view = _View(
                replace(after.state, last_index=entries[-1].index), entries, after.first
            )


class AcceptsGaps(ReopenableStorage):
    """Accepts entries that leave a gap in the log, and reads across the gap."""

    caught_by = "test_invalid_write_changes_nothing"

    def write(self, batch: WriteBatch) -> None:
        view = self._current()
        if batch.entries and batch.entries[0].index > view.state.last_index + 1:
            entries = [*view.entries, *batch.entries]
            self._view = _View(
                replace(view.state, last_index=entries[-1].index), entries, view.first
            )
            return
        super().write(batch)


class LosesTheVote(ReopenableStorage):
    """Persists the term, but not the vote in it."""

    caught_by = "test_batch_stores_hard_state_and_membership"

    def initial_state(self) -> RaftState:
        found = super().initial_state()
        return RaftState(
            HardState(found.hard_state.term, 0, found.hard_state.commit), found.conf_state
        )


class AcceptsASecondVote(ReopenableStorage):
    """Accepts a second vote in the same term."""

    caught_by = "test_invalid_write_changes_nothing"

    def write(self, batch: WriteBatch) -> None:
        state = self._current().state.hard_state
        if batch.hard_state is not None and batch.hard_state.term == state.term:
            self.change(hard_state=HardState(state.term, 0, state.commit))
        super().write(batch)


class AcceptsALowerTerm(ReopenableStorage):
    """Accepts a lower term than the current one."""

    caught_by = "test_invalid_write_changes_nothing"

    def write(self, batch: WriteBatch) -> None:
        state = self._current().state.hard_state
        if batch.hard_state is not None and batch.hard_state.term < state.term:
            self.change(hard_state=HardState(0, 0, state.commit))
        super().write(batch)


class AcceptsALowerCommitIndex(ReopenableStorage):
    """Accepts a lower commit index than the current one."""

    caught_by = "test_commit_index_never_decreases"

    def write(self, batch: WriteBatch) -> None:
        super().write(batch)
        if batch.hard_state is not None:
            self.change(hard_state=batch.hard_state)


class ReplacesCommittedEntries(ReopenableStorage):
    """Replaces committed entries."""

    caught_by = "test_invalid_write_changes_nothing"

    def write(self, batch: WriteBatch) -> None:
        state = self._current().state.hard_state
        if batch.entries and batch.entries[0].index <= state.commit:
            self.change(hard_state=HardState(state.term, state.vote, batch.entries[0].index - 1))
        super().write(batch)


class WritesHardStateSeparately(ReopenableStorage):
    """Writes the hard state before the rest: a batch that fails is partly written."""

    caught_by = "test_invalid_write_changes_nothing"

    def write(self, batch: WriteBatch) -> None:
        entries, batch.entries = batch.entries, ()
        try:
            super().write(batch)
        finally:
            batch.entries = entries
        super().write(WriteBatch(entries=entries))


class ReportsCompactedAsUnavailable(ReopenableStorage):
    """Reports compacted entries as unavailable, so the leader sends no snapshot."""

    caught_by = "test_reads_outside_the_log_raise_compacted_or_unavailable"

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        try:
            return super().entries(low, high, max_size_bytes)
        except Compacted as error:
            raise Unavailable(str(error)) from error


class ReadsPastTheEnd(ReopenableStorage):
    """Returns the existing entries for a range beyond the last entry, without an error."""

    caught_by = "test_reads_outside_the_log_raise_compacted_or_unavailable"

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        return super().entries(low, min(high, self.last_index() + 1), max_size_bytes)


class IgnoresTheSizeLimit(ReopenableStorage):
    """Ignores the size limit of a read."""

    caught_by = "test_reads_respect_the_size_limit"

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        return super().entries(low, high)


class ReturnsNoLargeEntries(ReopenableStorage):
    """Never returns an entry above the size limit, so replication stops."""

    caught_by = "test_reads_respect_the_size_limit"

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        return [] if max_size_bytes == 0 else super().entries(low, high, max_size_bytes)


class IgnoresMembershipWithEntries(ReopenableStorage):
    """Ignores a membership that is written together with entries."""

    caught_by = "test_batch_stores_hard_state_and_membership"

    def write(self, batch: WriteBatch) -> None:
        super().write(replace(batch, membership=None) if batch.entries else batch)


class AcceptsASecondInitialization(ReopenableStorage):
    """A second initialization deletes the log and the votes."""

    caught_by = "test_store_can_be_initialized_only_once"

    def initialize(self, identity: StoreIdentity, membership: Membership) -> None:
        try:
            super().initialize(identity, membership)
        except InvariantViolation:
            state = bootstrap_state(membership)
            self._view = _View(state, [], state.last_index + 1)


class AcceptsAnotherNode(ReopenableStorage):
    """Accepts initialization for another node."""

    caught_by = "test_store_can_be_initialized_only_once"

    def initialize(self, identity: StoreIdentity, membership: Membership) -> None:
        self._identity = None
        super().initialize(identity, membership)


class AcceptsWritesUninitialized(ReopenableStorage):
    """Accepts votes before it is initialized."""

    caught_by = "test_uninitialized_store_rejects_writes"

    def write(self, batch: WriteBatch) -> None:
        if self.identity() is None and batch.hard_state is not None:
            self.change(hard_state=batch.hard_state)
            return
        super().write(batch)


class ExposesPartialWrites(ReopenableStorage):
    """Readers can see the new entries while the replaced ones are still there."""

    caught_by = "test_concurrent_readers_never_see_a_partial_write"

    def __init__(self) -> None:
        super().__init__()
        self._written = threading.Condition()

    def write(self, batch: WriteBatch) -> None:
        super().write(batch)
        with self._written:
            self._written.notify_all()

    def entries(self, low: int, high: int, max_size_bytes: int | None = None) -> list[Entry]:
        if threading.current_thread() is threading.main_thread():
            return super().entries(low, high, max_size_bytes)
        middle = (low + high) // 2
        found = super().entries(low, middle)
        with self._written:
            # Let the writer run between the two halves. It may have finished already.
            self._written.wait(timeout=0.5)
        return [*found, *super().entries(middle, high)]


ALL = [
    KeepsTruncatedEntries, AcceptsGaps, LosesTheVote, AcceptsASecondVote, AcceptsALowerTerm,
    AcceptsALowerCommitIndex, ReplacesCommittedEntries, WritesHardStateSeparately,
    ReportsCompactedAsUnavailable, ReadsPastTheEnd, IgnoresTheSizeLimit, ReturnsNoLargeEntries,
    IgnoresMembershipWithEntries, AcceptsASecondInitialization, AcceptsAnotherNode,
    AcceptsWritesUninitialized, ExposesPartialWrites,
]  # fmt: skip
