"""A log as checksummed records in a key-value database. LMDB and RocksDB share this code.

In this folder, a record is a key with its value in that database. Only `tail.py` has another kind:
a tail record is one append in the tail file. Begin with `format.py` and `store.py`.
"""
