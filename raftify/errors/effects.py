"""Keeps the meaning of `Rejected` in calls that have several steps or attempts.

`Rejected` and `TransportError` promise that a call had no effect. Each step raises them only for
itself. Example: `leave` sends the removal, and the response is lost. The next attempt finds no
leader. NoLeader is true for that attempt, but the node may have been removed by the first one.

Invariants:

- After a step that may have had an effect, both classes reach the caller as OutcomeUnknown.
"""

from __future__ import annotations

from typing import Self

from raftify.errors import OutcomeUnknown, Rejected, TransportError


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
        if self.done and isinstance(error, Rejected | TransportError):
            message = f"{self.done}, but the rest of the call failed: {error}"
            raise OutcomeUnknown(message) from error
