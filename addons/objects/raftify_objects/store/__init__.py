"""The records of a member, as a state machine of layer 1. This folder runs no code of the user.

replica.py    the state machine: stores the changes of each entry
records.py    the keys, the interface for reading, and the format of an entry
overlay.py    uncommitted changes on top of the records
jobs.py       the records of timers and effects
lmdb/         the records in one LMDB file, with checksums
directory.py  which file is current, and whether it can be used after a restart
memory.py     the records in memory, for a member without a data directory
snapshot.py   the format of a snapshot
pages.py      the query with which a tool reads records
"""
