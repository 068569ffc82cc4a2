"""Coordination: the replicated state of the coordination service."""

from __future__ import annotations

from raftify.coordination.store import KeyValueStore


class Coordination(KeyValueStore):
    """The key-value store with the commands of the primitives."""
