"""Helpers that create a RaftLog from a list of terms."""

from __future__ import annotations

from raftify.core.raft_log import RaftLog
from raftify.core.types import ConfState, Snapshot, SnapshotMetadata
from tests.core.network import entries
from tests.support.core.memory_storage import MemoryStorage


def log_of(*terms: int, written: int = 0) -> RaftLog:
    """Return a log that starts at index 1. The storage contains the first `written` entries."""
    storage = MemoryStorage()
    log_entries = entries(*enumerate(terms, 1))
    storage.append(log_entries[:written])
    log = RaftLog(storage)
    log.append(log_entries[written:])
    return log


def snapshot(index: int, term: int) -> Snapshot:
    return Snapshot(metadata=SnapshotMetadata(ConfState((1, 2)), index, term))


def log_after_snapshot(index: int, term: int, *terms: int) -> RaftLog:
    storage = MemoryStorage()
    storage.apply_snapshot(snapshot(index, term))
    log = RaftLog(storage)
    log.append(entries(*enumerate(terms, index + 1)))
    return log
