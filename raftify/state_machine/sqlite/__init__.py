"""Base classes for the usual states. They own the snapshot and the digest.

They use only what a base class of a program could use. The entries, in the order of reading:

    dataclass/   `DataclassStateMachine`, for a state in memory
    values.py    the types of Python in such a state, and the parts of their values
    models.py    the models of pydantic in such a state
    changes.py   finds out whether a call has changed the fields or other attributes
    sqlite/      `SqliteStateMachine`, for a state on the disk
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
