"""Keeps the meaning of an error on its way to the caller.

**Its promise.** `Rejected`, `NodeStopped` and `TransportError` promise that a call had no effect.
Each step raises them only for itself. Example: `leave` sends the removal, and the response is lost.
The next attempt finds no leader. NoLeader is true for that attempt, but the node may have been
removed by the first one. So after a step that may have had an effect, these classes reach the
caller as OutcomeUnknown.

**Its timeout.** A call with a timeout of 5 s can spend 2 s on finding the leader. The leader then
gets 3 s, and its message "no response within 3 s" would name a number that the user has never set.

So a message contains the words `IN_TIME` in place of the number, and the error has the number in a
separate attribute. `str` joins them. Each enclosing call replaces the number with `name_timeout`,
so the outermost call decides. Code that sends an error, or quotes it in another error, uses
`without_timeout`, so that the number can still be replaced.

**Its class.** `Rejection` carries an error in the place of the result of an entry. `ERROR_CLASSES`
has the classes that keep their type on the way to another process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Self, TypeVar

from raftify import errors
from raftify.errors import (
    ApplyFailed,
    DeadlineExceeded,
    EntryDiscarded,
    NodeStopped,
    NoLeader,
    OutcomeUnknown,
    RaftifyError,
    Rejected,
    RejectEntry,
    ResultLost,
    TransportError,
)
from raftify.errors.reasons import ErrorReason
from raftify.errors.text import IN_TIME, short_line

E = TypeVar("E", bound=Exception)

#: A node ends a call a moment before the caller's deadline, and so does a member that forwards it.
#: So a timeout within these seconds before the deadline has used all of the caller's time.
_LAST_SECONDS: Final = 0.25

_KINDS: Final = (RejectEntry, ApplyFailed, EntryDiscarded, ResultLost)
_ERRORS: Final = {kind.__name__: kind for kind in _KINDS}

#: The classes by their names. Another subclass is sent as its nearest base class in this table,
#: because the receiver may not have it.
ERROR_CLASSES: Final[dict[str, type[errors.RaftifyError]]] = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, errors.RaftifyError)
}


def interrupted_by(stop: NodeStopped) -> OutcomeUnknown:
    """Return the error for a write that had begun when its node stopped."""
    error = OutcomeUnknown(f"the request was interrupted, and may still take effect: {stop}")
    error.__cause__ = stop
    return error._with_reason(ErrorReason.NODE_STOPPED)


@contextmanager
def write_in_progress() -> Iterator[None]:
    """Turn NodeStopped into OutcomeUnknown, for a block that waits for the end of a write."""
    try:
        yield
    except NodeStopped as stop:
        raise interrupted_by(stop) from stop


class EarlierEffect:
    """A context manager that turns a rejection into OutcomeUnknown, if `done` is set.

    Attributes:
        done: says what an earlier step has changed or may have changed; "" if there was none.
    """

    def __init__(self, done: str = "") -> None:
        self.done = done

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self.done and isinstance(error, NodeStopped):
            raise interrupted_by(error) from error
        if self.done and isinstance(error, Rejected | TransportError):
            message = f"{self.done}, but the rest of the call failed: {error}"
            raise OutcomeUnknown(message) from error


def has_used_timeout(error: Exception, seconds_left: float) -> bool:
    """Return True if an attempt has ended at the caller's deadline, so it must be the last one.

    The request may have blocked the leader. Another attempt would have no time to succeed, but
    could block the next leader, too.
    """
    return isinstance(error, DeadlineExceeded) and seconds_left < _LAST_SECONDS


def timed_out(problem: str, timeout: float, details: str = "") -> DeadlineExceeded:
    """Return an error with the message "`problem` within `timeout` s`details`"."""
    return name_timeout(DeadlineExceeded(f"{problem} {IN_TIME}{details}"), timeout)


def name_timeout(error: E, timeout: float) -> E:
    """Give the caller's `timeout` to the error of a step that had only the remaining time."""
    if isinstance(error, DeadlineExceeded | NoLeader):
        error._timeout = timeout
    return error


def without_timeout(error: BaseException) -> str:
    """Return the message with `IN_TIME` in place of the number."""
    has_timeout = isinstance(error, RaftifyError) and error._timeout is not None
    return str(error.args[0] if has_timeout else error)


@contextmanager
def naming_timeout(timeout: float) -> Iterator[None]:
    """Apply `name_timeout` to an error of the block. This is too slow for each proposal."""
    try:
        yield
    except RaftifyError as error:
        name_timeout(error, timeout)
        raise


class Rejection(bytes):
    """The result of an entry whose caller receives an exception, usually RejectEntry.

    It is bytes, so that the test tools compare it between nodes like any other result. The format
    is "Class: message". A second line can have the details of a subclass of RejectEntry.
    """

    @classmethod
    def of(cls, error: RaftifyError, details: bytes = b"") -> Rejection:
        name = next(name for name, kind in _ERRORS.items() if isinstance(error, kind))
        line = f"{name}: {short_line(str(error))}".encode()
        return cls(line + b"\n" + details if details else line)

    def error(self) -> RaftifyError:
        line, _, details = self.partition(b"\n")
        name, _, message = line.decode().partition(": ")
        error = _ERRORS[name](message)
        if details:
            error._details = details
        return error


def outcome_of(result: bytes) -> bytes | RaftifyError:
    """Return what the caller of an entry with this result gets."""
    return result.error() if type(result) is Rejection else result
