"""The Raft log in RocksDB. Install `rocksdict`, and pass `backend=RocksStore` to `Raft.open`."""

from collections.abc import Sequence
from pathlib import Path

import rocksdict

from raftify import KeyValueStore

Pair = tuple[bytes, bytes]


class RocksStore(KeyValueStore):
    def __init__(self, directory: Path) -> None:
        options = rocksdict.Options(raw_mode=True)
        # By default, RocksDB ignores everything after a damaged record of its write-ahead log.
        options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.tolerate_corrupted_tail_records())
        # RocksDB frees deleted entries only after several full buffers, of 64 MiB by default.
        options.set_write_buffer_size(4 << 20)
        self.db = rocksdict.Rdict(str(directory), options)

    def first(self, low: bytes, high: bytes) -> Pair | None:
        cursor = self.db.iter()
        cursor.seek(low)
        return self._item(cursor, low, high)

    def last(self, low: bytes, high: bytes) -> Pair | None:
        cursor = self.db.iter()
        cursor.seek_for_prev(high)
        if cursor.valid() and cursor.key() == high:
            cursor.prev()
        return self._item(cursor, low, high)

    def _item(self, cursor: rocksdict.RdictIter, low: bytes, high: bytes) -> Pair | None:
        cursor.status()  # raises a read error
        if cursor.valid() and low <= cursor.key() < high:
            return cursor.key(), cursor.value()
        return None

    def write(self, deletions: Sequence[Pair], items: Sequence[Pair]) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for low, high in deletions:
            if high == low + b"\0":
                batch.delete(low)  # many deleted ranges would slow down the reads
            else:
                batch.delete_range(low, high)
        for key, value in items:
            batch.put(key, value)
        self.db.write(batch)
        self.db.flush_wal(sync=True)  # unlike a synced `write`, it releases the GIL

    def close(self) -> None:
        self.db.close()
