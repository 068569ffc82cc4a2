"""The encoded size of entries, on which all size limits of the core are based.

raft-rs uses the exact protobuf size. Computing it takes half a microsecond per entry, so this code
first compares an upper bound with the limit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftify.core.types import NO_LIMIT, Entry

#: Size per entry without data and context in raft-rs's `entry_approximate_size`.
APPROXIMATE_OVERHEAD_BYTES: Final = 12
#: Upper bound of that size: a tag and ten bytes for each of term, index and the two lengths, and
#: two bytes for the type.
_MAX_OVERHEAD_BYTES: Final = 46


def _varint_size(value: int) -> int:
    return (value.bit_length() + 6) // 7 or 1


def entry_wire_size(entry: Entry) -> int:
    """Return the size of the encoded entry in bytes, without its tag and length in a message."""
    if entry.encoded is not None:
        return len(entry.encoded)
    size = 2 if entry.entry_type else 0
    if entry.term:
        size += 1 + _varint_size(entry.term)
    if entry.index:
        size += 1 + _varint_size(entry.index)
    if entry.data:
        size += 1 + _varint_size(len(entry.data)) + len(entry.data)
    if entry.context:
        size += 1 + _varint_size(len(entry.context)) + len(entry.context)
    return size + sum([1 + _varint_size(len(data)) + len(data) for data in entry.more])


def data_size(entries: Sequence[Entry]) -> int:
    """Return the bytes of the data in `entries`, including that of runs."""
    size = 0
    for entry in entries:
        size += len(entry.data) + sum(map(len, entry.more))
    return size


def approximate_size(entries: Sequence[Entry]) -> int:
    """Return raft-rs's estimate in bytes: data and context, and 12 bytes per entry."""
    size = 0
    for entry in entries:
        size += len(entry.data) + len(entry.context) + APPROXIMATE_OVERHEAD_BYTES
        if entry.more:
            size += sum(map(len, entry.more)) + APPROXIMATE_OVERHEAD_BYTES * len(entry.more)
    return size


def fits(approximate_bytes: int, count: int, max_size_bytes: int | None) -> bool:
    """Return True if `count` entries or runs certainly fit into `max_size_bytes`.

    `approximate_bytes` is the `approximate_size` of these entries, or of a larger list.
    """
    if max_size_bytes is None or max_size_bytes >= NO_LIMIT or count <= 1:
        return True
    difference = _MAX_OVERHEAD_BYTES - APPROXIMATE_OVERHEAD_BYTES
    return approximate_bytes + difference * count <= max_size_bytes


def limit_size(entries: list[Entry], max_size_bytes: int | None) -> list[Entry]:
    """Return the longest prefix that fits into `max_size_bytes`, but at least one item."""
    if max_size_bytes is None or max_size_bytes >= NO_LIMIT or len(entries) <= 1:
        return entries
    if fits(approximate_size(entries), len(entries), max_size_bytes):
        return entries
    size = entry_wire_size(entries[0])
    for count in range(1, len(entries)):
        size += entry_wire_size(entries[count])
        if size > max_size_bytes:
            return entries[:count]
    return entries
