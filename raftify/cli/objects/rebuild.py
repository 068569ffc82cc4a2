"""Builds the records of a data directory or of a backup in a temporary directory.

The file of a member cannot be used: it is valid only after a clean stop, and it can be of any age.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import BinaryIO

from msgspec import DecodeError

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
    """Yield the records after the entry `until`, by default after the last committed one.

    Raises:
        ConfigError: the data is not that of a `State` class, or has no state at `until`.
        StorageError: it cannot be read, or the temporary directory is full.
    """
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
            yield builder.replica.reader()
        finally:
            builder.replica.close(None)


class _Builder:
    def __init__(self, replica: Replica, until: int | None) -> None:
        self.replica = replica
        self._until = until
        self._sessions = SessionTable(replica)

    def read_directory(self, path: Path) -> None:
        try:
            with LogReader.open(path) as reader:
                first = reader.snapshot.metadata.index
                last = self._end(first, max(reader.hard_state.commit, first))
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
        """Read the file twice, because its snapshot follows its entries."""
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
        if self._until is not None and not first <= self._until <= last:
            raise ConfigError(f"only the states from index {first} to {last} are available")
        return last if self._until is None else self._until

    def _restore(self, file: BinaryIO) -> None:
        self.replica.read_snapshot(split_snapshot(file)[1])

    def _apply(self, entries: Iterable[Entry], last: int) -> None:
        for entry in entries:
            payload = state_machine_payload(entry) or b""
            if entry.index > last or not payload.startswith(SESSION_PREFIX):
                continue
            if (data := self._sessions.begin(payload)) is not None:
                try:
                    with suppress(RejectEntry):
                        self.replica.apply(data)
                except DecodeError:
                    raise ConfigError(f"entry {entry.index} is not one of a State class") from None
                self._sessions.finish(b"")
