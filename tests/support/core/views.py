"""A fake `NodeView` for tests of invariants. Tests set its log, role and disk directly."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from raftify.core.raft_core import RaftCore
from raftify.core.types import ConfState, Entry, HardState, Role, Snapshot, SnapshotMetadata
from raftify.settings.peers import Membership
from tests.support.core.raw_nodes import config, initial_storage, new_raw_node


@dataclass
class FakeDisk:
    """Implements `DurableView`. `before` has index and term of the last compacted entry."""

    hard_state: HardState = field(default_factory=lambda: HardState(1, 0, 1))
    snapshot_index: int = 1
    membership: Membership = field(default_factory=lambda: Membership(index=1))
    before: tuple[int, int] = (1, 1)
    terms: list[int] = field(default_factory=list)

    @property
    def first_index(self) -> int:
        return self.before[0] + 1

    @property
    def last_index(self) -> int:
        return self.before[0] + len(self.terms)

    def term(self, index: int) -> int | None:
        if index == self.before[0]:
            return self.before[1]
        offset = index - self.first_index
        return self.terms[offset] if 0 <= offset < len(self.terms) else None


class FakeNode:
    """Implements `NodeView`: a node of a new cluster, with a real Raft core."""

    def __init__(self, node_id: int = 1, voters: tuple[int, ...] = (1, 2, 3), **settings: Any):
        self.stored = initial_storage(voters)
        self.raw = new_raw_node(self.stored, node_id, **settings)
        self.id = node_id
        self.name = f"n{node_id}"
        self.start_count = 1
        self.running = True
        self.applied = 1
        self.disk = FakeDisk()

    @property
    def raft(self) -> RaftCore:
        return self.raw.raft

    def lead(self, term: int) -> FakeNode:
        """Make the node leader at `term` without changing its log."""
        self.raft.term = term
        self.raft.role = Role.LEADER
        self.raft.leader_id = self.id
        self.disk.hard_state = HardState(term, self.id, 1)
        return self

    def follow(self, term: int) -> FakeNode:
        self.raft.term = term
        self.raft.role = Role.FOLLOWER
        return self

    def append(self, *entries: Entry, durable: bool = True) -> FakeNode:
        """Append entries without any checks. They replace existing entries at the same indexes."""
        self.raft.raft_log.unstable.truncate_and_append(list(entries))
        if durable:
            del self.disk.terms[entries[0].index - self.disk.first_index :]
            self.disk.terms += [entry.term for entry in entries]
            # A node persists a term before or together with the first entry of that term.
            state = self.disk.hard_state
            term = max(state.term, *(entry.term for entry in entries))
            self.disk.hard_state = HardState(term, state.vote if term == state.term else 0, 1)
        return self

    def hand_to_storage(self) -> FakeNode:
        """Move the unstable entries of the core to its storage."""
        log = self.raft.raft_log
        self.stored.append(log.unstable.entries)
        log.unstable.stable_entries(log.last_index(), log.last_term())
        return self

    def commit(self, index: int) -> FakeNode:
        self.raft.raft_log.committed = index
        return self

    def hand_out(self, index: int) -> FakeNode:
        self.raft.raft_log.applied = index
        return self

    def restart(self) -> FakeNode:
        """Simulate a restart with a new core."""
        self.stored = initial_storage((1, 2, 3))
        self.raw = new_raw_node(self.stored, self.id)
        self.start_count += 1
        self.applied = 0
        return self


def at(index: int, term: int, data: bytes = b"x", **fields: Any) -> Entry:
    return Entry(term=term, index=index, data=data, **fields)


def snapshot(index: int, term: int, voters: tuple[int, ...] = (1, 2, 3)) -> Snapshot:
    return Snapshot(b"", SnapshotMetadata(ConfState(voters), index, term))


__all__ = ["FakeDisk", "FakeNode", "at", "config", "snapshot"]
