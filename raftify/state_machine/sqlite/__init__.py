"""The base class for a state in SQLite.

machine.py        `SqliteStateMachine`
file.py           the database file, its snapshots, its damage and its adoption
transactions.py   the transactions of entries and of reads, and the write-ahead log
connection.py     refuses SQL that could differ between members, and finds the cause of an error
functions.py      the SQL functions for the time and for random values
digest.py         the digests
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeGuard

if TYPE_CHECKING:
    from raftify.state_machine.sqlite.machine import SqliteStateMachine


def is_in_sqlite(machine: object) -> TypeGuard[SqliteStateMachine]:
    """Like `isinstance`, without an import of sqlite3, which some builds of Python lack."""
    module = sys.modules.get("raftify.state_machine.sqlite.machine")
    return module is not None and isinstance(machine, module.SqliteStateMachine)
