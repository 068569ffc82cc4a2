"""Read, append and delete the blocks of entries in the database `log`.

A block has consecutive entries, and its key is the index of the first one (`format.py`). For
example, the blocks 1, 4 and 9 contain the entries 1 to 3, 4 to 8, and 9 to 10:

- A read of entry 6 finds block 4, the last one that does not start after the entry. It also reads
  block 9, which has a copy of the checksum of block 4. That copy reveals a stale block: an old
  version that the disk returns after it has lost a write.
- To replace the entries from 6 on, `change_log` deletes the blocks 4 and 9. It writes block 4 again
  with the entries 4 and 5, and then appends the new entries in new blocks.
- After a compaction up to index 6, `delete_compacted` deletes only block 1. Block 4 stays as it is,
  because its entries 7 and 8 are still needed.

A corrupted, stale or missing block raises StorageCorrupted if it prevents the check of the first
block of a read. Otherwise `read_blocks` returns the blocks that it could check before the damage.
It also stops at its limit of bytes, so the caller must be prepared to call it again.

All functions work within a transaction of the caller. They do not check the rules of Raft (see
`log_state.py`), and do not write the record `state` (see `metadata.py`).

`EntryCache` keeps the last entries in memory, so that most reads need no block.

Invariants:

- Each block begins at the index after the block before it, and has that block's checksum. The
  checksum of the last block is in the record `state`.
- `read_blocks` returns only blocks that match this second copy of their checksum.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Final

from raftify.core.runs import count_entries, cut, position_of, term_at
from raftify.core.types import Entry
from raftify.errors import StorageCorrupted
from raftify.storage.backend import RECOVERY_HINT, Environment, Transaction
from raftify.storage.log_state import LogChange, LogState
from raftify.storage.records import format as schema
from raftify.storage.records import metadata as records

#: Bytes after which a caller that reads many entries should begin a new transaction.
READ_BYTES: Final = 1 << 20

#: Estimated memory for a cached entry, in addition to twice its encoded size (its data and its
#: encoded form). Measured with tracemalloc on CPython 3.11.
_ENTRY_OVERHEAD_BYTES: Final = 300
#: A cache that exceeds a limit is reduced to this share of the limit. Each reduction copies the
#: lists, so it must not happen at each append.
_CACHE_SHARE_KEPT: Final = 0.75
#: Limit of the number of entries. With more, a reduction of the cache and Python's garbage
#: collection delay writes by 10 ms and more.
_MAX_CACHED_ENTRIES: Final = 1 << 14


def read_blocks(
    env: Environment, txn: Transaction, low: int, high: int, max_bytes: int
) -> list[schema.EntryBlock]:
    """Return the blocks that contain the entries `[low, high)`.

    Stops after the block with which the size exceeds `max_bytes`, and before a corrupted or stale
    block. Returns at least the block that contains `low`.

    Raises:
        StorageCorrupted: the block that contains `low` is missing, corrupted or stale.
    """
    items: list[tuple[bytes, bytes]] = []
    size = 0
    with txn.cursor(env.log_db) as cursor:
        key = schema.pack_key(low)
        # The entry at `low` is in the last block that does not start after it.
        found = cursor.set_range(key)
        if not found:
            found = cursor.last()
        elif cursor.key() != key:
            found = cursor.prev()
        while found and (not items or size <= max_bytes):
            item = cursor.item()
            if schema.unpack_key(item[0], env.path) >= high:
                break
            items.append(item)
            size += len(item[1])
            found = cursor.next()
        # The checksum of each block is also stored in the next one, so one more block is needed.
        if found:
            items.append(cursor.item())
    blocks = list(_unpack(env, items))
    if not blocks or not blocks[0].first_index <= low < blocks[0].end:
        raise _missing_entry(env, low)
    if not found:
        # The checksum of the last block is in the record `state`. An empty block with that checksum
        # takes the place of the next block.
        record = records.read_state(env, txn)
        end = record.state.last_index + 1
        blocks.append(schema.EntryBlock(end, (), previous_crc32=record.checksums.last_block))
    return _verify_chain(env, blocks)


def _unpack(env: Environment, items: Sequence[tuple[bytes, bytes]]) -> Iterator[schema.EntryBlock]:
    """Yield the blocks before the first corrupted one.

    Raises StorageCorrupted if one of the first two is corrupted. Without the second block, the
    first one cannot be verified.
    """
    for number, (key, value) in enumerate(items):
        try:
            block = schema.unpack_block(schema.unpack_key(key, env.path), value, env.path)
        except StorageCorrupted:
            if number < 2:
                raise
            return
        yield block


def _verify_chain(env: Environment, blocks: Sequence[schema.EntryBlock]) -> list[schema.EntryBlock]:
    """Return the blocks before the first one that does not match the block after it.

    Two blocks match if the second begins where the first ends, and has the checksum of the first.
    The last of `blocks` is only used for this check, and is never returned. Raises StorageCorrupted
    if the first block does not match.
    """
    verified: list[schema.EntryBlock] = []
    for block, following in pairwise(blocks):
        if (following.first_index, following.previous_crc32) != (block.end, block.crc32):
            if not verified and following.first_index > block.end:
                raise _missing_entry(env, block.end)
            if not verified:
                raise records.stale_record_error(
                    env, block.first_index, f"the entry at index {block.end}"
                )
            break
        verified.append(block)
    return verified


def next_block_index(env: Environment, txn: Transaction, index: int) -> int | None:
    """Return the first index of the first block that starts after `index`, or None."""
    with txn.cursor(env.log_db) as cursor:
        found = cursor.set_range(schema.pack_key(index + 1))
        return schema.unpack_key(cursor.key(), env.path) if found else None


def _missing_entry(env: Environment, index: int) -> StorageCorrupted:
    return StorageCorrupted(f"{env.path}: the entry at index {index} is missing. {RECOVERY_HINT}")


def change_log(
    env: Environment, txn: Transaction, change: LogChange, checksums: schema.Checksums
) -> schema.Checksums:
    """Delete and append the entries of `change`. The caller must then write `change.state`.

    Returns the checksums for `put_state`.
    """
    last_crc32 = checksums.last_block
    if change.discard_all:
        txn.drop(env.log_db, delete=False)
        last_crc32 = 0
    elif change.discard_from is not None:
        last_crc32 = _delete_from(env, txn, change.discard_from)
    if change.entries:
        items = schema.block_items(change.entries)
        for key, value in schema.pack_blocks(change.entries[0].index, items, last_crc32):
            txn.put(key, value, append=True, db=env.log_db)
            last_crc32 = schema.stored_crc32(value)
    return schema.Checksums(last_crc32, checksums.meta)


def _delete_from(env: Environment, txn: Transaction, index: int) -> int:
    """Delete all entries from `index` on. Return the checksum of the block that is then the last.

    The block that contains `index` is written again with the entries before `index`.
    """
    [block] = read_blocks(env, txn, index, index + 1, 0)
    with txn.cursor(env.log_db) as cursor:
        found = cursor.set_range(schema.pack_key(block.first_index))
        while found:
            found = cursor.delete() and bool(cursor.key())
    kept = schema.block_items(block.entries(block.first_index, index, env.path))
    if not kept:
        return block.previous_crc32
    value = schema.pack_block(block.first_index, kept, block.previous_crc32)
    txn.put(schema.pack_key(block.first_index), value, append=True, db=env.log_db)
    return schema.stored_crc32(value)


def delete_compacted(
    env: Environment, txn: Transaction, state: LogState, *, max_blocks: int
) -> bool:
    """Delete up to `max_blocks` blocks that contain only compacted entries, the oldest first.

    Returns True if there may be more of them.
    """
    # Find `end`, the key of the block with the first entry that is not compacted. That entry can be
    # in the middle of its block. If the log has no such entry, all blocks can be deleted.
    first_kept = schema.pack_key(state.compacted_index + 1)
    with txn.cursor(env.log_db) as cursor:
        if cursor.set_range(first_kept):
            if cursor.key() != first_kept and not cursor.prev():
                return False
            end = cursor.key()
        elif state.compacted_index < state.last_index and cursor.last():
            end = cursor.key()
        else:
            end = schema.END_KEY
        found = cursor.first()
        for _ in range(max_blocks):
            if not found or cursor.key() >= end:
                return False
            # `delete` moves the cursor to the next record. After the last one, its key is empty.
            found = cursor.delete() and bool(cursor.key())
    return True


class EntryCache:
    """The last entries of the log, decoded, with their encoded sizes.

    Most reads need only recent entries: the leader sends them to the followers, and the applier
    applies them. The cache returns them without a transaction and without decoding. It begins
    empty, and only appends fill it. `store.py` reads older entries from the database. The cache has
    a limit for its estimated memory, and one of 16,384 entries. Above a limit, it drops the oldest
    entries until a quarter of the limit is free.

    Readers on other threads use a cache without a lock while the storage thread adds entries. So a
    cache only grows at its end, and each removal creates a new cache. For example, a reader has a
    cache with the entries 5 to 9. The storage thread appends entry 10 to the same object, which the
    reader ignores. If the cache now exceeds its limit, `extended` returns a new cache, for example
    with the entries 7 to 10. The reader still finds entry 5 in the old one. If a new leader
    replaces the last entries, `without_from` also returns a new cache.

    Invariants:

    - The entries are consecutive. Those of the newest cache end with the last entry of the log.
    - An entry in a cache is never replaced or removed.
    - The cache does not know the bounds of the log, and can still have compacted entries. So a
      reader checks each index against the state that it has taken together with the cache (`_View`
      in `store.py`).
    """

    __slots__ = ("_base", "_entries", "_sums", "first")

    def __init__(self, first: int) -> None:
        #: Index of the first cached entry, or of the next entry if the cache is empty.
        self.first = first
        self._entries: list[Entry] = []
        #: For each item, the encoded bytes of all items up to and including it, plus `_base`.
        #: The size of a range is then one subtraction, and a binary search finds a size limit.
        self._sums: list[int] = []
        #: The encoded bytes of the evicted entries. With it, an eviction need not change the sums.
        self._base = 0

    def __len__(self) -> int:
        return count_entries(self._entries)

    @staticmethod
    def can_keep(count: int, size_bytes: int, limit_bytes: int) -> bool:
        """Return True if `extended` with `limit_bytes` evicts none of the last `count` entries.

        `size_bytes` is the total encoded size of these entries.
        """
        memory_bytes = 2 * size_bytes + _ENTRY_OVERHEAD_BYTES * count
        fits = memory_bytes <= int(limit_bytes * _CACHE_SHARE_KEPT)
        return fits and count <= int(_MAX_CACHED_ENTRIES * _CACHE_SHARE_KEPT)

    def term(self, index: int) -> int:
        """Return the term at `index`, which must be in the cache."""
        return term_at(self._entries, index)

    def entries(self, low: int, high: int, max_size_bytes: int | None) -> list[Entry]:
        """Return the entries `[low, high)` like `StableStorage.entries`. `low` must be cached."""
        start = position_of(self._entries, low)
        end = position_of(self._entries, high - 1) + 1
        if max_size_bytes is not None:
            before = self._sums[start - 1] if start else self._base
            fitting = bisect_right(self._sums, before + max_size_bytes, start, end)
            end = min(end, max(fitting, start + 1))
        return cut(self._entries[start:end], low, high)

    def extended(
        self, entries: Sequence[Entry], sizes: Iterable[int], limit_bytes: int
    ) -> EntryCache:
        """Append entries with their encoded sizes in bytes. Return the cache to use from now on.

        If the cache exceeds `limit_bytes` of memory or `_MAX_CACHED_ENTRIES`, the result is a new
        cache without the oldest entries. Otherwise it is this object.
        """
        last = self._sums[-1] if self._sums else self._base
        sums = accumulate(sizes, initial=last)
        next(sums)
        self._entries += entries
        self._sums += sums
        if len(self) <= _MAX_CACHED_ENTRIES and self._memory_bytes(0) <= limit_bytes:
            return self
        return self._evict(int(limit_bytes * _CACHE_SHARE_KEPT))

    def without_from(self, index: int) -> EntryCache:
        """Return a new cache without the entries from `index` on."""
        cache = EntryCache(min(index, self.first))
        cache._entries = cut(self._entries, high=index)
        # A divided run keeps its former size, which errs on the safe side of each limit.
        cache._sums = self._sums[: len(cache._entries)]
        cache._base = self._base
        return cache

    def _memory_bytes(self, position: int) -> int:
        """Return the estimated memory of the entries from list position `position` on."""
        before = self._sums[position - 1] if position else self._base
        count = self._entries[-1].end - self._entries[position].index
        return 2 * (self._sums[-1] - before) + _ENTRY_OVERHEAD_BYTES * count

    def _evict(self, limit_bytes: int) -> EntryCache:
        """Return a new cache with the last entries that need up to `limit_bytes` of memory."""
        # Find the first position from which the entries fit. The memory falls with the position,
        # but `bisect_left` needs rising values, so both sides are negated.
        start = bisect_left(
            range(len(self._sums)), -limit_bytes, key=lambda position: -self._memory_bytes(position)
        )
        end = self._entries[-1].end
        last_evicted = end - int(_MAX_CACHED_ENTRIES * _CACHE_SHARE_KEPT) - 1
        start = max(start, position_of(self._entries, last_evicted) + 1)
        cache = EntryCache(self._entries[start].index if start < len(self._entries) else end)
        cache._entries = self._entries[start:]
        cache._sums = self._sums[start:]
        cache._base = self._sums[start - 1] if start else self._base
        return cache
