"""The exit codes with which the process of a node reports why it stopped."""

from __future__ import annotations

from raftify.errors import (
    NodeRemoved,
    OutcomeUnknown,
    PeerUnreachable,
    Rejected,
    StateMachineError,
    StorageError,
)

#: The disk or the LMDB map failed, or the node was removed. The node stopped as designed.
DISK_FAILED = 1
#: Any other error, such as a violated invariant or a bug. No fault may cause it. The value differs
#: from 1, which Python uses for unhandled exceptions, and from EXIT_ORPHANED.
INTERNAL_ERROR = 4
#: The node could not join, because the contacted member was unreachable or too slow.
NOT_JOINED = 5


class NotJoined(Exception):
    """A node could not join the cluster. `__cause__` is the reason."""


def exit_code(error: Exception) -> int:
    """Return the exit code for a node that stopped because of `error`."""
    if isinstance(error, NotJoined):
        is_external = isinstance(error.__cause__, Rejected | OutcomeUnknown | PeerUnreachable)
        return NOT_JOINED if is_external else INTERNAL_ERROR
    cause = error.__cause__ if isinstance(error, StateMachineError) else error
    return DISK_FAILED if isinstance(cause, StorageError | NodeRemoved) else INTERNAL_ERROR
