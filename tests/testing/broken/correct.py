"""A correct storage backend from which the broken ones derive."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from raftify.core.types import Snapshot
from raftify.settings.peers import Membership
from raftify.storage import MemStorage, StoreIdentity, WriteBatch
from raftify.storage.log_state import LogState, decode_descriptor
from raftify.storage.memory import _MemoryDirectory, _View
from raftify.storage.snapshot_files import SnapshotFiles


@dataclass
class SavedStore:
    """The data of a store that is closed, as if it were in a directory."""

    view: _View = field(default_factory=lambda: _View(LogState(), [], 1))
    identity: StoreIdentity | None = None
    store_ids: dict[int, str] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)


_saved: dict[Path, SavedStore] = {}


class ReopenableStorage(MemStorage):
    """MemStorage whose data is still there after reopening, but only in the same process."""

    #: The test that detects the defect of a broken backend.
    caught_by = ""

    @classmethod
    def at(cls, directory: Path) -> Self:
        """Open the store that belongs to `directory`, or create an empty one."""
        storage = cls()
        storage.saved = _saved.setdefault(directory, SavedStore())
        storage.load()
        return storage

    saved: SavedStore

    def load(self) -> None:
        """Read the saved data."""
        saved = self.saved
        self._view = _View(saved.view.state, list(saved.view.entries), saved.view.first)
        self._identity = saved.identity
        self._files = SnapshotFiles(_MemoryDirectory(saved.files))
        self._files.set_latest(decode_descriptor(saved.view.state.snapshot))
        self._store_ids = dict(saved.store_ids)

    def save_all(self) -> None:
        """Save the current data."""
        assert self._view is not None
        self.saved.view = _View(self._view.state, list(self._view.entries), self._view.first)
        self.saved.identity = self._identity
        self.saved.store_ids = dict(self._store_ids)

    def initialize(self, identity: StoreIdentity, membership: Membership) -> None:
        super().initialize(identity, membership)
        self.save_all()

    def write(self, batch: WriteBatch) -> None:
        super().write(batch)
        self.save_all()

    def save_snapshot(self, snapshot: Snapshot) -> None:
        super().save_snapshot(snapshot)
        self.save_all()

    def compact(self, first_index: int) -> None:
        super().compact(first_index)
        self.save_all()

    def save_peer_store_id(self, node_id: int, store_id: str) -> None:
        super().save_peer_store_id(node_id, store_id)
        self.save_all()

    def change(self, **changes: object) -> None:
        """Change the state without any checks."""
        assert self._view is not None
        state = replace(self._view.state, **changes)  # type: ignore[arg-type]
        self._view = replace(self._view, state=state)
