"""Durable storage of a node: `LmdbStorage`, `KeyValueStorage` and `MemStorage`.

interface.py        the contract with the node
log_state.py        checks each change against the rules of Raft
memory.py           `MemStorage`, the shortest implementation
backend.py          what a storage needs from its machine: a database, files and shared memory
records/            the log as checksummed records in such a database
lmdb.py             `LmdbStorage`, the default
key_value.py        `KeyValueStorage`, for a database of the program's choice
snapshot_files.py   the snapshots, and the files that a node leaves for its next start
log_reader.py       `LogReader`, with which tools read a log
log_archive.py      the archive of compacted entries
backup_file.py      the format of a backup
"""

from raftify.storage.interface import StableStorage, StoreIdentity, WriteBatch
from raftify.storage.key_value import KeyValueStorage, KeyValueStore
from raftify.storage.lmdb import LmdbStorage
from raftify.storage.log_archive import ArchiveReader
from raftify.storage.log_reader import LogReader
from raftify.storage.memory import MemStorage

__all__ = [
    "ArchiveReader",
    "KeyValueStorage",
    "KeyValueStore",
    "LmdbStorage",
    "LogReader",
    "MemStorage",
    "StableStorage",
    "StoreIdentity",
    "WriteBatch",
]
