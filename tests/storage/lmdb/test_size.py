"""Large logs in LmdbStorage: time to open, size of blocks, and gradual deletion."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftify.core.types import Entry, EntryType, HardState
from raftify.storage import LmdbStorage, LogReader, WriteBatch
from raftify.storage.records import format as schema
from raftify.wire.codec import encode_entry
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot
from tests.storage.raw import append_raw, count_blocks, get_raw, pack_state, put_raw

pytestmark = pytest.mark.slow

_OPEN = """
import re, sys, time
from pathlib import Path
from raftify.storage import LmdbStorage
from raftify.storage import lmdb as pages
def verify(*args, _verify=pages.verify, **options):
    global start
    before = time.process_time()
    problems = _verify(*args, **options)
    start += time.process_time() - before
    return problems
pages.verify = verify
start = time.process_time()
storage = LmdbStorage.create(sys.argv[1])
seconds = time.process_time() - start
assert storage.last_index() == 1_000_001
assert storage.term(1_000_001) == 1
status = Path("/proc/self/status").read_text()
print(seconds, int(re.search(r"VmHWM:\\s+(\\d+) kB", status)[1]) * 1024)
"""


@pytest.mark.release
@pytest.mark.real
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs Linux to measure memory")
def test_large_log_opens_fast(tmp_path: Path) -> None:
    """Memory to open a log must not grow with its size, nor the time beside `lmdb.verify`.

    `lmdb.verify` reads all pages on purpose. The limits allow slow machines.
    The test measures processor time, so that other processes do not matter. Each entry is in its
    own block, as after single writes, which is the worst case. To save time, the blocks are written
    directly to the LMDB file.
    """
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    storage.close()
    # Only the last block is read when the log is opened, so all blocks can be copies of it.
    encoded = encode_entry(Entry(EntryType.NORMAL, 1, 1_000_001, b"x" * 100))
    block = schema.pack_block(1_000_001, [encoded], 0)
    keys = map(schema.pack_key, range(2, 1_000_002))
    append_raw(tmp_path, schema.LOG_DB, ((key, block) for key in keys))
    before = get_raw(tmp_path, schema.META_DB, schema.STATE_KEY)
    state = schema.decode_state(before[schema.CRC_BYTES :])
    state = state._replace(
        state=replace(state.state, last_index=1_000_001),
        block_count=1_000_000,
        checksums=state.checksums._replace(last_block=schema.stored_crc32(block)),
        # `append_raw` and `put_raw` need one transaction each.
        txn_id=state.txn_id + 2,
    )
    put_raw(tmp_path, schema.META_DB, schema.STATE_KEY, pack_state(state))
    assert count_blocks(tmp_path) == 1_000_000
    done = subprocess.run(
        [sys.executable, "-c", _OPEN, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=50,
        check=True,
    )
    seconds, rss = (float(word) for word in done.stdout.split())
    assert seconds < 2.0
    assert rss < 150e6


def test_size_of_blocks_is_limited(tmp_path: Path) -> None:
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    entries = [
        *make_entries(2, 1002, size=100),
        *make_entries(1002, 1004, size=3 * schema.MAX_BLOCK_BYTES),
        *make_entries(1004, 1010),
    ]
    storage.write(WriteBatch(entries=entries))
    assert storage.entries(2, 1010) == entries
    storage.close()
    storage = LmdbStorage.create(tmp_path)
    assert storage.entries(2, 1010) == entries
    for index in (2, 3, 600, 1001, 1002, 1003, 1004, 1009):
        assert storage.entries(index, 1010, 0) == [entries[index - 2]]
    storage.write(WriteBatch(entries=make_entries(700, 800, term=2)))
    assert storage.entries(2, 800) == [*entries[:698], *make_entries(700, 800, term=2)]
    storage.close()
    blocks = schema.pack_blocks(2, [encode_entry(entry) for entry in entries], 7)
    assert len(blocks) == 5
    unpacked = [schema.unpack_block(schema.unpack_key(key, ""), value, "") for key, value in blocks]
    assert [block.previous_crc32 for block in unpacked] == [
        7,
        *(block.crc32 for block in unpacked[:-1]),
    ]
    assert all(len(value) < 4 * schema.MAX_BLOCK_BYTES for _, value in blocks)


def test_compacted_entries_are_deleted_in_small_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A compaction must not block the storage thread for long. Later writes delete the rest."""
    storage = LmdbStorage.create(tmp_path)
    storage.initialize(IDENTITY, MEMBERS)
    monkeypatch.setattr(schema, "MAX_BLOCK_BYTES", 0)
    storage.write(WriteBatch(entries=make_entries(2, 2002), hard_state=HardState(1, 1, 1900)))
    storage.save_snapshot(make_snapshot(storage, 1900))
    storage.compact(1901)
    assert storage.first_index() == 1901
    left = [_count_blocks_after_closing(tmp_path, storage)]
    for index in range(2002, 2032):
        storage = LmdbStorage.create(tmp_path)
        storage.write(WriteBatch(entries=make_entries(index, index + 1)))
        left.append(_count_blocks_after_closing(tmp_path, storage))
    assert left[0] == 2000 - 64
    assert left[1] == left[0] - 64 + 1
    assert left[-1] == 2031 - 1900
    with LogReader.open(tmp_path) as reader:
        assert list(reader.entries()) == make_entries(1901, 2032)


def _count_blocks_after_closing(directory: Path, storage: LmdbStorage) -> int:
    storage.close()
    return count_blocks(directory)
