"""`replay`: builds the state of a backup or of a data directory, without a node.

A backup has only a snapshot and entries. A data directory also has the files of its state machine,
but they cannot be used: they are valid only after a clean stop, and can be of any age. So this
module does what a member does after a crash. It restores the snapshot into a new
`PersistentStateMachine`, and applies the entries after it.

Example: a directory has a snapshot at index 1000, the stored commit index 1500, and entries up to
1503. The result is the state at index 1500, with a warning about the later entries. `until=1200`
gives the state at index 1200. `until=900` fails, because the snapshot is the earliest state.

Invariants:

- The source is only read, so its node may be running.
- An entry that the members reject is rejected here, too, because the same `apply` runs.
- A directory is applied up to its stored commit index, because a leader can replace later entries.
  A backup is applied up to its last entry, as by `restore`.
- The state machine gets no data of a backup before the whole file is verified.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO

from raftify.callers import SESSION_PREFIX
from raftify.core.types import Entry
from raftify.errors import Compacted, ConfigError, RejectEntry, SnapshotOutOfDate, StorageCorrupted
from raftify.extended_machine import PersistentStateMachine
from raftify.node.apply.applier import state_machine_payload
from raftify.sessions import SessionTable, split_snapshot
from raftify.storage import LogReader
from raftify.storage.history.backup_file import check_backup_argument, read_backup
from raftify.storage.key_value.interface import Backend
from raftify.wire.records import SnapshotDescriptor

__all__ = ["ReplayProgress", "replay"]


class ReplayProgress:
    """Gets the reports of `replay`. This class only logs the warnings; a subclass can show more."""

    def step(self, name: str) -> Callable[[int, int], object]:
        """Begin a step. Return a function that takes its finished bytes and its total bytes."""
        return lambda _done, _total: None

    def warn(self, text: str) -> None:
        """Report that the result may lack the latest changes."""
        logging.getLogger("raftify").warning("%s", text)


def replay(
    path: Path,
    machine: PersistentStateMachine,
    until: int | None,
    progress: ReplayProgress,
    backend: Backend | None = None,
) -> None:
    """Bring `machine` to the state in the backup file or the data directory `path`.

    Args:
        machine: in its initial state. Its methods must not be coroutines. Its `Service` must
            compute all entries, because the proposals of clients are not applied.
        until: the index of the last entry to apply. None: the last committed entry.
        backend: of the data directory; see `LogReader.open`.

    Raises:
        ConfigError: the file is compressed, or has no state at `until`.
        StorageCorrupted: the source is damaged.
        StorageError: `path` cannot be read.
        Exception: of the methods of `machine`, except for RejectEntry.
    """
    check_backup_argument(path)
    builder = _Builder(machine, until, progress)
    if path.is_dir():
        builder.read_directory(path, backend)
    else:
        builder.read_backup(path)


class _Builder:
    """Fills `machine` from a snapshot and the entries after it, up to the index `until`."""

    def __init__(
        self, machine: PersistentStateMachine, until: int | None, progress: ReplayProgress
    ) -> None:
        self._machine = machine
        self._until = until
        self._progress = progress
        #: Reads the header of each entry, and tells the machine whether the leader has proposed the
        #: entry. The sessions in the snapshot are not needed, because those entries use none.
        self._sessions = SessionTable(machine)

    def read_directory(self, path: Path, backend: Backend | None) -> None:
        """Restore the snapshot of a log directory, and apply its committed entries."""
        self._progress.step("reading the snapshot and the log")
        try:
            with LogReader.open(path, backend) as reader:
                first = reader.snapshot.metadata.index
                last = self._end(first, max(reader.hard_state.commit, first))
                # The snapshot of a new cluster has no file, because its state is empty.
                if SnapshotDescriptor.decode(reader.snapshot.data).file_id:
                    with reader.open_snapshot() as file:
                        self._restore(file)
                self._apply(reader.entries(first + 1, last + 1), last)
                if self._until is None and last < reader.last_index:
                    self._progress.warn(
                        f"the entries after {last} are left out, because the node has not stored "
                        "yet whether they take effect. This is normal for a running node"
                    )
        except (Compacted, SnapshotOutOfDate) as error:
            raise Compacted(f"the node has just taken a snapshot: try again ({error})") from error

    def read_backup(self, path: Path) -> None:
        """Restore the snapshot of a backup, and apply its entries.

        The snapshot is needed first, but it follows the entries in the file. So the first pass
        verifies the file and copies the snapshot, and a second pass applies the entries.
        """
        progress = self._progress
        with TemporaryFile() as file:
            backup = read_backup(path, progress.step("verifying"), on_snapshot_data=file.write)
            last = self._end(backup.header.snapshot_index, backup.header.last_index)
            if file.tell():
                progress.step("reading the snapshot")
                file.seek(0)
                self._restore(file)
        step = progress.step("reading the log")
        if read_backup(path, step, lambda entries: self._apply(entries, last)) != backup:
            raise StorageCorrupted(f"{path} was replaced while it was read: try again")

    def _end(self, first: int, last: int) -> int:
        """Return the last index to apply. The source has the states from `first` to `last`."""
        if self._until is not None and not first <= self._until <= last:
            raise ConfigError(f"only the states from index {first} to {last} are available")
        return last if self._until is None else self._until

    def _restore(self, file: BinaryIO) -> None:
        self._machine.read_snapshot(split_snapshot(file)[1])

    def _apply(self, entries: Iterable[Entry], last: int) -> None:
        """Apply the entries up to the index `last`, as the applier of a node does."""
        for entry in entries:
            payload = state_machine_payload(entry) or b""
            # Each entry that the leader has computed has a session header.
            if entry.index > last or not payload.startswith(SESSION_PREFIX):
                continue
            self._machine.entry_index = entry.index
            self._machine.entry_term = entry.term
            if (data := self._sessions.begin(payload)) is not None:
                with suppress(RejectEntry):
                    self._machine.apply(data)
                self._sessions.finish(b"")
