"""The tail file, which makes an append durable with one flush (decision "The tail file").

An LMDB transaction needs two flushes, which are the main cost of a write. So a plain append, which
changes no term, vote, membership or snapshot and replaces no entry, becomes a numbered tail record
in this file. If the record would exceed 64 KiB or the file is full, `store.py` uses a transaction
instead.

The next transaction stores the entries of all tail records in the database. It also stores the mark
(`TailMark`): the number of the last tail record that the database now contains, and whether the
file is in use. A clean stop moves all entries to the database, and removes the file.

For example, the database ends at index 20, and its mark is 5. The tail records 6 and 7 add the
entries 21 to 23. After a crash, `read_tail` continues the log with the records above the mark.
Without a crash, the next transaction stores the three entries and the mark 7. The file has a fixed
size, so later records overwrite the old ones, from the beginning of the file.

An invalid last record could be a torn write, which must be dropped, or an acknowledged write on a
damaged disk, which must not be lost. So each record is written to both halves of the file before
the flush. One damaged area leaves a valid copy. A last record without a valid copy therefore counts
as a torn write. `read_tail` raises StorageCorrupted for a missing record before a valid one, for a
missing file that is in use, and for a file or a database that is older than the other.

Invariants:

- A record is overwritten only after the database contains its entries.
- While the mark says that the file is in use, the file has the record of the mark or a later one.
- Each record begins at a page boundary, so a torn write cannot damage an earlier record.
- A process appends only to a file that it has created, so no record follows a torn one.

The format of a tail record, with unsigned little-endian numbers:

    8 bytes   the key: a hash of the store id. A client does not know the store id, so the data
              of its entries cannot look like a record
    4 bytes   crc32 of the rest
    8 bytes   each: number of the record, last transaction of the database, commit index, index of
              the first entry
    4 bytes   size of the block
        ...   a block of entries as in `format.py`; none in the first record of a file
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

from raftify.core.runs import cut
from raftify.errors import StorageCorrupted, StorageError
from raftify.storage.backend import FULL_ERRORS, RECOVERY_HINT, TailFile, from_os_error, os_errors
from raftify.storage.log_state import LogChange, LogState
from raftify.storage.records import format as schema

PAGE_BYTES: Final = 4096
#: Each half of the file has room for at least this number of records, so a record has at most
#: 64 KiB. A larger append uses a transaction, because the second flush costs less than writing the
#: entries three times: twice to this file, and later to the database.
_MIN_RECORDS: Final = 8
#: The key and the crc32.
_START: Final = struct.Struct("<8sI")
#: The four numbers of `_Record`, and the size of its block.
_FIELDS: Final = struct.Struct("<4QI")
_HEADER_BYTES: Final = _START.size + _FIELDS.size


class _Record(NamedTuple):
    """A tail record without its key and its checksum."""

    number: int
    #: The last transaction of the database when the record was written.
    txn_id: int
    commit: int
    first_index: int
    block: bytes


@dataclass(frozen=True, slots=True)
class TailContents:
    """The result of `read_tail`: the tail records whose entries the database does not have."""

    #: The state of the log with these records.
    state: LogState
    #: The number of the last of these records, or that of the mark if there is none.
    number: int
    blocks: Sequence[schema.EntryBlock] = ()
    #: The number of records with only one valid copy. The last record is not counted, because a
    #: crash can have interrupted its write.
    damaged_copies: int = 0


def read_tail(
    file: TailFile, store_id: str, mark: schema.TailMark, state: LogState, txn_id: int
) -> TailContents:
    """Read the tail records whose entries the database does not have.

    Args:
        store_id: that of the log. Records of another store are ignored.
        mark: the mark in the database.
        state: the state of the log in the database.
        txn_id: the number of the last transaction of the database.

    Raises:
        StorageCorrupted: records are missing, or the file or the database is older than the other.
    """
    with os_errors(file.path, "read"):
        data = file.read()
    copies = Counter(_find_records(data, _key_of(store_id), mark.number))
    # A file in use has the record of the mark or a later one. Otherwise it is not the current file,
    # and acknowledged entries can be missing.
    if mark.is_open and (len(data) < file.size_bytes or not copies):
        problem = "is damaged, older than the log or from another node"
        if len(data) < file.size_bytes:
            problem = "is truncated" if data else "is missing"
        raise _corrupted(file, f"{problem}, and the node did not stop cleanly")
    records = sorted(record for record in copies if record.number > mark.number)
    # A process can have created the file, and then failed before the transaction that marks the
    # file as in use. Ignore the first record of such a file, which has no entries.
    if not mark.is_open:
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
    """Appends to a `TailFile`, and keeps the appended entries for the next transaction.

    Each transaction must store `merged(change)` and `mark()`, and then call `on_stored`.

    Attributes:
        stored_mark: the mark that the database has.
        entries, size_bytes: the entries that only the file has, and their encoded size.
        may_start: False after the file could not be created or written, so that not every append
            tries it again. The storage sets it to True after a compaction.
    """

    def __init__(self, file: TailFile, mark: schema.TailMark, found: TailContents) -> None:
        self.file = file
        self.stored_mark = mark
        self.entries = [e for b in found.blocks for e in b.entries(0, b.end, file.path)]
        self.size_bytes = sum(len(data) for block in found.blocks for data in block.encoded)
        self.may_start = True
        #: The number of the last tail record, or that of `stored_mark` if it is higher.
        self._number = found.number
        #: The key of new records. Empty unless this process has created the file, and may still
        #: write to it.
        self._key = b""
        #: The offset of the next record within each half of the file, in bytes.
        self._position = 0
        self._half = file.size_bytes // 2
        self._max_record_bytes = self._half // _MIN_RECORDS

    def start(self, store_id: str, txn_id: int) -> None:
        """Create a new file, unless the current one is still needed or `may_start` is False.

        `append` can use the file after the next transaction has marked it as in use. `txn_id` is
        the last transaction of the database.
        """
        if self._key or self.stored_mark.is_open or self.entries or not self.may_start:
            return
        key = _key_of(store_id)
        first = _pack(key, _Record(self._number + 1, txn_id, 0, 0, b""))
        self.may_start = False
        # Without a file, each append is a transaction. So an error is harmless here, for example no
        # space or no free file descriptor. If the disk has failed, the transaction reports that.
        with suppress(OSError, StorageError):
            self.file.create(2 * first.ljust(self._half, b"\0"))
            self._key = key
            self._position = len(first)
            self.may_start = True
            self._number += 1

    def stop(self) -> None:
        """Append no more. The next transaction records that the file is not needed."""
        self._key = b""

    def append(self, change: LogChange, size_bytes: int, txn_id: int) -> bool:
        """Write and sync the entries of `change` as one tail record.

        `size_bytes` is their encoded size. Returns False if the entries need a transaction: no file
        is in use, they are too large, or the file or the disk is full.

        Raises:
            StorageError: the disk has failed. The record may be in the file or not.
        """
        first_index = change.entries[0].index
        if not (self._key and self.stored_mark.is_open) or size_bytes > self._max_record_bytes:
            return False
        block = schema.pack_block(first_index, schema.block_items(change.entries), 0)
        commit = change.state.hard_state.commit
        data = _pack(self._key, _Record(self._number + 1, txn_id, commit, first_index, block))
        if len(data) > min(self._max_record_bytes, self._half - self._position):
            return False
        # `_key` stays empty after an error or an interruption, so no record follows a torn one.
        key, self._key = self._key, b""
        try:
            self.file.write((self._position, self._half + self._position), data)
        except OSError as error:
            self.may_start = False
            # Overwriting a file needs new space on a file system that copies on write.
            if error.errno in FULL_ERRORS:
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
        if change.discard_from is None:
            return LogChange(change.state, [*self.entries, *change.entries])
        # `change` replaces all entries of the file, and also some in the database.
        if change.discard_from < self.entries[0].index:
            return change
        # The database does not have the entries of the file. So those that `change` replaces need
        # no deletion, and are only left out.
        kept = cut(self.entries, high=change.discard_from)
        return LogChange(change.state, [*kept, *change.entries])

    def mark(self) -> schema.TailMark:
        """Return the mark that the next transaction must store."""
        if self._key:
            return schema.TailMark(self._number, is_open=True)
        if self.stored_mark == (self._number, False):
            return self.stored_mark
        # The file is no longer in use. It can contain a record with the next number, from a write
        # that failed. The mark includes that number, so that `read_tail` never uses the record.
        return schema.TailMark(self._number + 1, is_open=False)

    def on_stored(self, mark: schema.TailMark) -> None:
        """Record that a transaction has stored `mark` and the entries of the file.

        Removes the file if `mark` ends its use.
        """
        was_used = mark != self.stored_mark
        self.stored_mark = mark
        self._number = mark.number
        self.entries = []
        self.size_bytes = 0
        # Return to the beginning only when the file is almost full. The next record then cannot
        # overwrite the record of the mark, which shows `read_tail` that the file is current.
        if self._position + self._max_record_bytes > self._half:
            self._position = 0
        if was_used and not mark.is_open:
            with suppress(OSError):
                self.file.remove()


def _pack(key: bytes, record: _Record) -> bytes:
    """Return the bytes of one copy of `record`, padded to whole pages."""
    body = _FIELDS.pack(*record[:-1], len(record.block)) + record.block
    data = _START.pack(key, zlib.crc32(body)) + body
    return data + bytes(-len(data) % PAGE_BYTES)
