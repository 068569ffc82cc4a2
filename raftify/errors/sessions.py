"""The refusals of a session table, and the limits that lead to them.

`raftify.sessions` has the table of a state machine, and an `Extension` can have its own. One
client, `Session`, reads the answers of both, so they must refuse a request with the same errors.
Decision 28 has the reasons for the limits. The limits are not settings, because they must be equal
on all members.
"""

from __future__ import annotations

from typing import Final

from raftify.errors import OutcomeUnknown, Overloaded, SessionExpired
from raftify.errors.reasons import ErrorReason

#: Seconds of the cluster's elapsed time after which an unused session expires.
SESSION_TTL: Final = 600
#: Seconds of elapsed time between two searches for expired sessions.
EXPIRY_INTERVAL: Final = 60
#: The bytes of stored results, of one session and of all sessions, above which a table drops large
#: results. Each table defines which results are large.
MAX_SESSION_BYTES: Final = 8 << 20
MAX_TOTAL_BYTES: Final = 64 << 20


def session_expired() -> SessionExpired:
    """Return the error for a request of a session that the table does not have."""
    return SessionExpired(
        "the session expired before the request was repeated. The first attempt may have taken "
        "effect: read the state before you make the request again"
    )


def result_dropped() -> OutcomeUnknown:
    """Return the error for a repeated request that has run, and whose result is not stored.

    `Session` stops its repetitions at this error, because each of them would get it, too. A late
    copy of a request that its caller has given up also gets this error, but no caller reads it.
    """
    message = "the request has run, but its response was lost, and its result is no longer stored"
    return OutcomeUnknown(message)._with_reason(ErrorReason.RESULT_DROPPED)


def too_many_sessions() -> Overloaded:
    """Return the error for a new session or a request for which the table has no space."""
    return Overloaded(
        "the cluster stores too many sessions or unconfirmed results; retry more slowly"
    )
