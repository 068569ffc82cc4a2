"""The exceptions of replicated objects. Their base classes are in `raftify.errors`.

    RaftifyError
    +-- Rejected
    |   +-- ProposalDropped
    |   |   +-- CodeUnavailable     no child process can start, or all threads of a worker hang
    |   |   +-- Upgrading           the cluster converts its data for a new release
    |   +-- UnsupportedCommand
    |   |   +-- UpgradeRefused      the release cannot use the stored data
    |   +-- QueryFailed
    |   |   +-- ShapeMismatch       the member's class would misread the stored data
    |   +-- KeyReused               the idempotency key belongs to another call
    |   +-- WaitTimeout             no lock within `wait`; also a TimeoutError
    +-- CommandFailed               a command raised or exceeded a limit; it had no effect
    |   +-- NotUnique               two records would have one key in a unique index
    +-- ChangesLost                 a watch needs changes that the node no longer has
    +-- LeaseLost                   a lock was lost before the end of its block

After `CommandFailed`, the code or the arguments must change before a retry can help.

A call raises `UnsupportedCommand` if the leader's class lacks the command or query, refuses an
argument, or has another shape. A command also raises it if it would lose a stored value, because
only one of the caller and the leader has the field.

A `Client` raises `ProposalDropped` if a member that uses threads has failed during a query, which
can be the fault of that query.

The framework defines `CodeUnavailable`, `Upgrading` and `ShapeMismatch`, because its client asks
another member or waits after them.
"""

from __future__ import annotations

from raftify.errors import (
    CodeUnavailable,
    RaftifyError,
    Rejected,
    ShapeMismatch,
    UnsupportedCommand,
    Upgrading,
)
from raftify.errors.names import ERROR_CLASSES

__all__ = [
    "ChangesLost",
    "CodeUnavailable",
    "CommandFailed",
    "KeyReused",
    "LeaseLost",
    "NotUnique",
    "ShapeMismatch",
    "UpgradeRefused",
    "Upgrading",
    "WaitTimeout",
]


class UpgradeRefused(UnsupportedCommand):
    """The release of a `State` class cannot use or convert the stored data. No record has changed.

    Install the release that ran last, or a corrected one. The message has the reason.
    """


class KeyReused(Rejected):
    """An earlier call had this idempotency key, but another command or other arguments.

    The earlier call has run. Do not repeat the same request with a new key: it would run twice.
    """


class WaitTimeout(Rejected, TimeoutError):
    """A lock was not free within `wait`."""


class CommandFailed(RaftifyError):
    """A command had no effect, and the cluster continues.

    It raised an exception that is not in its `raises`, stored or returned an invalid value, left
    one mutable object as two records, caught the exception of an inner command, or exceeded a limit
    of size or time.
    """


class NotUnique(CommandFailed):
    """A command had no effect, because two records would have the same key in a unique index.

    The text has the keys of both records, but not the indexed value, which may be private. Name
    this class in `raises` if a duplicate is a normal answer. The member then logs no failure, and
    an idempotency key keeps the answer.
    """


class ChangesLost(RaftifyError):
    """A watch needs changes that the node no longer has. Read the state, and watch from there."""


class LeaseLost(RaftifyError):
    """A lock was lost before the end of its block. Another client may have held it.

    If `HeldLock.call` raises it, that call had no effect.
    """


# Without this, a caller would receive each class as its base class in the framework.
ERROR_CLASSES.update({name: globals()[name] for name in __all__})
