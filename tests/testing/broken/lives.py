"""Storage backends that lose data when they are closed, reopened or killed."""

from __future__ import annotations

import pickle
import time
from dataclasses import replace
from pathlib import Path
from typing import Self

from raftify.core.types import HardState
from raftify.storage import WriteBatch
from raftify.storage.log_state import plan_write
from tests.testing.broken.correct import ReopenableStorage, SavedStore


class DelaysSyncedWrites(ReopenableStorage):
    """Persists a synced write only with the next write."""

    caught_by = "test_all_data_is_there_after_reopening"

    def write(self, batch: WriteBatch) -> None:
        self.save_all()
        super(ReopenableStorage, self).write(batch)


class LosesTheLastEntry(ReopenableStorage):
    """Loses the last entry when it is reopened."""

    caught_by = "test_all_data_is_there_after_reopening"

    def load(self) -> None:
        super().load()
        view = self._current()
        if view.entries:
            self._view = replace(view, entries=view.entries[:-1])
            self.change(last_index=view.state.last_index - 1)


class LosesUnsyncedWritesOnClose(ReopenableStorage):
    """Loses writes without `must_sync` when it is closed normally."""

    caught_by = "test_all_data_is_there_after_reopening"

    def write(self, batch: WriteBatch) -> None:
        super(ReopenableStorage, self).write(batch)
        if batch.must_sync:
            self.save_all()


class LosesTheVoteWhenReopened(ReopenableStorage):
    """Loses the vote when it is reopened, so a second vote in the term is possible."""

    caught_by = "test_all_data_is_there_after_reopening"

    def load(self) -> None:
        super().load()
        state = self._current().state.hard_state
        self.change(hard_state=HardState(state.term, 0, state.commit))


class LosesPeerStoreIds(ReopenableStorage):
    """Loses the store ids of the peers when it is reopened."""

    caught_by = "test_all_data_is_there_after_reopening"

    def load(self) -> None:
        super().load()
        self._store_ids = {}


class LosesTheHighestNodeId(ReopenableStorage):
    """Loses the highest used node id when it is reopened."""

    caught_by = "test_all_data_is_there_after_reopening"

    def load(self) -> None:
        super().load()
        membership = self._current().state.membership
        self.change(membership=replace(membership, max_id=0))


class LosesSnapshotFiles(ReopenableStorage):
    """Loses the snapshot file when it is reopened, but not its description."""

    caught_by = "test_all_data_is_there_after_reopening"

    def load(self) -> None:
        super().load()
        self.saved.files.clear()


class LosesTheIdentity(ReopenableStorage):
    """Accepts any owner after it is reopened."""

    caught_by = "test_identity_is_there_after_reopening"

    def load(self) -> None:
        super().load()
        self._identity = None


class KeepsStoreIdsOfRemovedPeers(ReopenableStorage):
    """Never deletes the store id of a removed peer."""

    caught_by = "test_peer_store_ids_are_saved_and_deleted"

    def save_peer_store_id(self, node_id: int, store_id: str) -> None:
        if store_id:
            super().save_peer_store_id(node_id, store_id)


class AcceptsCallsAfterClose(ReopenableStorage):
    """Accepts calls after it is closed."""

    caught_by = "test_closed_store_rejects_all_calls"

    def close(self) -> None:
        """Do nothing."""


class FileStorage(ReopenableStorage):
    """A correct backend that survives a kill: each write replaces one file with all data."""

    file: Path

    @classmethod
    def at(cls, directory: Path) -> Self:
        file = directory.with_suffix(".pickle")
        storage = cls()
        storage.file = file
        storage.saved = pickle.loads(file.read_bytes()) if file.exists() else SavedStore()
        storage.load()
        return storage

    def save_all(self) -> None:
        super().save_all()
        self.write_file()

    def write_file(self) -> None:
        """Replace the file atomically."""
        new = self.file.with_suffix(".new")
        new.write_bytes(pickle.dumps(self.saved))
        new.replace(self.file)


class WritesOnlyOnClose(FileStorage):
    """Writes to the disk only when it is closed."""

    caught_by = "test_writes_survive_a_kill_between_writes"

    def save_all(self) -> None:
        """Do nothing until `close`."""

    def close(self) -> None:
        if self._view is not None:
            super().save_all()
        super().close()


class WritesABatchInTwoSteps(FileStorage):
    """Writes the entries before the rest: after a crash between both, half a batch is left."""

    caught_by = "test_writes_survive_a_kill_at_any_time"

    def write(self, batch: WriteBatch) -> None:
        view = self._current()
        plan_write(view.state, batch, view.term)
        if batch.entries and batch.snapshot is None:
            super().write(WriteBatch(entries=batch.entries))
            time.sleep(0.02)
            batch = replace(batch, entries=())
        super().write(batch)


IN_THIS_PROCESS = [
    DelaysSyncedWrites, LosesTheLastEntry, LosesUnsyncedWritesOnClose, LosesTheVoteWhenReopened,
    LosesPeerStoreIds, LosesTheHighestNodeId, LosesSnapshotFiles, LosesTheIdentity,
    KeepsStoreIdsOfRemovedPeers, AcceptsCallsAfterClose,
]  # fmt: skip
