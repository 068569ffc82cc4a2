"""Durations: how long the state machine has needed, to estimate a snapshot and an undo."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class Durations:
    """All values are seconds. Only the methods of this class change them."""

    #: For how long the latest snapshot stopped `apply`, and how long it took in total. None if that
    #: is not known.
    stall: float | None = None
    snapshot: float | None = None
    #: The time in `apply` and `migrate` since the last snapshot or restore.
    apply: float = 0.0
    #: The duration of the last restore.
    restore: float = 0.0

    @property
    def expected_snapshot(self) -> float:
        """An estimate for the next snapshot, or 0."""
        return self.snapshot or self.stall or 0.0

    @property
    def expected_undo(self) -> float:
        return self.apply + max(self.restore, self.snapshot or 0.0)

    def on_applied(self, seconds: float) -> None:
        self.apply += seconds

    def on_restored(self, seconds: float) -> None:
        self.apply = 0.0
        self.restore = seconds

    def on_snapshot_begun(self) -> None:
        self.apply = 0.0

    def on_stall(self, seconds: float) -> None:
        self.stall = seconds

    def on_snapshot(self, seconds: float) -> None:
        self.snapshot = seconds

    def estimate_stall(self, seconds: float) -> None:
        """Use the stall of another member, or of an earlier process, until one is measured."""
        if self.stall is None and seconds:
            self.stall = seconds

    def forget_snapshot(self) -> None:
        """Drop the times of the first state, which say nothing about a state that has grown."""
        self.stall = None
        self.snapshot = None
