"""A log as checksummed records in a key-value database. LMDB and RocksDB share this code."""
