"""`RocksDbStorage`, for logs that are too large for a memory map.

    storage.py       `RocksDbStorage`
    environment.py   a RocksDB database with the interface of an LMDB file
    last_synced.py   a file that reveals the loss of synced transactions

It needs an extra package: `pip install raftify-py[rocksdb]`.
"""

try:
    import rocksdict  # noqa: F401 - fails early, with a message that names the extra
except ImportError as error:
    raise ImportError(
        "the RocksDB storage needs the package rocksdict: pip install 'raftify-py[rocksdb]'"
    ) from error

from raftify.storage.rocksdb.storage import RocksDbStorage

__all__ = ["RocksDbStorage"]
