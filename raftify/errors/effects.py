"""Keeps the meaning of `Rejected` and `NodeStopped` in calls that may have had an effect.

These two classes and `TransportError` promise that a call had no effect. Each step raises them only
for itself. Example: `leave` sends the removal, and the response is lost. The next attempt finds no
leader. NoLeader is true for that attempt, but the node may have been removed by the first one.

Invariants:

- After a step that may have had an effect, these classes reach the caller as OutcomeUnknown.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from raftify.errors import NodeStopped, OutcomeUnknown, Rejected, TransportError
from raftify.errors.reasons import ErrorReason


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
