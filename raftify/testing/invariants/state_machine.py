"""Invariants of the state machines."""

from __future__ import annotations

from collections.abc import Sequence

from raftify.core.types import Entry
from raftify.testing.invariants.base import Invariant
from raftify.testing.simulation.observer import NodeView


class StateMachineSafety(Invariant):
    """If a node applied an entry at an index, no other node applies another entry there.

    Raft paper, Figure 3 and section 5.4.3. Each node applies the entries in order and only once.
    Entries that are not meant for the state machine are skipped, but then on all nodes.
    """

    cites = "Raft paper §5.4.3"

    def __init__(self) -> None:
        self._applied: dict[int, Entry] = {}
        #: For each index the next index that a state machine received after it.
        self._next: dict[int, int] = {}
        self._applied_index: dict[int, int] = {}

    def on_start(self, node: NodeView) -> None:
        self._applied_index[node.id] = 0

    def on_restore(self, node: NodeView, index: int) -> None:
        self._applied_index[node.id] = index

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        applied_index = self._applied_index.get(node.id, 0)
        for entry in entries:
            if entry.index <= applied_index:
                self.fail(
                    f"node {node.id} applied entry {entry.index} after entry {applied_index}: "
                    "twice or out of order"
                )
            first_applied = self._applied.setdefault(entry.index, entry)
            if first_applied is not entry and first_applied != entry:
                self.fail(
                    f"node {node.id} applied a different entry {entry.index} than another node: "
                    f"{entry!r} and {first_applied!r}"
                )
            self._check_gap(node, applied_index, entry.index)
            applied_index = entry.index
        self._applied_index[node.id] = applied_index

    def _check_gap(self, node: NodeView, applied_index: int, index: int) -> None:
        """Check that all nodes apply the same next entry after `applied_index`."""
        following = self._next.setdefault(applied_index, index)
        if index < following:
            self.fail(
                f"node {node.id} applied entry {index} after entry {applied_index}, but another "
                f"node skipped it and applied entry {following}"
            )
        if index > following:
            self.fail(
                f"node {node.id} skipped entry {following}: it applied entry {index} after entry "
                f"{applied_index}"
            )


class DeterministicResults(Invariant):
    """An entry has the same result on all nodes, because state machines are deterministic.

    Raft paper, section 2: otherwise equal logs would lead to different states. This checks the
    user's `apply` method and the framework code that calls it. Typical causes of a violation are
    clocks, random numbers, and the iteration order of sets.
    """

    cites = "Raft paper §2"

    def __init__(self) -> None:
        self._results: dict[int, bytes] = {}

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        for entry, result in zip(entries, results, strict=False):
            first = self._results.setdefault(entry.index, result)
            if first != result:
                self.fail(
                    f"entry {entry.index} returned {first!r} on one node and {result!r} on node "
                    f"{node.id}: `apply` must depend only on the state and the entry"
                )


class MonotonicApplied(Invariant):
    """The applied index of a process never decreases (Raft paper, Figure 2).

    This applies to the index up to which the core has delivered entries, and to that of the state
    machine. A new process starts again from its snapshot.
    """

    cites = "Raft paper, Figure 2"
    only_on_state_change = True

    def __init__(self) -> None:
        self._before: dict[int, tuple[int, int]] = {}

    def on_start(self, node: NodeView) -> None:
        self._before.pop(node.id, None)

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        indexes = (core.raft_log.applied, node.applied)
        before = self._before.get(node.id, indexes)
        if indexes[0] < before[0] or indexes[1] < before[1]:
            self.fail(
                f"node {node.id} went back from delivered {before[0]}, applied {before[1]} to "
                f"delivered {indexes[0]}, applied {indexes[1]}"
            )
        self._before[node.id] = indexes
