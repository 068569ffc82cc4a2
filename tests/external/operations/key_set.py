"""The state machine of the deployed clusters. The tests install a copy of this file."""

from __future__ import annotations

from raftify import AbstractStateMachine


class KeySet(AbstractStateMachine):
    """Each entry is a key without spaces. A query returns all keys."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()

    def apply(self, data: bytes) -> bytes:
        self._keys.add(data)
        return b""

    def query(self, data: bytes) -> bytes:
        return self.snapshot()

    def snapshot(self) -> bytes:
        return b" ".join(sorted(self._keys))

    def restore(self, data: bytes) -> None:
        self._keys = set(data.split())

    def digest(self) -> bytes:
        return self.snapshot()
