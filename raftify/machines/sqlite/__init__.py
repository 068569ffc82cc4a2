"""The base class for a state in an SQLite file.

The files, in the order of reading:

    machine.py        `SqliteStateMachine`
    connection.py     a connection that refuses what could differ between members
    errors.py         which errors of SQLite fail an entry, and which stop the node
    functions.py      its SQL functions for the time and for random values
    calls.py          the calls of functions in defaults, triggers and indexes
    file.py           its database file, and the copies of that
    damage.py         finds damaged pages
    adoption.py       makes an existing database the first state
    transactions.py   one commit for the entries of a batch
    readers.py        the connections that read beside the entries
    wal.py            limits the write-ahead log
    text.py           its text, for the digest
    sample.py         the rows that the members compare next
"""

from raftify.machines.sqlite.machine import SqliteStateMachine

__all__ = ["SqliteStateMachine"]
