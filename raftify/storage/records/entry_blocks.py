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

Invariants:

- Each block begins at the index after the block before it, and has that block's checksum. The
  checksum of the last block is in the record `state`.
- `read_blocks` returns only blocks that match this second copy of their checksum.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

from raftify.errors import StorageCorrupted
from raftify.storage.backend import RECOVERY_HINT, Environment, Transaction
from raftify.storage.log_state import LogChange, LogState
from raftify.storage.records import format as schema
from raftify.storage.records import metadata as records

#: Bytes after which a caller that reads many entries should begin a new transaction.
READ_BYTES: Final = 1 << 20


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
