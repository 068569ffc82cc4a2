"""The records of a member, as a state machine of layer 1. This folder runs no code of the user.

replica.py      the state machine: stores the changes of each entry
records.py      the keys, the interface for reading, and the format of an entry
overlay.py      uncommitted changes on top of the records
jobs.py         the records of timers and effects
lmdb_file.py    the records in one LMDB file, with checksums
lmdb_map.py     opens that file, and chooses the size of its memory map
lmdb_ranges.py  the deleted ranges of that file whose records are not yet freed
directory.py    which file is current, and whether it can be used after a restart
memory.py       the records in memory, for a member without a data directory
snapshot.py     the format of a snapshot
pages.py        the query with which a tool reads records
"""
