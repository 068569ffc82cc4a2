"""The exception that the checks of `raftify.testing` share."""

from __future__ import annotations


class CheckFailed(AssertionError):
    """A check has found a violation. The message says how to see it.

    `raftify.testing.history` raises it with the operations that violate a guarantee.
    `raftify.testing.fault_injection` raises it for each check of a run that has no own class.
    """
