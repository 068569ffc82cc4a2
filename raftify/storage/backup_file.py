"""The format of a backup file, and the functions that read and check one (decision "Backups").

A backup is the latest snapshot of a member and the entries after it. Its parts are, in this order:

- `MAGIC`
- a frame with the `BackupHeader`
- frames with the entries after the snapshot
- the file of the snapshot
- the SHA-256 of all bytes before

The entries come first, because the member can compact them during a long transfer. An open snapshot
file stays readable.

A *frame* is one protobuf message. It begins with its size, and the same size with all bits inverted
(8 bytes each). The SHA-256 can only be checked at the end. The second value reveals a damaged size
before it is used to allocate memory.

`read_backup` checks the whole file: the order of the entries, the snapshot's checksum and the
SHA-256. It passes the data to its callbacks on the way, so the data is verified only when it
returns. `find_header` and `find_complete_header` are fast, and check no checksum.

This module encodes the header and the frames, but writes no file. `features/backups.py`
produces and restores a backup.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from struct import Struct
from typing import BinaryIO, Final, NamedTuple

from raftify.core.types import Entry
from raftify.errors import ConfigError, MalformedMessage, StorageCorrupted, StorageError
from raftify.settings.peers import MAX_FEATURE_LEVEL
from raftify.storage.backend import from_os_error
from raftify.wire import codec
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.old_formats import check_age
from raftify.wire.records import SnapshotDescriptor

MAGIC: Final = b"raftify backup 1\n"
_FRAME: Final = Struct("<qq")
_READ_BYTES: Final = 1 << 20
#: Limit for the indexes and node ids in a backup. They have 64 bits, and the restored cluster must
#: be able to continue with higher numbers.
_MAX_NUMBER: Final = (1 << 63) - 1
#: The first bytes of a compressed file, by the program that unpacks it.
_COMPRESSORS: Final = {
    "gzip": b"\x1f\x8b",
    "zstd": b"\x28\xb5\x2f\xfd",
    "xz": b"\xfd7zXZ\x00",
    "bzip2": b"BZh",
}


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """Describes a backup.

    Attributes:
        node_id, term: the member that made the backup, and its term at that time.
        time: when the backup was made, as Unix time in seconds on that member.
        is_stale: no majority has confirmed that the backup contains all acknowledged writes.
        last_index: the index of the last entry, or `snapshot_index` if there are no entries.
        snapshot: the size and checksum of the snapshot file. Its membership is the latest one, not
            that at `snapshot_index`. The store ids are removed, because they are secret.
        approved: the last entry that is known to be applied by a leader. Only a stale backup has
            later ones. It is 0 in format 1.
    """

    cluster_id: str
    node_id: int
    term: int
    time: int
    is_stale: bool
    last_index: int
    snapshot_index: int
    snapshot_term: int
    snapshot: SnapshotDescriptor
    approved: int = 0

    @property
    def random_uid(self) -> str:
        """Distinguishes the cluster from all others, also from one with equal members."""
        membership = self.snapshot.membership
        return membership.random_uid or membership.cluster_uid

    def encode(self) -> bytes:
        """Return the beginning of the file."""
        fields = {name: getattr(self, name) for name in self.__dataclass_fields__}
        fields["snapshot"] = self.snapshot.encode()
        return MAGIC + _frame(pb.BackupHeader(**fields).SerializeToString())

    @classmethod
    def decode(cls, frame: bytes) -> BackupHeader:
        """Decode the content of the first frame. Raises MalformedMessage."""
        wire = codec.parse(pb.BackupHeader, frame)
        fields = {name: getattr(wire, name) for name in cls.__dataclass_fields__}
        fields["snapshot"] = SnapshotDescriptor.decode(wire.snapshot)
        header = cls(**fields)
        if not 0 < header.snapshot_index <= header.last_index <= _MAX_NUMBER:
            raise MalformedMessage("its indexes are invalid")
        if header.snapshot.membership.max_id > _MAX_NUMBER:
            raise MalformedMessage("its node ids are invalid")
        return header


class VerifiedBackup(NamedTuple):
    """The result of `read_backup`.

    Attributes:
        checksum: hexadecimal.
        last_term: the term of the entry at `header.last_index`. `header.term` can be higher.
        format_version: the feature level of the cluster when the backup was made.
    """

    header: BackupHeader
    size_bytes: int
    checksum: str
    last_term: int
    format_version: int


def encode_backup_entries(entries: Sequence[Entry]) -> bytes:
    """Return one frame with `entries`."""
    return _frame(pb.BackupEntries(entries=codec.encode_entries(entries)).SerializeToString())


def _frame(data: bytes) -> bytes:
    return _FRAME.pack(len(data), ~len(data)) + data


def find_header(path: Path) -> BackupHeader | None:
    """Return the header of the backup at `path`, without checking the rest of the file.

    Returns None if `path` is missing, is a symbolic link, or is not a backup. Raises OSError.
    """
    if path.is_symlink() or not path.is_file():
        return None
    with path.open("rb") as file:
        try:
            return _Reader(file, path.stat().st_size, lambda *_: None).read_header()
        except MalformedMessage:
            return None


def find_complete_header(path: Path) -> BackupHeader | None:
    """Return the header like `find_header`, but also return None if the file is truncated.

    This is fast for a large file: it only adds up the sizes of the frames, and checks no checksum.
    """
    if (header := find_header(path)) is None:
        return None
    position = len(MAGIC)
    end = path.stat().st_size - header.snapshot.size_bytes - sha256().digest_size
    with path.open("rb") as file:
        while position + _FRAME.size <= end:
            file.seek(position)
            size = int.from_bytes(file.read(_FRAME.size // 2), "little")
            position += _FRAME.size + size
    return header if position == end else None


def check_backup_argument(path: Path) -> None:
    """Raise ConfigError for `-` and for a compressed file, which must not be reported as damaged.

    `read_backup` reports all other faults of the file.
    """
    if path == Path("-") and not path.exists():
        raise ConfigError(
            "this command needs a file: save standard input to one, and pass its name"
        )
    start = b""
    with suppress(OSError):
        if path.is_file():  # opening a pipe would wait for its writer
            with path.open("rb") as file:
                start = file.read(max(map(len, _COMPRESSORS.values())))
    for program, magic in _COMPRESSORS.items():
        if start.startswith(magic):
            raise ConfigError(
                f"{path} is compressed with {program}: unpack it first with `{program} -d`, and "
                "pass the result"
            )


def read_backup(
    path: Path,
    on_progress: Callable[[int, int], object],
    on_entries: Callable[[list[Entry]], object] = lambda _: None,
    on_snapshot_data: Callable[[bytes], object] = lambda _: None,
) -> VerifiedBackup:
    """Read and check a whole backup. The callbacks receive its data before it is verified.

    Args:
        on_progress: takes the number of bytes that were read, and the size of the file.
        on_entries: takes the entries of each frame, in order.
        on_snapshot_data: takes each piece of the snapshot file, in order.

    Raises:
        StorageCorrupted: the file is damaged, or is not a backup.
        StorageError: the file cannot be read, or needs another release.
    """
    try:
        if path.exists() and not path.is_file():
            raise StorageError(f"{path} is not a regular file: pass the name of a backup file")
        with path.open("rb") as file:
            reader = _Reader(file, path.stat().st_size, on_progress)
            header = reader.read_header()
            last_term = reader.read_entries(header, on_entries)
            reader.read_snapshot(header.snapshot, on_snapshot_data)
            checksum = reader.read_checksum()
    except OSError as error:
        raise from_os_error(error, path, "read") from error
    except MalformedMessage as error:
        raise StorageCorrupted(f"{path} is not a valid backup: {error}. Use another one") from error
    if reader.format_version > MAX_FEATURE_LEVEL:
        raise StorageError(f"the backup {path} needs a newer release of raftify")
    check_age(path, reader.format_version, header.snapshot.membership, is_backup=True)
    return VerifiedBackup(header, reader.size, checksum, last_term, reader.format_version)


def open_snapshot_in(path: Path, backup: VerifiedBackup) -> BinaryIO:
    """Open a backup at the beginning of its snapshot. Raises OSError."""
    file = path.open("rb")
    file.seek(backup.size_bytes - sha256().digest_size - backup.header.snapshot.size_bytes)
    return file


class _Reader:
    """Reads the parts of a file in their order. Methods raise MalformedMessage and OSError."""

    def __init__(
        self, file: BinaryIO, size: int, on_progress: Callable[[int, int], object]
    ) -> None:
        self.size = size
        #: The feature level as the header stores it. `read_header` sets it.
        self.format_version = 0
        self._file = file
        self._on_progress = on_progress
        self._hash = sha256()

    def read_header(self) -> BackupHeader:
        if self._read(len(MAGIC)) != MAGIC:
            raise MalformedMessage("it has another format, possibly that of a newer release")
        frame = self._read_frame()
        snapshot = codec.parse(pb.SnapshotDescriptor, codec.parse(pb.BackupHeader, frame).snapshot)
        self.format_version = snapshot.membership.feature_level
        return BackupHeader.decode(frame)

    def read_entries(self, header: BackupHeader, use: Callable[[list[Entry]], object]) -> int:
        """Pass the entries of each frame to `use`, and return the term at the last index."""
        index, term = header.snapshot_index, header.snapshot_term
        while index != header.last_index:
            wire = codec.parse(pb.BackupEntries, self._read_frame())
            entries = codec.decode_entries([*wire.entries])
            for entry in entries:
                index += 1
                if entry.index != index:
                    raise MalformedMessage(f"entry {index} is missing")
                if not term <= entry.term <= header.term:
                    raise MalformedMessage(f"the term of entry {index} is invalid")
                term = entry.term
            use(entries)
        return term

    def read_snapshot(self, snapshot: SnapshotDescriptor, use: Callable[[bytes], object]) -> None:
        crc32 = 0
        for remaining in range(snapshot.size_bytes, 0, -_READ_BYTES):
            data = self._read(min(remaining, _READ_BYTES))
            crc32 = zlib.crc32(data, crc32)
            use(data)
        if crc32 != snapshot.crc32:
            raise MalformedMessage("the checksum of its snapshot is wrong")

    def read_checksum(self) -> str:
        expected = self._hash.digest()
        if self._read(len(expected)) != expected or self._file.read(1):
            raise MalformedMessage("its checksum is wrong")
        return expected.hex()

    def _read_frame(self) -> bytes:
        size, inverted = _FRAME.unpack(self._read(_FRAME.size))
        if size != ~inverted or size < 0:
            raise MalformedMessage(f"it is damaged before byte {self._file.tell()}")
        return self._read(size)

    def _read(self, size: int) -> bytes:
        # `read` allocates the requested size, so a size in the file must not request more than the
        # file has.
        data = self._file.read(min(size, self.size))
        if len(data) < size:
            raise MalformedMessage("it is truncated")
        self._hash.update(data)
        self._on_progress(self._file.tell(), self.size)
        return data
