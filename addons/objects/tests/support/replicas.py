"""Writes to replicas, and damages their files."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from msgspec import msgpack

from raftify import Raft
from raftify_objects.host.extension import calls_of
from raftify_objects.store.lmdb import file as lmdb_file
from raftify_objects.store.lmdb.file import LmdbRecords
from raftify_objects.store.records import ChangeEntry, Changes, Head, LoggedTransaction, StoreReader
from raftify_objects.store.replica import Replica


def entry_after(head: Head, *changes: Changes, term: int = 1) -> bytes:
    new = Head((term, head.id[1] + 1), head.revision + 1)
    transactions = [LoggedTransaction(new.revision, "test", change) for change in changes]
    return msgpack.encode(ChangeEntry(head.id, new, transactions, Changes()))


def apply(replica: Replica, *changes: Changes) -> None:
    replica.entry_is_from_leader = True
    replica.apply(entry_after(replica.head, *changes))


async def write(raft: Raft[Replica], changes: Changes, *, use_reserve: bool = False) -> None:
    """Append an entry on the leader, and wait until it is applied there."""
    await raft.read_index()
    term = raft.metrics().term
    data = entry_after(raft.state_machine().head, changes, term=term)
    await calls_of(raft).leadership(term).append(data, use_reserve=use_reserve)


def contents(reader: StoreReader) -> dict[bytes, bytes]:
    """Return the records without those of the framework, and close the reader."""
    with closing(reader):
        return dict(reader.scan(b"\x01", b"\xff"))


def all_items(reader: StoreReader) -> list[tuple[bytes, bytes]]:
    """Return all records, as a snapshot reads them. This also verifies the sum of a file."""
    batches = reader.all_records()
    return [item for keys, values in batches for item in zip(keys, values, strict=True)]


def free_in_small_steps(patch: pytest.MonkeyPatch, *, records: int) -> None:
    """Let a deleted range in a file become pending if it has more than about so many records."""
    for name in ("_AT_ONCE_BYTES", "_STEP_BYTES"):
        patch.setattr(lmdb_file, name, records * lmdb_file._RECORD_COST_BYTES)


def file_of(replica: Replica) -> Path:
    assert isinstance(replica.records, LmdbRecords)
    return replica.records.path


def flip_bit(file: Path, text: bytes) -> None:
    """Damage each copy of `text`. The file can be in use."""
    with file.open("r+b") as opened:
        data = opened.read()
        assert text in data
        opened.seek(0)
        opened.write(data.replace(text, text[:-1] + bytes([text[-1] ^ 1])))
