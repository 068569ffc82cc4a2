"""A log as checksummed records in a key-value database. All backends on disk share this code.

format.py         the bytes of the records
store.py          `RecordStorage`, the base class of the backends on disk
tail.py           the tail file, which makes an append durable with one flush
entry_blocks.py   reads, appends and deletes the blocks of entries
entry_cache.py    the last entries in memory
metadata.py       the other records, and the checks when a store is opened
directory.py      the layout and the lock of a log directory
origin.py         detects a directory that was copied
view.py           opens a log that a running node may be writing to
"""
