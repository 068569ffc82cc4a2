"""A log as checksummed records in a key-value database. All backends on disk use it.

store.py       `RecordStorage`, which implements the reads and writes
format.py      the bytes of the records
entries.py     the blocks of entries, and their cache
metadata.py    all other records, and the checks at the opening
tail.py        the file that makes an append durable with one flush
directory.py   the layout and the lock of a log directory, and the detection of copies
"""
