"""Durable storage of a node: the interface `StableStorage`, `LmdbStorage` and `MemStorage`.

`raftify.raft.storage.rocksdb` contains `RocksDbStorage`, which needs an extra package. Tools use
`LogReader` for a log directory, and `ArchiveReader` for an archive of compacted entries.

Begin with `interface.py`, which has the contract with the node. `log_state.py` checks each change
against the rules of Raft, and `records/store.py` writes it to the disk.
"""

from raftify.raft.storage.history.log_archive import ArchiveReader
from raftify.raft.storage.history.log_reader import LogReader
from raftify.raft.storage.interface import StableStorage, StoreIdentity, WriteBatch
from raftify.raft.storage.lmdb.storage import LmdbStorage
from raftify.raft.storage.memory import MemStorage

__all__ = [
    "ArchiveReader",
    "LmdbStorage",
    "LogReader",
    "MemStorage",
    "StableStorage",
    "StoreIdentity",
    "WriteBatch",
]
