"""Base classes for the usual states. They own the snapshot and the digest.

They use only what a base class of a program could use. The files, in the order of reading:

    dataclass.py            `DataclassStateMachine`, for a state in memory
    dataclass_classes.py    the classes of such a state, and the parts of each value
    dataclass_models.py     the models of pydantic in such a state
    dataclass_snapshot.py   its snapshot
    dataclass_text.py       its text, for the digest
    dataclass_parts.py      its division into parts that are quick to read
    dataclass_sample.py     the parts that the members compare next
    dataclass_copy.py       copies the result of a read
    changes.py              finds out whether a call has changed the fields or other attributes
    sqlite.py               `SqliteStateMachine`, for a state on the disk
    sqlite_connection.py    a connection that refuses what could differ between members
    sqlite_errors.py        which errors of SQLite fail an entry, and which stop the node
    sqlite_functions.py     its SQL functions for the time and for random values
    sqlite_calls.py         the calls of functions in defaults, triggers and indexes
    sqlite_file.py          its database file, and the copies of that
    sqlite_damage.py        finds damaged pages
    sqlite_adoption.py      makes an existing database the first state
    sqlite_transactions.py  one commit for the entries of a batch
    sqlite_readers.py       the connections that read beside the entries
    sqlite_wal.py           limits the write-ahead log
    sqlite_text.py          its text, for the digest
    sqlite_sample.py        the rows that the members compare next
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeGuard

if TYPE_CHECKING:
    from raftify.machines.sqlite import SqliteStateMachine


def is_in_sqlite(machine: object) -> TypeGuard[SqliteStateMachine]:
    """Like `isinstance`, without an import of sqlite3, which some builds of Python lack."""
    module = sys.modules.get("raftify.machines.sqlite")
    return module is not None and isinstance(machine, module.SqliteStateMachine)
