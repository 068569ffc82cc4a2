"""ReconnectPolicy: decides how the sender of Raft messages reacts to a failure of its stream.

A node must reach a returning peer before that peer starts an election. It must not flood an absent
peer with connection attempts, or the log with equal errors. The policy has these rules, without I/O
and without a clock, so that both transports share them. The stream passes each failure with the
current time, and carries out the `Reaction` that it gets back.

Example: node 2 stops at 10.0 s. The stream to node 2 calls `on_connection_lost`, logs one line,
and tries again at once. That fails too, so it reports node 2 as *down*, which can start an
election. A broken stream alone is not sufficient, because a proxy may have reset it. Further
attempts follow after short random delays. Until 11.0 s each failure repeats the report, because a
late message of node 2 can undo its effect. The queue keeps its messages for the same time, because
node 2 may only be restarting. Each later failure clears the queue.

A rejection of the handshake (PeerRejected) or a TLS failure usually needs an operator, and clears
the queue at once. PermissionDenied is different, because it is normal while this node joins. It
counts as a lost connection, and is reported as a rejection only after the failures have lasted for
a second. In all three cases the peer runs, so it is not down.

A peer that answers that it is stopping counts as a lost connection. Any other error response is a
*stream error*, and also clears the queue. The first gets the short delay, because its cause may be
a single damaged batch. A repeated one gets a long delay, and so does a TLS failure.

Invariants:

- Each failure leads to another attempt. The policy never gives up a peer.
- The peer is reported as unreachable at most four times a second.
- At most one attempt in a second has no delay, also if the peer ends each stream at once.
- Each PeerRejected is reported to the node, also if it repeats. The node may be able to verify or
  to count a rejection only later, and it limits its log lines itself.
- A TLS failure or stream error that repeats unchanged is logged once a minute. A different one is
  logged at once.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from raftify.errors import PeerRejected, PermissionDenied, RaftifyError

#: The shortest and the longest delay before a connection attempt, in seconds. The stream draws a
#: random delay between them. If the peer connects to this node, the shortest delay is sufficient.
Delay = tuple[float, float]

#: The most seconds between two attempts to reach an absent or rejecting peer. A node that has lost
#: its disk learns of its cluster from these calls, so `Discovery` listens for twice this time.
MAX_CALL_DELAY: Final = 0.25

NO_DELAY: Final = (0.0, 0.0)
_SHORT_DELAY: Final = (0.05, MAX_CALL_DELAY)
#: The delay after a rejection. A contact must not shorten it: two nodes can reject each other.
_REJECTED_DELAY: Final = (0.2, MAX_CALL_DELAY)
#: The delay after a TLS failure or repeated stream errors.
_LONG_DELAY: Final = (0.8, 1.2)
#: A stream error counts as repeated if the previous one is less than these seconds old. A single
#: error gets the short delay, because a follower campaigns after an election timeout without
#: messages, by default one second.
_ERROR_INTERVAL: Final = 5.0
#: Seconds after the loss of the connection in which the queue is kept, and the peer is reported as
#: down.
_RECENT_SECONDS: Final = 1.0
#: Minimum seconds between two reports that the peer is unreachable. Raft needs only the first.
_REPORT_INTERVAL: Final = 0.25
#: Seconds after which an unchanged error is logged again.
REPEAT_INTERVAL: Final = 60.0


@dataclass(frozen=True, slots=True)
class Reaction:
    """The steps that a stream takes after a failure."""

    #: The delay before the next connection attempt.
    delay: Delay
    #: Drop the waiting messages. Raft sends again what the peer still needs.
    clear_queue: bool
    #: Call `PeerApi.report_unreachable`.
    report_unreachable: bool
    #: Write the failure to the log. False if an earlier line has said the same.
    log: bool = False
    #: The error for `PeerApi.report_rejected`; None if there is nothing to report.
    rejection: RaftifyError | None = None
    #: Call `PeerApi.report_down`.
    report_down: bool = False


class ReconnectPolicy:
    """The state of the connection to one peer. Each `now` is a time of one monotonic clock."""

    def __init__(self) -> None:
        #: The time of the first failure since the peer last accepted a stream.
        self._lost_since: float | None = None
        #: The time of the last attempt without a delay.
        self._hurried_at = -_RECENT_SECONDS
        self._unreachable_reported_at = -_REPORT_INTERVAL
        self._stream_error_at = -_ERROR_INTERVAL
        #: Is reset by an accepted stream, so that the next TLS failure is logged at once.
        self._tls_failures = _RepeatFilter()
        #: Is not reset by an accepted stream, because each repeated stream error follows one.
        self._stream_errors = _RepeatFilter()

    @property
    def is_connected(self) -> bool:
        """False from a failure until the peer accepts a stream. True before the first attempt."""
        return self._lost_since is None

    @property
    def has_stream_errors(self) -> bool:
        """True after a stream error, until a working connection is lost for another reason."""
        return self._stream_errors.has_error

    def on_connected(self) -> None:
        """Record that the peer has accepted a stream."""
        self._lost_since = None
        self._tls_failures.reset()

    def on_connection_lost(self, now: float, *, may_be_down: bool = True) -> Reaction:
        """React to a peer that cannot be reached, or that has closed the stream or is stopping.

        Args:
            may_be_down: False if this failure is no sign that the peer has ended.
        """
        is_first_failure = self.is_connected
        delay = _SHORT_DELAY
        if is_first_failure:
            self._lost_since = now
            self._stream_errors.reset()
            if now - self._hurried_at >= _RECENT_SECONDS:
                self._hurried_at = now
                delay = NO_DELAY
        return Reaction(
            delay,
            clear_queue=self._is_lost_for_long(now),
            report_unreachable=self.may_report_unreachable(now),
            log=is_first_failure,
            report_down=may_be_down and not is_first_failure and not self._is_lost_for_long(now),
        )

    def on_refused(self, error: PeerRejected | PermissionDenied, now: float) -> Reaction:
        """React to a peer that does not accept this node.

        PermissionDenied is normal while this node joins, until the peer has the new membership. So
        it counts as a lost connection, and is reported only if the failures last for a second.
        """
        if isinstance(error, PeerRejected):
            return replace(self._drop_messages(_REJECTED_DELAY, now), rejection=error)
        reaction = self.on_connection_lost(now, may_be_down=False)
        return replace(reaction, rejection=error) if self._is_lost_for_long(now) else reaction

    def on_tls_failure(self, reason: str, now: float) -> Reaction:
        """React to a failed TLS handshake."""
        reaction = self._drop_messages(_LONG_DELAY, now)
        return replace(reaction, log=self._tls_failures.is_due(reason, now))

    def on_stream_error(self, reason: str, now: float) -> Reaction:
        """React to an error response of the peer: damaged data, different settings, or a bug."""
        is_repeated = now - self._stream_error_at < _ERROR_INTERVAL
        self._stream_error_at = now
        reaction = self._drop_messages(_LONG_DELAY if is_repeated else _SHORT_DELAY, now)
        return replace(reaction, log=self._stream_errors.is_due(reason, now))

    def may_report_unreachable(self, now: float) -> bool:
        """Return True if the loss of messages is to be reported now, and count that report.

        A stream calls this method itself when it drops a message without a failure of the
        connection, for example because its queue is full.
        """
        if now - self._unreachable_reported_at < _REPORT_INTERVAL:
            return False
        self._unreachable_reported_at = now
        return True

    def _drop_messages(self, delay: Delay, now: float) -> Reaction:
        """Return the reaction to a failure after which the waiting messages are of no use."""
        if self._lost_since is None:
            self._lost_since = now
        is_due = self.may_report_unreachable(now)
        return Reaction(delay, clear_queue=True, report_unreachable=is_due)

    def _is_lost_for_long(self, now: float) -> bool:
        return self._lost_since is not None and now - self._lost_since > _RECENT_SECONDS


class _RepeatFilter:
    """Passes an error if it differs from the previous one, or after `REPEAT_INTERVAL`."""

    def __init__(self) -> None:
        self._description: str | None = None
        self._repeat_after = 0.0

    @property
    def has_error(self) -> bool:
        return self._description is not None

    def is_due(self, description: str, now: float) -> bool:
        """Return True if the error is to be logged now, and remember it."""
        if description == self._description and now <= self._repeat_after:
            return False
        self._description = description
        self._repeat_after = now + REPEAT_INTERVAL
        return True

    def reset(self) -> None:
        self._description = None
