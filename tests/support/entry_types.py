"""The leader's check of `entry_type`, for tests that call `apply` without a node."""

from __future__ import annotations

from raftify import AbstractStateMachine


def is_refused(machine: AbstractStateMachine, data: bytes) -> bool:
    """Return True if a leader would not append `data`, so that `apply` never receives it."""
    if machine.entry_type is None:
        return False
    try:
        machine.entry_type.decode(data)
    except Exception:  # noqa: BLE001 - the leader refuses the entry after any exception
        return True
    return False
