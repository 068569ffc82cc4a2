"""The byte format of the records in a log directory.

A record is a key with its value. This module encodes and decodes records, and checks their own
checksums. `entries.py` and `metadata.py` read and write them, and detect stale ones. All backends
store the same records. There are two databases, `log` and `meta`. Numbers are unsigned and
little-endian unless stated otherwise.

`log` contains the entries. Each record is a block of consecutive entries:

    key     8 bytes   index of the first entry, big-endian, so that keys sort by index
    value   4 bytes   crc32 of the key and the rest of the value
            4 bytes   crc32 of the previous block; 0 if there was none
            4 bytes   number of entries n
        n * 4 bytes   size of each entry
            ...       the entries, encoded as the protobuf message eraftpb.Entry

From format 3 on, such a message can be a run (`core/runs.py`). Its further entries have the size 0.
For example, the sizes 70, 0, 0 and 30 describe a run of three entries, and a single entry.

A transaction creates one block, or several if its entries are large. One record for each entry
would be far slower while the event loop is busy, because py-lmdb releases the GIL in every call,
and must wait to get it back.

`meta` contains everything else. Each value is the crc32 of key and data (4 bytes), then the data:

    format          format version (4 bytes): the feature level at the last change of the log
    identity        JSON array: cluster id, node id, store id
    state           8 bytes each: compacted index, compacted term, last index, term, vote, commit
                    index, number of blocks in `log`, number of the transaction;
                    4 bytes each: crc32 of the last block, sum of the checksums in `meta`
    membership      protobuf message Membership
    snapshot        protobuf message eraftpb.Snapshot: the latest snapshot without its file
    store_id/<id>   proof of the store id of the node with this id, in UTF-8
    origin          JSON object: inode number and birth time of the file ORIGIN (see `Origin`)
    tail            8 bytes: number of the last tail record whose entries the database contains;
                    1 byte: 1 if the file `log.tail` is in use (see `tail.py`)

A disk that has lost a write returns a stale record: the earlier version, whose own checksum is
valid. Therefore the records are also checked against each other (decision "Linked checksums"):

- A block's checksum is in the next block, and that of the last block is in `state`.
- `state` has the sum of the checksums of all other records in `meta` except `format`.
- `state` has the number of the transaction that wrote it. Every transaction writes `state`, so this
  must be the number of the last transaction.

If the whole disk returns to an earlier state, all records match and this is not detected.
"""

from __future__ import annotations

import json
import struct
import zlib
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, TypeAlias

from raftify.core.runs import cut
from raftify.core.types import Entry, HardState
from raftify.errors import MalformedMessage, StorageCorrupted
from raftify.storage.backend import RECOVERY_HINT
from raftify.storage.interface import StoreIdentity
from raftify.storage.log_state import LogState
from raftify.wire.codec import decode_entry, encode_entry

LOG_DB: Final = b"log"
META_DB: Final = b"meta"

FORMAT_KEY: Final = b"format"
IDENTITY_KEY: Final = b"identity"
STATE_KEY: Final = b"state"
MEMBERSHIP_KEY: Final = b"membership"
SNAPSHOT_KEY: Final = b"snapshot"
STORE_ID_PREFIX: Final = b"store_id/"
ORIGIN_KEY: Final = b"origin"
TAIL_KEY: Final = b"tail"

#: Identifies one or two versions of the file `ORIGIN`. The key is the random token in the file. The
#: value is the file's inode number, and its birth time in nanoseconds. The birth time is None if
#: the file system does not store it.
Origins: TypeAlias = dict[str, tuple[int, int | None]]

#: Largest total size of the entries in a block, unless it has only one entry. To read one entry,
#: its whole block must be read.
MAX_BLOCK_BYTES: Final = 64 << 10

_KEY = struct.Struct(">Q")
#: crc32, crc32 of the previous block, number of entries.
_BLOCK_HEADER = struct.Struct("<III")
_CRC = struct.Struct("<I")
#: Size of the checksum at the beginning of each value in `meta`.
CRC_BYTES: Final = _CRC.size
_VERSION = struct.Struct("<I")
#: compacted index, compacted term, last index, term, vote, commit index, number of blocks,
#: transaction number, crc32 of the last block, sum of the checksums in `meta`.
_STATE = struct.Struct("<8Q2I")
_TAIL_MARK = struct.Struct("<Q?")

pack_key = _KEY.pack
#: Sorts after every key.
END_KEY: Final = b"\xff" * (_KEY.size + 1)


class Checksums(NamedTuple):
    """Checksums of other records that are stored in `state`, to detect stale records."""

    #: crc32 of the last block. If the log is empty, that of the last deleted block.
    last_block: int = 0
    #: Sum of the checksums of all records in `meta` except `state` and `format`, modulo 2**32.
    meta: int = 0


class TailMark(NamedTuple):
    """The contents of the record `tail`: what the database knows about the tail file."""

    #: Only the tail records with a higher number continue the log.
    number: int = 0
    #: True if the file is in use. It must then exist, because it can have acknowledged entries.
    is_open: bool = False


class StateRecord(NamedTuple):
    """The contents of the record `state`."""

    #: Membership and snapshot are empty, because they are separate records.
    state: LogState
    block_count: int
    checksums: Checksums
    #: Number of the transaction that wrote the record.
    txn_id: int


@dataclass(frozen=True, slots=True)
class EntryBlock:
    """A block of consecutive entries that was read from the log. The entries are still encoded."""

    first_index: int
    #: One item for each index; see `block_items`.
    encoded: Sequence[bytes]
    #: The checksum of this block, and its copy of the checksum of the block before it.
    crc32: int = 0
    previous_crc32: int = 0

    @property
    def end(self) -> int:
        """The index after the last entry."""
        return self.first_index + len(self.encoded)

    def term(self, index: int, source: object) -> int:
        """Return the term at `index`. Raises like `entries`."""
        return self._decode(self._start_of(index), source).term

    def entries(self, low: int, high: int, source: object) -> list[Entry]:
        """Decode the entries of `[low, high)` that are in this block.

        Raises:
            StorageCorrupted: one cannot be decoded. The message names `source`.
        """
        index = max(low, self.first_index)
        if index < self.end:
            index = self._start_of(index)
        entries = []
        while index < min(high, self.end):
            entries.append(self._decode(index, source))
            index = entries[-1].end
        return cut(entries, low, high)

    def _start_of(self, index: int) -> int:
        """Return the first index of the run that has `index`."""
        while index > self.first_index and not self.encoded[index - self.first_index]:
            index -= 1
        return index

    def _decode(self, index: int, source: object) -> Entry:
        position = index - self.first_index
        try:
            entry = decode_entry(self.encoded[position])
        except MalformedMessage as error:
            raise _corrupted(source, index, f"it cannot be decoded: {error}") from error
        if entry.index != index:
            raise _corrupted(source, index, f"it contains the index {entry.index}")
        if entry.end > self.end or any(self.encoded[position + 1 : entry.end - self.first_index]):
            raise _corrupted(source, index, "its run is longer than its place in the block")
        return entry


def unpack_key(key: bytes, source: object) -> int:
    """Return the index in a key of `log`. An error message names `source`."""
    if len(key) != _KEY.size:
        raise StorageCorrupted(
            f"{source}: the log has a key of {len(key)} bytes instead of {_KEY.size}. "
            f"{RECOVERY_HINT}"
        )
    index: int = _KEY.unpack(key)[0]
    return index


def block_items(entries: Sequence[Entry]) -> list[bytes]:
    """Return the encoded entries, with an empty item for each further entry of a run."""
    items = []
    for entry in entries:
        items.append(entry.encoded or encode_entry(entry))
        items += [b""] * len(entry.more)
    return items


def pack_blocks(
    first_index: int, encoded: Sequence[bytes], previous_crc32: int
) -> list[tuple[bytes, bytes]]:
    """Split entries into blocks of limited size, and return the key and value of each block.

    Args:
        first_index: index of the first entry.
        encoded: the result of `block_items`.
        previous_crc32: checksum of the block before the first entry.
    """
    sums = list(accumulate(map(len, encoded)))
    blocks = []
    start = 0
    while start < len(sums):
        before = sums[start - 1] if start else 0
        # The empty items of a run have the sum of its first one, so they stay in its block.
        end = bisect_right(sums, max(before + MAX_BLOCK_BYTES, sums[start]), start)
        block = pack_block(first_index + start, encoded[start:end], previous_crc32)
        blocks.append((pack_key(first_index + start), block))
        previous_crc32 = stored_crc32(block)
        start = end
    return blocks


def pack_block(first_index: int, encoded: Sequence[bytes], previous_crc32: int) -> bytes:
    """Return the value of one block. The arguments are those of `pack_blocks`."""
    sizes = [*map(len, encoded)]
    header = struct.pack(f"<II{len(sizes)}I", previous_crc32, len(sizes), *sizes)
    body = b"".join((header, *encoded))
    return _CRC.pack(zlib.crc32(body, zlib.crc32(pack_key(first_index)))) + body


def unpack_block(first_index: int, value: bytes, source: object) -> EntryBlock:
    """Check and split the value of a block.

    Raises:
        StorageCorrupted: the checksum or a size is wrong. The message names `source` and the index.
    """
    if len(value) < _BLOCK_HEADER.size:
        raise _corrupted(source, first_index, f"its record has only {len(value)} bytes")
    crc32, previous_crc32, count = _BLOCK_HEADER.unpack_from(value)
    body = memoryview(value)[_CRC.size :]
    if zlib.crc32(body, zlib.crc32(pack_key(first_index))) != crc32:
        raise _corrupted(source, first_index, "the checksum is wrong")
    if count == 0 or len(value) < _BLOCK_HEADER.size + 4 * count:
        raise _corrupted(source, first_index, f"its record is too small for {count} entries")
    sizes = struct.unpack_from(f"<{count}I", value, _BLOCK_HEADER.size)
    start = _BLOCK_HEADER.size + 4 * count
    ends = list(accumulate(sizes, initial=start))
    if ends[-1] != len(value):
        raise _corrupted(
            source, first_index, f"its record has {len(value)} bytes instead of {ends[-1]}"
        )
    encoded = [value[a:b] for a, b in pairwise(ends)]
    return EntryBlock(first_index, encoded, crc32, previous_crc32)


def stored_crc32(value: bytes) -> int:
    """Return the checksum at the beginning of a value, without checking it."""
    crc32: int = _CRC.unpack_from(value)[0]
    return crc32


def pack_record(key: bytes, data: bytes) -> bytes:
    """Return the value of a record in `meta`: the checksum of `key` and `data`, then `data`."""
    return _CRC.pack(zlib.crc32(data, zlib.crc32(key))) + data


def unpack_record(key: bytes, value: bytes, source: object) -> bytes:
    """Return the data in the value of a `meta` record. Raises StorageCorrupted."""
    data = value[_CRC.size :]
    if value[: _CRC.size] != _CRC.pack(zlib.crc32(data, zlib.crc32(key))):
        name = key.decode("ascii", "replace")
        raise StorageCorrupted(
            f"{source}: the checksum of the record {name!r} is wrong. {RECOVERY_HINT}"
        )
    return data


def encode_version(version: int) -> bytes:
    return _VERSION.pack(version)


def decode_version(data: bytes) -> int:
    version: int = _VERSION.unpack(data)[0]
    return version


def encode_state(record: StateRecord) -> bytes:
    state, hard_state = record.state, record.state.hard_state
    return _STATE.pack(
        state.compacted_index,
        state.compacted_term,
        state.last_index,
        hard_state.term,
        hard_state.vote,
        hard_state.commit,
        record.block_count,
        record.txn_id,
        record.checksums.last_block,
        record.checksums.meta,
    )


def decode_state(data: bytes) -> StateRecord:
    compacted_index, compacted_term, last_index, term, vote, commit, *rest = _STATE.unpack(data)
    block_count, txn_id, last_block, meta = rest
    state = LogState(compacted_index, compacted_term, last_index, HardState(term, vote, commit))
    return StateRecord(state, block_count, Checksums(last_block, meta), txn_id)


def encode_identity(identity: StoreIdentity) -> bytes:
    return json.dumps([identity.cluster_id, identity.node_id, identity.store_id]).encode()


def decode_identity(data: bytes) -> StoreIdentity:
    return StoreIdentity(*json.loads(data))


def encode_origins(origins: Origins) -> bytes:
    return json.dumps(origins).encode()


def decode_origins(data: bytes) -> Origins:
    return {token: (inode, birth_time) for token, (inode, birth_time) in json.loads(data).items()}


def encode_tail_mark(mark: TailMark) -> bytes:
    return _TAIL_MARK.pack(*mark)


def decode_tail_mark(data: bytes | None) -> TailMark:
    return TailMark() if data is None else TailMark(*_TAIL_MARK.unpack(data))


def store_id_key(node_id: int) -> bytes:
    return STORE_ID_PREFIX + str(node_id).encode()


def _corrupted(source: object, index: int, problem: str) -> StorageCorrupted:
    return StorageCorrupted(
        f"{source}: the entry at index {index} is corrupted: {problem}. {RECOVERY_HINT}"
    )
