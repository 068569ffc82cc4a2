"""StoredLog: the committed history in a data directory and its archive, for a replay."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Final

from raftify.concurrency.threads import Executors
from raftify.core.types import Entry
from raftify.errors import (
    Compacted,
    ConfigError,
    SnapshotOutOfDate,
)
from raftify.raft.node.apply.applier import state_machine_payload
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.state_machine import AbstractStateMachine
from raftify.raft.storage import LogReader
from raftify.raft.storage.history.log_archive import ArchiveReader
from raftify.raft.storage.log_state import BOOTSTRAP_INDEX, RECOVERY_TERM_STEP
from raftify.raft.wire.records import SnapshotDescriptor

#: Attempts to read a log that its node is compacting.
_ATTEMPTS: Final = 10
_BATCH_BYTES: Final = 1 << 18


class StoredLog:
    """A copy of the log and the snapshot in memory, because a running node can delete both.

    Attributes:
        snapshot: the state at `start_index`; empty for the initial state.
        snapshot_index: that of the node's snapshot, also if it is not used.
        last_index: the last entry that can be applied.
        undecided: the number of later entries.

    Raises:
        ConfigError: the archive belongs to another node.
        StorageError: the log, the snapshot or the archive cannot be read.
    """

    def __init__(self, reader: LogReader, archive: Path | None, *, from_snapshot: bool) -> None:
        self.snapshot, self._log = _copy(reader)
        self._log_start = reader.first_index
        # It is opened after the log was read, so it has all entries that were compacted before.
        self._archive = None if archive is None else ArchiveReader(archive)
        if self._archive and self._archive.owner() != reader.identity:
            raise ConfigError(
                f"{archive} is not the archive of {reader.path}: pass compacted_log_dir of this "
                "node, or its subdirectory if the machine had another log before"
            )
        self.start_index = self.snapshot_index = reader.snapshot.metadata.index
        self.last_index = max(reader.hard_state.commit, self.start_index)
        if not from_snapshot and self._is_complete():
            self.snapshot, self.start_index = b"", BOOTSTRAP_INDEX
        self.undecided = reader.last_index - self.last_index

    async def replay(self, machine: AbstractStateMachine, until: int) -> None:
        """Apply the entries up to the index `until` to a new `machine`, as a node does.

        Raises:
            ConfigError: the log has no state at `until`.
            StateMachineError: `machine` cannot restore the snapshot or apply an entry.
            StorageError: the snapshot or the archive cannot be read.
        """
        if not self.start_index <= until <= self.last_index:
            raise ConfigError(
                f"only the states from index {self.start_index} to {self.last_index} are available"
                + (": earlier ones need a complete --archive" if until < self.start_index else "")
            )
        executors = Executors.threads()
        try:
            runner = StateMachineRunner(machine, executors)
            if self.snapshot:
                await runner.restore(self.start_index, io.BytesIO(self.snapshot))
            for first, payloads in self.batches(until):
                count = 0
                while count < len(payloads):
                    count += len(await runner.apply(first + count, payloads[count:]))
        finally:
            await executors.close(timeout=1, logger=logging.getLogger("raftify"))

    def batches(self, until: int) -> Iterator[tuple[int, list[bytes | None]]]:
        """Yield the arguments of `StateMachineRunner.apply` for the entries up to `until`."""
        batch, size = list[bytes | None](), 0
        for entry in self._entries_after(self.start_index):
            if entry.index > until:
                return
            batch.append(state_machine_payload(entry))
            size += len(entry.data)
            if size > _BATCH_BYTES or entry.index == until:
                yield entry.index + 1 - len(batch), batch
                batch, size = [], 0

    def _entries_after(self, index: int) -> Iterator[Entry]:
        archived = self._archive.entries(index + 1, self._log_start) if self._archive else ()
        return chain(archived, (entry for entry in self._log if entry.index > index))

    def _is_complete(self) -> bool:
        """Return True if all entries since the initial state exist."""
        following = BOOTSTRAP_INDEX + 1
        for segment in self._archive.segments if self._archive else ():
            if segment.first_index <= following:
                following = segment.last_index + 1
        first = next(self._entries_after(BOOTSTRAP_INDEX), None)
        # With `bootstrap_from_snapshot`, the first entry has a high term and follows another state.
        is_initial = first is not None and first.term < RECOVERY_TERM_STEP
        return is_initial and following >= self._log_start


def _copy(reader: LogReader) -> tuple[bytes, list[Entry]]:
    for _ in range(_ATTEMPTS):
        try:
            if not SnapshotDescriptor.decode(reader.snapshot.data).file_id:
                return b"", [*reader.entries()]
            with reader.open_snapshot() as file:
                entries = [*reader.entries()]
                return file.read(), entries
        except (Compacted, SnapshotOutOfDate):
            reader.refresh()
    raise Compacted("the node compacts its log faster than it can be read: stop the node first")
