"""Durable storage of a node: the interface `StableStorage`, `LmdbStorage` and `MemStorage`.

`raftify.raft.storage.rocksdb` contains `RocksDbStorage`, which needs an extra package.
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
