"""Test data for storage tests. Most of it comes from the storage suite."""

from __future__ import annotations

from dataclasses import replace

from raftify.core.types import HardState
from raftify.storage.interface import StableStorage, WriteBatch
from raftify.testing.suites.log_cases import IDENTITY, MEMBERS, make_entries, make_snapshot

__all__ = ["IDENTITY", "MEMBERS", "fill", "make_entries", "make_snapshot"]


def fill(storage: StableStorage) -> None:
    """Bootstrap a cluster, write 300 entries, save a snapshot, and compact the first 50 entries."""
    storage.initialize(IDENTITY, MEMBERS)
    for low in range(2, 302, 10):
        storage.write(
            WriteBatch(entries=make_entries(low, low + 10), hard_state=HardState(1, 1, low))
        )
    storage.save_snapshot(make_snapshot(storage, 60))
    storage.compact(50)
    storage.save_peer_store_id(3, "three")


def as_runs(entries, length):
    """Return the same log with `length` entries in each object."""
    parts = [entries[start : start + length] for start in range(0, len(entries), length)]
    return [
        replace(first, encoded=None, more=tuple(entry.data for entry in more))
        for first, *more in parts
    ]
