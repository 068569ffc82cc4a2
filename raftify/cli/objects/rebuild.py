"""Builds the records of a `State` class from a data directory or a backup, for reading them.

A backup has only a snapshot and entries. A data directory also has the member's file of records,
but that file cannot be used: it is valid only after a clean stop, and it can be of any age. So this
module does what a member does after a crash. It restores the snapshot into a `Replica` in a
temporary directory, and applies the entries after it. This needs no class, because an entry
contains the changed records.

Example: a directory has a snapshot at index 1000, the stored commit index 1500, and entries up to
1503. The result is the state at index 1500, with a warning about the later entries. `--until 1200`
gives the state at index 1200. `--until 900` fails, because the snapshot is the earliest state.

Invariants:

- The source is only read, so its node may be running.
- An entry that the members reject is rejected here, too, because the same `Replica.apply` runs.
- A directory is applied up to its stored commit index, because a leader can replace later entries.
  A backup is applied up to its last entry, as by `restore`.
- The temporary directory is deleted at the end of the `with` block.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import BinaryIO

from msgspec import DecodeError

from raftify.cli.options import check_backup_argument
from raftify.cli.output import ProgressReport, print_warning
from raftify.core.types import Entry
from raftify.errors import Compacted, ConfigError, RejectEntry, SnapshotOutOfDate, StorageCorrupted
from raftify.objects.store.records import StoreReader
from raftify.objects.store.replica import Replica
from raftify.raft.node.apply.applier import state_machine_payload
from raftify.raft.sessions import SESSION_PREFIX, SessionTable, split_snapshot
from raftify.raft.storage import LogReader
from raftify.raft.storage.history.backup_file import read_backup
from raftify.raft.wire.records import SnapshotDescriptor


@contextmanager
def rebuilt_records(path: Path, until: int | None) -> Iterator[StoreReader]:
    """Yield a reader of `rebuilt_replica`."""
    with rebuilt_replica(path, until) as replica:
        yield replica.reader()


@contextmanager
def rebuilt_replica(path: Path, until: int | None) -> Iterator[Replica]:
    """Yield a temporary copy of the records in the data directory or the backup file `path`.

    Args:
        until: the index of the last entry to apply. None: the last committed entry.

    Raises:
        ConfigError: the data is not that of a `State` class, or has no state at `until`.
        StorageError: `path` cannot be read, or the temporary directory is full.
    """
    check_backup_argument(path)
    with TemporaryDirectory(prefix="raftify-") as directory:
        builder = _Builder(Replica(Path(directory)), until)
        try:
            builder.replica.reset()
            with ProgressReport() as progress:
                if path.is_file():
                    builder.read_backup(path, progress)
                else:
                    progress.step("reading the snapshot and the log")
                    builder.read_directory(path)
            yield builder.replica
        finally:
            builder.replica.close(None)


class _Builder:
    """Fills `replica` from a snapshot and the entries after it, up to the index `until`."""

    def __init__(self, replica: Replica, until: int | None) -> None:
        self.replica = replica
        self._until = until
        #: Reads the header of each entry, and tells the replica whether the leader has proposed the
        #: entry. The sessions in the snapshot are not needed, because those entries use none.
        self._sessions = SessionTable(replica)

    def read_directory(self, path: Path) -> None:
        """Restore the snapshot of a log directory, and apply its committed entries."""
        try:
            with LogReader.open(path) as reader:
                first = reader.snapshot.metadata.index
                last = self._end(first, max(reader.hard_state.commit, first))
                # The snapshot of a new cluster has no file, because its state is empty.
                if SnapshotDescriptor.decode(reader.snapshot.data).file_id:
                    with reader.open_snapshot() as file:
                        self._restore(file)
                self._apply(reader.entries(first + 1, last + 1), last)
                if self._until is None and last < reader.last_index:
                    print_warning(
                        f"the entries after {last} are left out, because the node has not stored "
                        "yet whether they take effect. This is normal for a running node"
                    )
        except (Compacted, SnapshotOutOfDate) as error:
            raise Compacted(f"the node has just taken a snapshot: try again ({error})") from error

    def read_backup(self, path: Path, progress: ProgressReport) -> None:
        """Restore the snapshot of a backup, and apply its entries.

        The snapshot is needed first, but it follows the entries in the file. So the first pass
        verifies the file and copies the snapshot, and a second pass applies the entries.
        """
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
        self.replica.read_snapshot(split_snapshot(file)[1])

    def _apply(self, entries: Iterable[Entry], last: int) -> None:
        """Apply the entries up to the index `last`, as the applier of a node does."""
        for entry in entries:
            payload = state_machine_payload(entry) or b""
            # Each entry that the leader has computed has a session header. No other entry can
            # change the records.
            if entry.index > last or not payload.startswith(SESSION_PREFIX):
                continue
            if (data := self._sessions.begin(payload)) is not None:
                try:
                    with suppress(RejectEntry):
                        self.replica.apply(data)
                except DecodeError:
                    raise ConfigError(f"entry {entry.index} is not one of a State class") from None
                self._sessions.finish(b"")
