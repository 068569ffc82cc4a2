"""Reads and writes the LMDB file of a closed store directly, to create corrupted stores."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import lmdb

from raftify.storage.backend import Database
from raftify.storage.records import format as schema


def put_raw(directory: Path, database: bytes, key: bytes, value: bytes | None) -> None:
    """Write a record, or delete it if `value` is None.

    The transaction number in the record `state` is also updated, unless `key` is `state`. Otherwise
    each change would be detected only because of this number.
    """
    with lmdb.open(str(directory / "log.mdb"), subdir=False, max_dbs=4) as env:
        handle = env.open_db(database)
        with env.begin(write=True) as txn:
            if value is None:
                assert txn.delete(key, db=handle)
            else:
                txn.put(key, value, db=handle)
            if key != schema.STATE_KEY:
                _renumber_state(txn, env.open_db(schema.META_DB, txn=txn))


def _renumber_state(txn: lmdb.Transaction[bytes], meta: Database) -> None:
    record = txn.get(schema.STATE_KEY, db=meta)
    if record is not None:
        state = schema.decode_state(record[schema.CRC_BYTES :])
        txn.put(schema.STATE_KEY, pack_state(state._replace(txn_id=txn.id())), db=meta)


def pack_state(state: schema.StateRecord) -> bytes:
    """Return the value of the record `state`, with its checksum."""
    return schema.pack_record(schema.STATE_KEY, schema.encode_state(state))


def append_raw(directory: Path, database: bytes, items: Iterable[tuple[bytes, bytes]]) -> None:
    """Append many records in one transaction. Their keys must be sorted."""
    path = str(directory / "log.mdb")
    with lmdb.open(path, map_size=1 << 30, subdir=False, max_dbs=4) as env:
        handle = env.open_db(database)
        with env.begin(write=True, db=handle) as txn, txn.cursor() as cursor:
            cursor.putmulti(items, append=True)


def get_raw(directory: Path, database: bytes, key: bytes) -> bytes:
    """Return the value of `key`, which must exist."""
    with lmdb.open(str(directory / "log.mdb"), subdir=False, max_dbs=4) as env:
        handle = env.open_db(database)
        with env.begin() as txn:
            value = txn.get(key, db=handle)
    assert value is not None
    return value


def count_blocks(directory: Path) -> int:
    """Return the number of blocks of entries in the file."""
    with lmdb.open(str(directory / "log.mdb"), subdir=False, max_dbs=4) as env:
        handle = env.open_db(schema.LOG_DB)
        with env.begin() as txn:
            return txn.stat(handle)["entries"]


def records_of(directory: Path) -> dict[int, bytes]:
    """Return the value of every block of entries, by the index of its first entry."""
    path = str(directory / "log.mdb")
    with lmdb.open(path, subdir=False, max_dbs=4, readonly=True, lock=False) as env:
        handle = env.open_db(schema.LOG_DB, create=False)
        with env.begin(db=handle) as txn, txn.cursor() as cursor:
            return {schema.unpack_key(key, path): value for key, value in cursor}
