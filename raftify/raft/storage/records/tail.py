"""The tail of the log: appends that need one flush, until a transaction stores them (decision 46).

The file has a fixed size. Each append is one record, which is written to both halves of the file
before the flush. It begins at a page boundary, so a torn write cannot damage an earlier record.
Numbers are unsigned and little-endian:

    8 bytes   a hash of the store id. A client does not know it, so its data cannot forge a record
    4 bytes   crc32 of the rest
    8 bytes   each: number of the record, last transaction of the database, commit index, index of
              the first entry
    4 bytes   size of the block
        ...   a block of entries as in `format.py`; none in the first record of a file

The record `tail` of the database has the number of the last record that the database contains.
Records with higher numbers continue the log. Older ones remain until they are overwritten.

One damaged or lost copy cannot remove an acknowledged record, because the other copy is valid. So a
last record without a valid copy is a torn write, which was never acknowledged.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raftify.errors import StorageCorrupted, StorageError
from raftify.raft.storage.backend import (
    FULL_ERRORS,
    RECOVERY_HINT,
    TailFile,
    from_os_error,
    os_errors,
)
from raftify.raft.storage.log_state import LogChange, LogState
from raftify.raft.storage.records import format as schema

PAGE_BYTES: Final = 4096
#: A record has at most this part of a half of the file. Larger appends use a transaction, because
#: their second flush costs less than writing them three times.
_MIN_RECORDS: Final = 8
_START: Final = struct.Struct("<8sI")
_FIELDS: Final = struct.Struct("<4QI")
_HEADER_BYTES: Final = _START.size + _FIELDS.size


class _Record(NamedTuple):
    number: int
    txn_id: int
    commit: int
    first_index: int
    block: bytes


@dataclass(frozen=True, slots=True)
class TailContents:
    """The records that continue the database."""

    #: The state of the log with these records.
    state: LogState
    #: The number of the last one.
    number: int
    blocks: Sequence[schema.EntryBlock] = ()
    #: The number of records before the last one that have a damaged copy.
    damaged_copies: int = 0


def read_tail(
    file: TailFile, store_id: str, mark: schema.TailMark, state: LogState, txn_id: int
) -> TailContents:
    """Read the records that follow a database with these contents.

    Raises:
        StorageCorrupted: records are missing, or the file or the database is older than the other.
    """
    with os_errors(file.path, "read"):
        data = file.read()
    copies = Counter(_find_records(data, _key_of(store_id), mark.number))
    if mark.is_open and (len(data) < file.size_bytes or not copies):
        problem = "is damaged, older than the log or from another node"
        if len(data) < file.size_bytes:
            problem = "is truncated" if data else "is missing"
        raise _corrupted(file, f"{problem}, and the node did not stop cleanly")
    records = sorted(record for record in copies if record.number > mark.number)
    if not mark.is_open:  # the transaction after the creation of the file can have failed
        records = [record for record in records if record.block or record.txn_id > txn_id]
    last_index, commit = state.last_index, state.hard_state.commit
    blocks = []
    for number, record in enumerate(records, mark.number + 1):
        if record.txn_id > txn_id:
            raise _corrupted(file, "is newer than the log, which has lost a transaction")
        if record.number != number or (record.block and record.first_index != last_index + 1):
            raise _corrupted(file, f"is corrupted: it lacks the entries after index {last_index}")
        if record.block:
            blocks.append(schema.unpack_block(record.first_index, record.block, file.path))
            last_index, commit = blocks[-1].end - 1, record.commit
    if blocks:
        hard_state = replace(state.hard_state, commit=commit)
        state = replace(state, last_index=last_index, hard_state=hard_state)
    damaged = sum(copies[record] < 2 for record in records[:-1])
    return TailContents(state, mark.number + len(records), blocks, damaged)


def _find_records(data: bytes, key: bytes, lowest: int) -> Iterator[_Record]:
    """Yield the valid copies of the records from the number `lowest` on."""
    for start in range(0, len(data) - _HEADER_BYTES, PAGE_BYTES):
        found, crc32 = _START.unpack_from(data, start)
        number, txn_id, commit, first_index, size = _FIELDS.unpack_from(data, start + _START.size)
        if found == key and number >= lowest:
            body = data[start + _START.size : start + _HEADER_BYTES + size]
            if zlib.crc32(body) == crc32:
                yield _Record(number, txn_id, commit, first_index, body[_FIELDS.size :])


def _key_of(store_id: str) -> bytes:
    return hashlib.sha256(b"log.tail " + store_id.encode()).digest()[:8]


def _corrupted(file: TailFile, problem: str) -> StorageCorrupted:
    return StorageCorrupted(f"{file.path} {problem}. {RECOVERY_HINT}")


class Tail:
    """Appends to a `TailFile`, and keeps the entries for the next transaction.

    Each transaction must store `merged(change)` and `mark()`, and then call `on_stored`. A process
    appends only to a file that it has created, so it never continues after a torn record.

    Attributes:
        entries, size_bytes: the entries that only the file has, and their encoded size.
        may_start: False after an error, so that not every write tries to create the file.
    """

    def __init__(self, file: TailFile, mark: schema.TailMark, found: TailContents) -> None:
        self.file = file
        self.stored_mark = mark
        self.entries = [e for b in found.blocks for e in b.entries(0, b.end, file.path)]
        self.size_bytes = sum(len(data) for block in found.blocks for data in block.encoded)
        self.may_start = True
        self._number = found.number
        #: Empty unless this process has created the file, and can write to it.
        self._key = b""
        self._position = 0
        self._half = file.size_bytes // 2
        self._max_record_bytes = self._half // _MIN_RECORDS

    def start(self, store_id: str, txn_id: int) -> None:
        """Create the file, if that is due. Appends can follow after the next transaction."""
        if self._key or self.stored_mark.is_open or self.entries or not self.may_start:
            return
        key = _key_of(store_id)
        first = _pack(key, _Record(self._number + 1, txn_id, 0, 0, b""))
        self.may_start = False
        # For example, no space or no free file descriptor. The transaction reports a failed disk.
        with suppress(OSError, StorageError):
            self.file.create(2 * first.ljust(self._half, b"\0"))
            self._key = key
            self._position = len(first)
            self.may_start = True
            self._number += 1

    def stop(self) -> None:
        """Append no more. The next transaction records that the file is not needed."""
        self._key = b""

    def append(
        self, change: LogChange, encoded: Sequence[bytes], sizes: Sequence[int], txn_id: int
    ) -> bool:
        """Write and sync the entries of `change`. Return False if they need a transaction."""
        size_bytes = sum(sizes)
        first_index = change.entries[0].index
        if not (self._key and self.stored_mark.is_open) or size_bytes > self._max_record_bytes:
            return False
        block = schema.pack_block(first_index, encoded, sizes, 0)
        commit = change.state.hard_state.commit
        data = _pack(self._key, _Record(self._number + 1, txn_id, commit, first_index, block))
        if len(data) > min(self._max_record_bytes, self._half - self._position):
            return False
        key, self._key = self._key, b""  # stays empty after an error
        try:
            self.file.write((self._position, self._half + self._position), data)
        except OSError as error:
            self.may_start = False
            if error.errno in FULL_ERRORS:  # on a file system that copies on write
                return False
            raise from_os_error(error, self.file.path, "write to") from error
        self._key = key
        self._number += 1
        self._position += len(data)
        self.entries += change.entries
        self.size_bytes += size_bytes
        return True

    def merged(self, change: LogChange) -> LogChange:
        """Return the change of the database that stores the entries of the file, then `change`."""
        if not self.entries or change.discard_all:
            return change
        count = len(self.entries)
        if change.discard_from is not None:
            count = change.discard_from - self.entries[0].index
        if count < 0:
            return change
        return LogChange(change.state, [*self.entries[:count], *change.entries])

    def mark(self) -> schema.TailMark:
        """Return the record `tail` for the next transaction."""
        if self._key:
            return schema.TailMark(self._number, is_open=True)
        if self.stored_mark == (self._number, False):
            return self.stored_mark
        # The next number can be that of a failed or torn write, which must never count.
        return schema.TailMark(self._number + 1, is_open=False)

    def on_stored(self, mark: schema.TailMark) -> None:
        """Record that a transaction with `mark` is committed."""
        was_used = mark != self.stored_mark
        self.stored_mark = mark
        self._number = mark.number
        self.entries = []
        self.size_bytes = 0
        # The last record must stay until there is a newer one: it shows that the file is current.
        if self._position + self._max_record_bytes > self._half:
            self._position = 0
        if was_used and not mark.is_open:
            with suppress(OSError):
                self.file.remove()


def _pack(key: bytes, record: _Record) -> bytes:
    body = _FIELDS.pack(*record[:-1], len(record.block)) + record.block
    data = _START.pack(key, zlib.crc32(body)) + body
    return data + bytes(-len(data) % PAGE_BYTES)
