"""Durable storage of a node: `LmdbStorage`, `KeyValueStorage` and `MemStorage`.

interface.py        the contract with the node
log_state.py        checks each change against the rules of Raft
memory.py           `MemStorage`, the shortest implementation
backend.py          the interfaces of a database and of its files
records/            the log as checksummed records in such a database
lmdb/               `LmdbStorage`, the default
key_value/          `KeyValueStorage`, for a database of the program's choice
snapshot_files.py   writes, checks, reads and deletes snapshots
restart_files.py    the files that a node leaves for its next start
live_note.py        numbers in shared memory, for the next start after a crash of the process
recoverable.py      checks the data of a stopped node before a recovery
history/            for tools: `LogReader`, the archive of compacted entries, and backup files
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
