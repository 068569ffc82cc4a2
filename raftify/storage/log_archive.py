"""The archive of compacted entries (`Config.compacted_log_dir`).

A compaction deletes entries that a user may need later, for example for an audit. If the setting is
on, `Archiver` first copies them from the log to a `LogArchive`. Tools read them with
`ArchiveReader`, which checks the checksum of each entry.

An `append` creates one file with the entries that are not archived yet, if there are any. For
example, the node archives the entries 1 to 100, and crashes before it compacts them. After the
restart, it archives the entries 1 to 150. The second file then gets only the entries 101 to 150. If
the files exceed their size limit, the oldest ones are deleted, but never the newest.

Invariants:

- A file gets its name when it is complete and synced, and never changes.
- No entry is in two files. There can be gaps between files, because a node that has received a
  snapshot never had the entries that it covers.
- The files belong to one store (the log of one node), which their first line names. `LogArchive`
  refuses a directory whose newest file belongs to another store.

The file `FIRST-LAST.entries` contains the entries from index FIRST to LAST (with 20 digits each).
Its numbers are little-endian:

    one line of text   crc32 of the JSON in hexadecimal, a space, and a JSON array: format, cluster
                       id, node id, store id
    for each entry     size (4 bytes), crc32 (4 bytes), and the entry as protobuf eraftpb.Entry
"""

from __future__ import annotations

import io
import json
import logging
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final

from raftify.concurrency.files import reject_links
from raftify.concurrency.threads import SerialExecutor
from raftify.core.runs import cut, singles
from raftify.core.types import Entry
from raftify.errors import (
    LogTemporarilyUnavailable,
    MalformedMessage,
    NotALogDirectory,
    StorageCorrupted,
    StorageError,
    StorageIdentityMismatch,
    Unavailable,
)
from raftify.errors.arguments import check_bool, check_int, user_path
from raftify.settings.config import Config
from raftify.settings.peers import fingerprint
from raftify.storage.backend import ARCHIVE_NAMES, Directory, LocalDirectory, os_errors
from raftify.storage.interface import StableStorage, StoreIdentity
from raftify.wire.codec import decode_entry, encode_entry

SUFFIX: Final = ".entries"
_UNFINISHED_SUFFIX: Final = ".tmp"
_FORMAT: Final = "raftify archive 1"
_ENTRY_HEADER: Final = struct.Struct("<II")
#: Maximum length of the first line.
_MAX_FIRST_LINE_BYTES: Final = 4096

#: Maximum size of the entries that are read and archived together.
_ARCHIVE_BATCH_BYTES: Final = 16 << 20


class Archiver:
    """Copies entries to the log archive before they are compacted, if `Config` enables it.

    It uses the snapshot thread, so that appends to the log are not delayed.
    """

    def __init__(
        self, config: Config, storage: StableStorage, writer: SerialExecutor, logger: logging.Logger
    ) -> None:
        self._config = config
        self._storage = storage
        self._writer = writer
        self._logger = logger
        self._archive: LogArchive | None = None

    async def archive(self, low: int, high: int) -> int:
        """Archive the first entries of `[low, high)`; return the index before which to compact.

        The result is `low` if no entry could be archived. The log then keeps the entries.

        Raises:
            StorageError: the log cannot be read.
        """
        if self._config.compacted_log_dir is None:
            return high
        try:
            entries = await self._writer.run(self._storage.entries, low, high, _ARCHIVE_BATCH_BYTES)
        except LogTemporarilyUnavailable:
            return low  # the next compaction archives them
        try:
            if self._archive is None:
                self._archive = await self._writer.run(open_archive, self._config, self._storage)
            await self._writer.run(self._archive.append, entries)
        except StorageError as error:
            self._logger.error(  # noqa: TRY400 - the message contains the cause
                "archiving the entries from %d on failed, so the log is not compacted: %s",
                low, error,
            )  # fmt: skip
            return low
        return entries[-1].end


def open_archive(config: Config, storage: StableStorage) -> LogArchive:
    """Open the archive of the log in `storage`.

    If `Config.compacted_log_dir` has the archive of another store, for example because this machine
    lost its disk and joined with a new id, the archive is in a subdirectory.

    Raises:
        StorageError: the archive cannot be read or created.
    """
    identity = storage.identity()
    if identity is None:
        raise StorageError("the log was not initialized, so it cannot be archived")
    assert config.compacted_log_dir is not None
    path = Path(config.compacted_log_dir)
    max_bytes = config.compacted_log_size_threshold
    try:
        return LogArchive(storage.archive_folder(path), identity, max_bytes)
    except StorageIdentityMismatch:
        # The name is a fingerprint, because paths appear in logs, and the store id is secret.
        folder = storage.archive_folder(path / fingerprint(identity.store_id)[1:])
        return LogArchive(folder, identity, max_bytes)


@dataclass(frozen=True, slots=True, order=True)
class Segment:
    """One file of an archive. It contains the entries from `first_index` to `last_index`."""

    first_index: int
    last_index: int
    directory: Directory = field(compare=False, repr=False)

    @property
    def name(self) -> str:
        return f"{self.first_index:020}-{self.last_index:020}{SUFFIX}"

    @property
    def path(self) -> Path:
        """The path of the file, for messages."""
        return self.directory.path / self.name

    @property
    def size_bytes(self) -> int:
        return self.directory.size(self.name)

    def read(self) -> BinaryIO:
        """Read the whole file into memory. Raises OSError."""
        with closing(self.directory.open(self.name)) as file:
            return io.BytesIO(file.readall())


class LogArchive:
    """Appends entries to an archive. Only one object may write to an archive at a time."""

    def __init__(self, directory: Directory, identity: StoreIdentity, max_bytes: int) -> None:
        """Open the archive in `directory`, or create it.

        Args:
            directory: files with other names than those of an archive are not changed.
            identity: the node that the entries belong to.
            max_bytes: maximum total size of the files. If it is exceeded, the oldest files are
                deleted. 0 means no limit.

        Raises:
            StorageIdentityMismatch: the archive belongs to another node or store.
            StorageError: the archive cannot be read or created.
        """
        self._directory = directory
        self._identity = identity
        self._max_bytes = max_bytes
        with os_errors(directory.path, "open the archive in"):
            directory.make()
            for name in directory.names():
                # The user chooses the directory, so it can have the files of other programs.
                if name.endswith(_UNFINISHED_SUFFIX) and ARCHIVE_NAMES.fullmatch(name):
                    directory.remove(name)
            self._segments = find_segments(directory)
        if self._segments and (owner := read_owner(self._segments[-1])) != identity:
            raise StorageIdentityMismatch(
                f"the archive in {self._directory.path} belongs to another store, of node "
                f"{owner.node_id} in cluster {owner.cluster_id!r}: set compacted_log_dir to a "
                "separate directory for each node"
            )

    @property
    def last_index(self) -> int:
        """The index of the last archived entry, or 0 if the archive is empty."""
        return self._segments[-1].last_index if self._segments else 0

    def append(self, entries: Sequence[Entry]) -> None:
        """Write `entries` to a new file, except those that are already archived.

        The entries must have consecutive indices. The file is synced when the call returns.

        Raises:
            StorageFull: the disk is full. No entry was archived.
            StorageError: the file cannot be written.
        """
        entries = singles(cut(entries, self.last_index + 1))
        if not entries:
            return
        segment = Segment(entries[0].index, entries[-1].index, self._directory)
        with os_errors(segment.path, "write"):
            self._write(segment.name + _UNFINISHED_SUFFIX, entries)
            self._directory.rename(segment.name + _UNFINISHED_SUFFIX, segment.name)
        self._directory.sync()
        self._segments.append(segment)
        self._remove_oldest()

    def _write(self, name: str, entries: Sequence[Entry]) -> None:
        """Write and sync a file. Delete it if that fails."""
        self._directory.remove(name)
        file = self._directory.create(name)
        try:
            file.write(_make_header(self._identity))
            for entry in entries:
                data = entry.encoded or encode_entry(entry)
                file.write(_ENTRY_HEADER.pack(len(data), zlib.crc32(data)) + data)
            file.sync()
            file.close()
        except OSError:
            # `close` writes buffered data, which fails again if the disk is full.
            with suppress(OSError):
                file.close()
            with suppress(OSError):
                self._directory.remove(name)
            raise

    def _remove_oldest(self) -> None:
        """Delete the oldest files until the limit is met, but never the newest file."""
        if not self._max_bytes:
            return
        with os_errors(self._directory.path, "delete old files in"):
            sizes = [segment.size_bytes for segment in self._segments]
            total = sum(sizes)
            while len(self._segments) > 1 and total > self._max_bytes:
                self._directory.remove(self._segments[0].name)
                del self._segments[0]
                total -= sizes.pop(0)


class ArchiveReader:
    """Reads an archive, also while its node appends to it.

    It reads only the files that existed when it was created. Create a new reader for later entries.
    """

    def __init__(self, directory: str | Path | Directory) -> None:
        """Open the archive in `directory`.

        Raises:
            ConfigError: `directory` is an invalid path.
            NotALogDirectory: `directory` has no archive.
            StorageError: it cannot be read.
        """
        if not isinstance(directory, Directory):
            directory = LocalDirectory(user_path("the archive", directory))
            reject_links(directory.path, ARCHIVE_NAMES)
        with os_errors(directory.path, "open the archive in"):
            self.segments: Sequence[Segment] = find_segments(directory)
        if not self.segments:
            raise NotALogDirectory(f"{directory.path} has no archive of log entries")

    @property
    def first_index(self) -> int:
        """The index of the first archived entry."""
        return self.segments[0].first_index

    @property
    def last_index(self) -> int:
        """The index of the last archived entry."""
        return self.segments[-1].last_index

    def owner(self) -> StoreIdentity:
        """Return the node that the entries belong to."""
        return read_owner(self.segments[-1])

    def entries(self, low: int, high: int, *, skip_gaps: bool = False) -> Iterator[Entry]:
        """Yield the archived entries of `[low, high)` in order.

        The range is limited to the entries from `first_index` to `last_index`.

        Args:
            skip_gaps: continue after missing entries. A node that received a snapshot never had
                the entries that it covers.

        Raises:
            ConfigError: an argument is invalid.
            Unavailable: the range has a gap, and `skip_gaps` is False. No entry was yielded.
            StorageCorrupted: a file is corrupted. The entries yielded before are correct.
        """
        check_int("low", low)
        check_int("high", high)
        if not check_bool("skip_gaps", skip_gaps):
            self._check_no_gap(low, high)
        for segment in self.segments:
            if segment.last_index >= low and segment.first_index < high:
                for entry in _read(segment):
                    if low <= entry.index < high:
                        yield entry

    def _check_no_gap(self, low: int, high: int) -> None:
        for before, after in pairwise(self.segments):
            first_missing = before.last_index + 1
            if max(first_missing, low) < min(after.first_index, high):
                raise Unavailable(
                    f"the archive lacks the entries {first_missing} to {after.first_index - 1}: "
                    "read them from the archive of another node, or pass skip_gaps=True"
                )


def find_segments(directory: Directory) -> list[Segment]:
    """Return the files of the archive in `directory`, in order. Other files are ignored.

    Raises OSError.
    """
    found = []
    for name in directory.names():
        first, _, last = name.removesuffix(SUFFIX).partition("-")
        if name.endswith(SUFFIX) and first.isdigit() and last.isdigit():
            found.append(Segment(int(first), int(last), directory))
    return sorted(found)


def read_owner(segment: Segment) -> StoreIdentity:
    """Return the node that the entries of a file belong to. Raises StorageError."""
    with os_errors(segment.path, "read"):
        return _read_header(segment.read(), segment)


def _make_header(owner: StoreIdentity) -> bytes:
    """Return the first line of a file."""
    text = json.dumps([_FORMAT, owner.cluster_id, owner.node_id, owner.store_id]).encode()
    return b"%08x %s\n" % (zlib.crc32(text), text)


def _read_header(file: BinaryIO, segment: Segment) -> StoreIdentity:
    checksum, _, text = file.readline(_MAX_FIRST_LINE_BYTES).rstrip(b"\n").partition(b" ")
    if checksum != b"%08x" % zlib.crc32(text):
        raise _corrupted(segment, "the checksum of its first line is wrong")
    format_name, *owner = json.loads(text)
    if format_name != _FORMAT:
        raise StorageError(
            f"{segment.path} has the format {format_name!r} instead of {_FORMAT!r}: install the "
            "release of raftify that wrote it"
        )
    return StoreIdentity(*owner)


def _read(segment: Segment) -> Iterator[Entry]:
    """Check and yield all entries of a file."""
    with os_errors(segment.path, "read"):
        file = segment.read()
    _read_header(file, segment)
    for index in range(segment.first_index, segment.last_index + 1):
        yield _read_entry(file, segment, index)
    if file.read(1):
        raise _corrupted(segment, f"there is data after index {segment.last_index}")


def _read_entry(file: BinaryIO, segment: Segment, index: int) -> Entry:
    header = file.read(_ENTRY_HEADER.size)
    if len(header) != _ENTRY_HEADER.size:
        raise _corrupted(segment, f"it ends before index {index}")
    size, crc32 = _ENTRY_HEADER.unpack(header)
    data = file.read(size)
    if len(data) != size or zlib.crc32(data) != crc32:
        raise _corrupted(segment, f"the checksum of index {index} is wrong")
    try:
        entry = decode_entry(data)
    except MalformedMessage as error:
        raise _corrupted(segment, f"index {index} cannot be decoded: {error}") from error
    if entry.index != index:
        raise _corrupted(segment, f"it has index {entry.index} instead of {index}")
    return entry


def _corrupted(segment: Segment, problem: str) -> StorageCorrupted:
    return StorageCorrupted(f"{segment.path} is corrupted: {problem}")
