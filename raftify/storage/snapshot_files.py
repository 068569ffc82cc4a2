"""The snapshot files in a log directory: writing, checking, reading and deleting them.

The data of a state machine can be too large for a transaction of the log. So it is in a file, and
the log stores only a `SnapshotDescriptor` with the file's id, size and checksum. The file and the
log cannot change in one atomic step. The following order makes a crash at any point harmless. In
this example, the file `b2` replaces the file `a1`:

1. A `FileSink` writes `b2.<random>.tmp`. Its `finish` syncs the file and renames it to
   `b2.snapshot`.
2. The storage calls `check`, which compares the file's size and checksum with the new descriptor.
   It then commits the transaction that stores this descriptor.
3. `set_latest` deletes `a1.snapshot`.

A crash leaves files that the log does not name. The next start deletes them (`open`), unless the
directory is a copy. `open` also checks the size of the current file. Its checksum is verified only
when the file is read. Step 2 may also never come, because the node can reject a received snapshot.
The node then calls `discard`. A file whose message was lost before the core saw it is deleted after
more than eight other snapshots.

`RestartFiles` has the other files of this directory, which a node leaves for its next start.

Invariants:

- The file that the log names is complete and synced, and its data never changes.
- That file is deleted only after the log names another one.
- No reader reaches the end of a corrupted file without an error (`CheckedFile`).
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import secrets
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, TypeAlias

from raftify.errors import (
    CommittedLogConflict,
    PeerRejected,
    SnapshotOutOfDate,
    StorageCorrupted,
    StorageError,
)
from raftify.storage.backend import Directory, from_os_error, os_errors
from raftify.wire.records import SnapshotDescriptor

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

FINISHED_SUFFIX: Final = ".snapshot"
#: Begins the file id of a snapshot with the state before the first entry.
FIRST_ID: Final = "first"
UNFINISHED_SUFFIX: Final = ".tmp"

#: An unused finished file is deleted when more than this number of other snapshots were stored
#: after it. A file that is still needed is never that old: a received snapshot waits only
#: milliseconds for the core and the storage thread.
_MAX_NEWER_SNAPSHOTS: Final = 8
_READ_BYTES: Final = 1 << 20
#: A sink syncs its file each time it has written this number of bytes. Otherwise the next sync of
#: the log can wait until the kernel has written the whole snapshot.
_SYNC_BYTES: Final = 8 << 20

_RECOVERY_HINT: Final = (
    "Restore this file from a backup, or move the directory away and start the node with an empty "
    "one: with Raft.open, it receives the data from the other nodes"
)
#: Returns a random hexadecimal id of the given number of bytes. The simulation passes a seeded one.
MakeId: TypeAlias = Callable[[int], str]

STOP_SUFFIX: Final = ".stop"
#: The index and the term of the last entry in the state, the checksum of the file, and the digest
#: of the state, if it has one.
_STOP_NAME: Final = re.compile(r"(\d{1,20})-(\d{1,20})-([0-9a-f]{8})([0-9a-f]{32}|)\.stop")
_NOTE_NAME: Final = re.compile(r"(\w+)-(\d{1,20})-(\w*)\.note")
CONFLICT_FILE: Final = "CONFLICT"
REPLACED_FILE: Final = "REPLACED"


class SnapshotFiles:
    """The snapshot files in one directory. Sinks can be created and used on any thread."""

    def __init__(self, directory: Directory, make_id: MakeId = secrets.token_hex) -> None:
        self.directory = directory
        self.make_id = make_id
        self._latest = SnapshotDescriptor()
        #: Protects the following values, and makes the change of a pending file one step with them.
        self._lock = threading.Lock()
        #: The number of calls of `set_latest`. It measures the age of a file.
        self._changes = 0
        #: The *pending* files, which are finished, but which the log does not name yet. By file id:
        #: the value of `_changes` when the file was finished, its size in bytes, and its crc32.
        self._pending: dict[str, tuple[int, int, int]] = {}
        #: How often each of them was finished and not discarded. A snapshot can arrive twice, and
        #: the node can reject one of its messages and accept the other.
        self._arrivals = Counter[str]()

    def open(self, latest: SnapshotDescriptor, *, keep_others: bool = False) -> None:
        """Prepare the directory at the start of a node. `latest` is the descriptor in the log.

        Creates the directory if needed. Deletes all other finished and unfinished snapshot files,
        unless `keep_others` is set. The files of `RestartFiles` have other suffixes, and stay.

        Raises:
            StorageCorrupted: the file of `latest` is missing or has a wrong size.
        """
        self._latest = latest
        self.directory.make()
        if latest.file_id:
            self._check_size(latest)
        for name in self.directory.names():
            is_ours = name.endswith((FINISHED_SUFFIX, UNFINISHED_SUFFIX))
            if is_ours and name != name_of(latest.file_id) and not keep_others:
                self.directory.remove(name)

    def path_of(self, file_id: str) -> Path:
        """Return the path of the finished file `file_id`."""
        return self.directory.path / name_of(file_id)

    def create_sink(self, file_id: str) -> FileSink:
        """Create a file; see `StableStorage.create_snapshot_sink`."""
        file_id = file_id or self.make_id(16)
        if not (file_id.isascii() and file_id.isalnum()):
            raise StorageError(
                f"invalid snapshot file id {file_id!r}: use ASCII letters and digits"
            )
        name = f"{file_id}.{self.make_id(4)}{UNFINISHED_SUFFIX}"
        return FileSink(self, file_id, name)

    def add_finished_file(
        self, file_id: str, temporary_name: str, size_bytes: int, crc32: int
    ) -> None:
        """Give a complete and synced file its final name.

        If `file_id` is that of the latest snapshot, the existing file is kept. Raises StorageError
        if the new one has other data.
        """
        if file_id == self._latest.file_id:
            latest = self._latest
            if (size_bytes, crc32) != (latest.size_bytes, latest.crc32):
                raise StorageError(
                    f"snapshot file {file_id} is the latest one and cannot be overwritten with "
                    "other data"
                )
            self.directory.remove(temporary_name)
            return
        # Without the lock, `set_latest` could delete this file for an outdated one with its id.
        with self._lock:
            self.directory.rename(temporary_name, name_of(file_id))
            self.directory.sync()
            self._pending[file_id] = (self._changes, size_bytes, crc32)
            self._arrivals[file_id] += 1

    def check(self, descriptor: SnapshotDescriptor) -> None:
        """Check that the file exists and has the size and checksum in `descriptor`.

        A sink computes the checksum while it writes. So this method reads the file only if no sink
        of this object has written it. Raises StorageCorrupted.
        """
        if not descriptor.file_id or descriptor == self._latest:
            return
        self._check_size(descriptor)
        with self._lock:
            known = self._pending.get(descriptor.file_id)
        if known is None:
            check_file(self.directory, descriptor)
        elif known[1:] != (descriptor.size_bytes, descriptor.crc32):
            raise _wrong_contents(self.path_of(descriptor.file_id), descriptor, known[1:])

    def check_latest(self) -> None:
        """Raise StorageCorrupted if the file of the latest snapshot is missing or has a wrong size.

        A deleted directory is created again, so that a new snapshot can be written. Call this
        method on the thread that calls `set_latest`.
        """
        with contextlib.suppress(OSError, StorageError):  # the next snapshot reports it
            if not self.directory.path.exists():  # `make` syncs also if the directory exists
                self.directory.make()
        try:
            if self._latest.file_id:
                self._check_size(self._latest)
        except StorageCorrupted:
            raise
        except StorageError:
            pass  # the disk has failed, which the next write reports

    def set_latest(self, descriptor: SnapshotDescriptor) -> None:
        """Record the latest file, and delete the previous one and the old pending ones."""
        before, self._latest = self._latest, descriptor
        with self._lock:
            self._changes += 1
            self._forget(descriptor.file_id)
            for file_id, (changes, _, _) in list(self._pending.items()):
                if self._changes - changes > _MAX_NEWER_SNAPSHOTS:
                    self._forget(file_id)
                    self._remove(file_id)
        if before.file_id and before.file_id != descriptor.file_id:
            self._remove(before.file_id)

    def discard(self, file_id: str) -> None:
        """See `StableStorage.discard_snapshot_file`. Call it on the thread of `set_latest`."""
        with self._lock:
            if file_id != self._latest.file_id and file_id in self._pending:
                self._arrivals[file_id] -= 1
                if not self._arrivals[file_id]:
                    self._forget(file_id)
                    self._remove(file_id)

    def _forget(self, file_id: str) -> None:
        self._pending.pop(file_id, None)
        self._arrivals.pop(file_id, None)

    def open_for_reading(self, descriptor: SnapshotDescriptor) -> BinaryIO:
        """Open a file; see `StableStorage.open_snapshot`. `CheckedFile` verifies its checksum."""
        if not descriptor.file_id:
            return io.BytesIO()
        path = self.path_of(descriptor.file_id)
        try:
            return io.BufferedReader(CheckedFile(self.directory, descriptor), _READ_BYTES)
        except FileNotFoundError as error:
            if descriptor.file_id == self._latest.file_id:
                raise StorageCorrupted(f"snapshot file {path} is missing") from error
            raise SnapshotOutOfDate(
                f"snapshot file {path.name} was deleted: a newer snapshot replaced it"
            ) from error
        except OSError as error:
            raise from_os_error(error, path, "open") from error

    def _check_size(self, descriptor: SnapshotDescriptor) -> None:
        path = self.path_of(descriptor.file_id)
        try:
            size = self.directory.size(path.name)
        except OSError as error:
            raise _read_error(path, error) from error
        if size != descriptor.size_bytes:
            raise StorageCorrupted(
                f"snapshot file {path} has {size} bytes instead of {descriptor.size_bytes}. "
                f"{_RECOVERY_HINT}"
            )

    def _remove(self, file_id: str) -> None:
        # If this fails, the file is deleted when the directory is opened the next time.
        with contextlib.suppress(OSError):
            self.directory.remove(name_of(file_id))


class FileSink:
    """A SnapshotSink that writes a temporary file, and renames it when it is finished."""

    def __init__(self, files: SnapshotFiles, file_id: str, name: str) -> None:
        self._files = files
        self._file_id = file_id
        self._directory = files.directory
        self._name = name
        self._size_bytes = 0
        self._unsynced_bytes = 0
        self._crc32 = 0
        self._open = True
        with self._translate_errors("create"):
            self._file = self._directory.create(name)

    def write(self, data: bytes, /) -> int:
        self._check_open()
        with self._translate_errors("write"):
            self._file.write(data)
            self._unsynced_bytes += len(data)
            if self._unsynced_bytes >= _SYNC_BYTES:
                self._unsynced_bytes = 0
                self._file.sync()
        self._size_bytes += len(data)
        self._crc32 = zlib.crc32(data, self._crc32)
        return len(data)

    def finish(self) -> tuple[str, int, int]:
        self._check_open()
        with self._translate_errors("write"):
            self._file.sync()
            self._file.close()
            self._files.add_finished_file(self._file_id, self._name, self._size_bytes, self._crc32)
        self._open = False
        return self._file_id, self._size_bytes, self._crc32

    def abort(self) -> None:
        if not self._open:
            return
        self._open = False
        # `close` writes buffered data, which fails again if the disk is full.
        with contextlib.suppress(OSError):
            self._file.close()
        with contextlib.suppress(OSError):
            self._directory.remove(self._name)

    def _check_open(self) -> None:
        if not self._open:
            raise StorageError(f"snapshot file {self._file_id} is already finished or aborted")

    @contextlib.contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        """Delete the file if the block fails, and convert an OSError to a StorageError."""
        try:
            yield
        except (OSError, StorageError) as error:
            if action != "create":
                self.abort()
            if isinstance(error, OSError):
                raise from_os_error(error, self._directory.path / self._name, action) from error
            raise


class CheckedFile(io.RawIOBase):
    """A snapshot file that raises StorageCorrupted when its data does not match its checksum.

    So corrupted data cannot become the state of this node or of a follower. Sequential reads
    compute the checksum on the way, and fail at the end of the file. A seek to the beginning starts
    the computation again. A seek to any other position would leave a gap in the computation, so the
    first such seek reads and checks the whole file.

    Errors of the disk are raised as StorageError, so that they are not attributed to the state
    machine that reads the file.
    """

    def __init__(
        self, directory: Directory, descriptor: SnapshotDescriptor, name: str = ""
    ) -> None:
        super().__init__()
        name = name or name_of(descriptor.file_id)
        self._path = directory.path / name
        self._descriptor = descriptor
        self._file = directory.open(name)
        #: Checksum of the bytes before `_checked`.
        self._crc32 = 0
        #: Position up to which the file was read without gaps. None after a seek has verified the
        #: whole file.
        self._checked: int | None = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._file.fileno()

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        with os_errors(self._path, "read"):
            count = self._file.readinto(buffer) or 0
        self._update_checksum(memoryview(buffer).cast("B")[:count])
        return count

    def readall(self) -> bytes:
        with os_errors(self._path, "read"):
            data = self._file.readall()
        self._update_checksum(memoryview(data))
        return data

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        position = self._file.seek(offset, whence)
        if self._checked in (None, position):
            return position
        if position == 0:
            self._checked, self._crc32 = 0, 0
        else:
            self._check_whole_file()
            self._file.seek(position)
        return position

    def _check_whole_file(self) -> None:
        self._file.seek(0)
        self._checked, self._crc32 = 0, 0
        buffer = bytearray(_READ_BYTES)
        while self.readinto(buffer):
            pass
        self._checked = None

    def tell(self) -> int:
        return self._file.tell()

    def close(self) -> None:
        if not self.closed and hasattr(self, "_file"):  # also called after `__init__` has failed
            self._file.close()
        super().close()

    def _update_checksum(self, data: memoryview) -> None:
        """Add `data` to the checksum. At the end of the file, raise an error if it is wrong."""
        if self._checked is None:
            return
        self._crc32 = zlib.crc32(data, self._crc32)
        self._checked += len(data)
        size = self._descriptor.size_bytes
        at_end = not data or self._checked >= size
        if at_end and (self._checked, self._crc32) != (size, self._descriptor.crc32):
            raise _wrong_contents(self._path, self._descriptor, (self._checked, self._crc32))


class RestartFiles:
    """The files that a node leaves for its next start (decision "The snapshot of a stop").

    This class only saves, finds, checks and deletes four kinds of files. All are in the directory
    of the snapshot files:

    - The stop snapshot has the state at the last clean stop. A start that restores it need not
      apply the entries up to its index again. `features/stop_snapshot.py` writes the data, and
      decides whether a start uses it. The stop snapshot does not replace the latest snapshot,
      because a rollback to an earlier release may need that one.
    - A *note* is an empty file whose name has an index and a text, so that it changes atomically.
      `ApprovalNotes`, `DigestCheck` and `MixedReleases` each write one.
    - The file `CONFLICT` prevents the start after CommittedLogConflict. The log can have the only
      copy of acknowledged writes, and a snapshot of the leader could replace it after a restart.
    - The file `REPLACED` prevents the start of an old member that has stopped for a recovered
      cluster. Otherwise restarted old members could elect a leader while that cluster is down.

    The log does not refer to a stop snapshot, so the file name contains all metadata. For example,
    `120-3-1c291ca3.stop` is the state after the entry with index 120 and term 3, and the crc32 of
    the file is 1c291ca3. If the state machine provides a digest of its state, 32 hexadecimal digits
    for it follow the crc32. One rename therefore stores the data and the metadata atomically.
    Earlier stop snapshots are deleted afterwards. The whole file is checked before the state
    machine reads from it.

    The log does not refer to these files, so an operator can delete them. All methods can block,
    and raise StorageError.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self.path = directory.path

    def stop_snapshot(self) -> tuple[int, int, bytes] | None:
        """Return the index, the term and the digest of the stop snapshot; None if there is none."""
        if not (names := self._stop_names()):
            return None
        return int(names[-1][1]), int(names[-1][2]), bytes.fromhex(names[-1][4])

    def open_stop_snapshot(self) -> BinaryIO:
        """Open the stop snapshot, which must exist.

        The whole file is checked first. If it is corrupted, this method raises StorageCorrupted
        before the state machine has read any data, so the node can still use its latest snapshot.
        """
        match = self._stop_names()[-1]
        with os_errors(self.path / match[0], "read"):
            size = self._directory.size(match[0])
            descriptor = SnapshotDescriptor(size_bytes=size, crc32=int(match[3], 16))
            check_file(self._directory, descriptor, match[0])
            return io.BufferedReader(CheckedFile(self._directory, descriptor, match[0]), 1 << 20)

    def save_stop_snapshot(
        self, index: int, term: int, digest: bytes, file_id: str, crc32: int
    ) -> None:
        """Replace the stop snapshot by the file `file_id`, which a `SnapshotSink` has finished."""
        name = f"{index}-{term}-{crc32:08x}{digest.hex()}{STOP_SUFFIX}"
        with os_errors(self.path, "save a snapshot in"):
            self._directory.rename(name_of(file_id), name)
        self._directory.sync()
        self.remove_stop_snapshots(keep=name)

    def remove_stop_snapshots(self, keep: str = "") -> None:
        """Delete all stop snapshots except `keep`. A crash can leave more than one."""
        with os_errors(self.path, "delete a snapshot in"):
            for match in self._stop_names():
                if match[0] != keep:
                    self._directory.remove(match[0])
        self._directory.sync()

    def notes(self) -> dict[str, tuple[int, str]]:
        """Return the index and the text of each note, by its name."""
        matches = filter(None, map(_NOTE_NAME.fullmatch, self._names()))
        return {match[1]: (int(match[2]), match[3]) for match in matches}

    def set_note(self, name: str, value: tuple[int, str]) -> None:
        """Create or replace the note `name`."""
        old_value, new = self.notes().get(name), f"{name}-{value[0]}-{value[1]}.note"
        if old_value is None:
            self._set_marker(new, exists=True)
        elif old_value != value:
            old = f"{name}-{old_value[0]}-{old_value[1]}.note"
            with os_errors(self.path / old, "change"):
                self._directory.rename(old, new)
            self._directory.sync()

    def set_conflict(self, reason: str) -> None:
        """Create the file `CONFLICT` with `reason` for the operator. An empty one deletes it."""
        self._set_marker(CONFLICT_FILE, reason, exists=bool(reason))

    def check_no_conflict(self) -> None:
        """Raise CommittedLogConflict if the file `CONFLICT` exists."""
        if CONFLICT_FILE in self._names():
            raise CommittedLogConflict(
                f"the node does not start while {self.path / CONFLICT_FILE} exists, because it has "
                "stopped with CommittedLogConflict. Copy its data, which can have the only copy of "
                "some writes. Then see 'Contradicting logs' in docs/operations/recovery.md"
            )

    def set_replaced(self, reason: str) -> None:
        """Create the file `REPLACED` with `reason` for the operator. An empty one deletes it."""
        self._set_marker(REPLACED_FILE, reason, exists=bool(reason))

    def check_not_replaced(self) -> None:
        """Raise PeerRejected if the file `REPLACED` exists."""
        if REPLACED_FILE in self._names():
            raise PeerRejected(
                f"the node does not start while {self.path / REPLACED_FILE} exists, because a "
                "recovery or a restore has replaced its cluster. If the new cluster runs and has "
                "the right data, use `raftify-cli set-aside`, so that this machine joins it. "
                "Otherwise keep the data, and see 'If old members still run' in "
                "docs/operations/recovery.md"
            )

    def _set_marker(self, name: str, text: str = "", *, exists: bool) -> None:
        if exists == (name in self._names()):
            return
        with os_errors(self.path / name, "change"):
            if exists:
                with contextlib.closing(self._directory.create(name)) as file:
                    if text:
                        file.write(text.encode())
            else:
                self._directory.remove(name)
        self._directory.sync()

    def _names(self) -> list[str]:
        with os_errors(self.path, "read"):
            return self._directory.names()

    def _stop_names(self) -> list[re.Match[str]]:
        """Return the names of the stop snapshots, the newest last."""
        matches = filter(None, map(_STOP_NAME.fullmatch, self._names()))
        return sorted(matches, key=lambda match: int(match[1]))


def name_of(file_id: str) -> str:
    """Return the name of the finished file `file_id`."""
    return file_id + FINISHED_SUFFIX


def checksum_in_name(name: str) -> int | None:
    """Return the crc32 in the file name of a stop snapshot, or None for another name."""
    match = _STOP_NAME.fullmatch(name)
    return int(match[3], 16) if match else None


def check_file(directory: Directory, descriptor: SnapshotDescriptor, name: str = "") -> None:
    """Read the whole file, and check that it matches `descriptor`.

    Raises:
        StorageCorrupted: it is missing, or has another size or checksum.
        StorageError: the disk cannot read it.
    """
    name = name or name_of(descriptor.file_id)
    try:
        with CheckedFile(directory, descriptor, name) as file:
            buffer = bytearray(_READ_BYTES)
            while file.readinto(buffer):
                pass
    except OSError as error:
        raise _read_error(directory.path / name, error) from error


def _read_error(path: Path, error: OSError) -> StorageError:
    """Return StorageCorrupted for a missing file, or StorageError for a disk error."""
    if isinstance(error, FileNotFoundError):
        return StorageCorrupted(f"snapshot file {path} is missing. {_RECOVERY_HINT}")
    return from_os_error(error, path, "read")


def _wrong_contents(
    path: Path, descriptor: SnapshotDescriptor, found: tuple[int, int]
) -> StorageCorrupted:
    """Return the error for a file with the size and crc32 in `found`."""
    return StorageCorrupted(
        f"snapshot file {path} is corrupted: it has {found[0]} bytes and checksum {found[1]:08x} "
        f"instead of {descriptor.size_bytes} bytes and {descriptor.crc32:08x}. {_RECOVERY_HINT}"
    )
