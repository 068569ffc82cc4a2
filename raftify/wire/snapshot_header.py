"""The header of a snapshot file, which precedes the data of the state machine.

It has the part of the replicated state that belongs to the framework, as a `SessionTable` of
raft_service.proto: the release of the cluster, the last stamp, and the sessions of a log of release
0.3. A file with nothing of that kind has no header, unless its data begins like one.
"""

from __future__ import annotations

import io
import zlib
from struct import Struct
from typing import TYPE_CHECKING, BinaryIO, Final

from raftify.errors import StorageCorrupted
from raftify.formats.sessions import StoredSessions
from raftify.wire import codec
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.records import Release, release_from_wire, release_to_wire
from raftify.wire.tags import Stamp, decode_stamp, encode_stamp

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

#: No UTF-8 text and no MessagePack value begins with these bytes.
HEADER_PREFIX: Final = b"\xc1raftify"
#: The prefix, and the size and the CRC-32 of the encoded `SessionTable`.
_FILE_HEADER: Final = Struct("<8sQI")


def encode_header(release: Release, sessions: StoredSessions, stamp: Stamp | None = None) -> bytes:
    """Return the beginning of a snapshot file. It is empty if there is nothing to store."""
    wire = pb.SessionTable(stamp=encode_stamp(stamp))
    ending = sessions.save(wire)
    if release != Release():
        wire.release.CopyFrom(release_to_wire(release))
    table = wire.SerializeToString(deterministic=True) + ending
    return file_header(table) if table else b""


def decode_header(table: bytes) -> tuple[Release, StoredSessions, Stamp | None]:
    """Return the contents of the table that `split_snapshot` has returned."""
    wire = codec.parse(pb.SessionTable, table)
    sessions = StoredSessions()
    sessions.load(wire, codec.unknown_fields(wire))
    return release_from_wire(wire.release), sessions, decode_stamp(wire.stamp)


def release_of(file: BinaryIO) -> Release:
    """Return the cluster's release in a snapshot file, and return to its start. This can block."""
    table, _ = split_snapshot(file)
    file.seek(0)
    return release_from_wire(codec.parse(pb.SessionTable, table).release)


def session_ids_of(file: BinaryIO) -> set[int]:
    """Return the ids of the stored sessions in a snapshot file. This can block."""
    return {each.id for each in codec.parse(pb.SessionTable, split_snapshot(file)[0]).sessions}


def file_header(table: bytes) -> bytes:
    """Return the bytes before the state machine's data in a snapshot file with this table."""
    return _FILE_HEADER.pack(HEADER_PREFIX, len(table), zlib.crc32(table)) + table


def split_snapshot(file: BinaryIO) -> tuple[bytes, BinaryIO]:
    """Return the encoded `SessionTable` of a snapshot file, and the state machine's part.

    Raises:
        StorageCorrupted: the table is damaged.
    """
    header = file.read(_FILE_HEADER.size)
    if len(header) < _FILE_HEADER.size or not header.startswith(HEADER_PREFIX):
        file.seek(0)
        return b"", file
    _, size, crc32 = _FILE_HEADER.unpack(header)
    table = bytearray()
    while part := file.read(min(size - len(table), 1 << 20)):  # a damaged size can be huge
        table += part
    if zlib.crc32(table) != crc32:
        raise StorageCorrupted("the header of a snapshot file does not match its checksum")
    return bytes(table), io.BufferedReader(_RestOfFile(file), 1 << 16)


class _RestOfFile(io.RawIOBase):
    """A file whose position 0 is the current position of `file`."""

    def __init__(self, file: BinaryIO) -> None:
        super().__init__()
        self._file = file
        self._start = file.tell()

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        data = self._file.read(min(len(view), 1 << 20))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return self._file.read()

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        if whence == io.SEEK_SET:
            offset += self._start
        return self._file.seek(offset, whence) - self._start
