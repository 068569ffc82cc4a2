"""`RocksDbStorage`, for logs that are too large for a memory map.

It needs an extra package: `pip install raftify-py[rocksdb]`.
"""

try:
    import rocksdict  # noqa: F401 - fails early, with a message that names the extra
except ImportError as error:
    raise ImportError(
        "the RocksDB storage needs the package rocksdict: pip install 'raftify-py[rocksdb]'"
    ) from error

from raftify.raft.storage.rocksdb.storage import RocksDbStorage

__all__ = ["RocksDbStorage"]
