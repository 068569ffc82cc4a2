"""Invariants of Raft that are checked after every step of a simulated cluster.

Provisional: a minor release can change this module.

Each invariant is an observer of the simulation. Its docstring states the property and the source.
`AllInvariants` checks all of them. A violation ends the simulation with an `InvariantFailure`.

The files, in the order of reading:

    base.py         the base classes, and the state that they share
    elections.py    terms, votes, and changes of the membership
    log.py          the log, snapshots, linearizable reads, and the state machines
    durability.py   nodes rely only on data that survives a crash
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftify.core.types import Entry, Message
from raftify.errors import StorageError
from raftify.testing.invariants import durability, elections, log
from raftify.testing.invariants.base import Invariant, LogInvariant, LogTracker, StateDiff
from raftify.testing.simulation.observer import NodeView, Observer

ALL: Final[tuple[type[Invariant], ...]] = (
    elections.ElectionSafety,
    elections.LeaderHasQuorumOfVotes,
    log.LeaderAppendOnly,
    log.LogMatching,
    durability.AckMatchesLeaderLog,
    durability.MatchIndexWasAcked,
    durability.NextIndexIsAfterMatchIndex,
    durability.AckedEntriesAreKept,
    log.SnapshotKeepsMatchingLog,
    log.TruncateOnlyOnConflict,
    log.LeaderCompleteness,
    log.CommittedNeverChanges,
    log.CommitsInOwnTerm,
    durability.DurableOnQuorum,
    log.StateMachineSafety,
    log.DeterministicResults,
    elections.MonotonicTerm,
    elections.SingleVotePerTerm,
    elections.VoteRequiresUpToDateLog,
    elections.VoteRejectedForCause,
    elections.NoVoteDuringLease,
    log.MonotonicCommit,
    log.MonotonicApplied,
    durability.SyncBeforeSend,
    durability.SyncBeforeApply,
    durability.PersistedIsDurable,
    durability.CommittedEntriesAreDurable,
    durability.ReportedCommitIsDurable,
    durability.SnapshotHasDurableMembership,
    log.IndexOrder,
    elections.QuorumOverlap,
    elections.OneChangeAtATime,
    elections.ConfChangeAfterCommitInTerm,
    elections.ConfigurationFollowsLog,
    elections.LeaderIsVoter,
    log.ReadIndexHasQuorum,
    log.LeaseEndsWithTransfer,
)


class AllInvariants(Observer):
    """An observer that checks several invariants and compares each log only once in each step.

    Args:
        kinds: the invariants to check; default: all.
    """

    def __init__(self, kinds: Iterable[type[Invariant]] = ALL) -> None:
        self.tracker = LogTracker()
        self._ignored_nodes: set[int] = set()
        self.invariants = [kind() for kind in kinds]
        self._logs = [each for each in self.invariants if isinstance(each, LogInvariant)]
        for invariant in self._logs:
            invariant.tracker = self.tracker
        others = [
            invariant for invariant in self.invariants if not isinstance(invariant, LogInvariant)
        ]
        self._starts = _hooks(others, "on_start")
        steps = [invariant for invariant in others if _overrides(invariant, "on_step")]
        self._every_step = [
            invariant.on_step for invariant in steps if not invariant.only_on_state_change
        ]
        self._changes = StateDiff()
        self._on_change = [
            invariant.on_step for invariant in steps if invariant.only_on_state_change
        ]
        self._on_change += _hooks(self._logs, "on_configuration", LogInvariant)
        self._receives = _hooks(self.invariants, "on_receive")
        self._sends = _hooks(self.invariants, "on_send")
        self._applies = _hooks(self.invariants, "on_apply")
        self._restores = _hooks(self.invariants, "on_restore")
        self._ends = _hooks(self.invariants, "on_end")

    def ignore_node(self, node_id: int) -> None:
        """Stop checking a node whose disk was lost.

        A node that restarts under its old id with an empty disk violates the invariants itself. The
        other nodes must not accept it, and they are still checked.
        """
        self._ignored_nodes.add(node_id)
        for invariant in self.invariants:
            invariant.ignore_node(node_id)

    def on_start(self, node: NodeView) -> None:
        if node.id in self._ignored_nodes:
            return
        for call in self._starts:
            call(node)
        self._changes.forget(node.id)
        self.on_step(node)

    def on_end(self, node: NodeView, how: str) -> None:
        if node.id in self._ignored_nodes:
            return
        for call in self._ends:
            call(node, how)

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None or node.id in self._ignored_nodes:
            return
        try:
            if self._changes.has_changed(node, core):
                step = self.tracker.update(node)
                if step is not None:
                    for invariant in self._logs:
                        invariant.on_log(node, step)
                for call in self._on_change:
                    call(node)
            for call in self._every_step:
                call(node)
        except StorageError:
            # The node is stopping or its disk failed. Check the whole state again in the next step.
            self._changes.forget(node.id)

    def on_receive(self, node: NodeView, message: Message) -> None:
        if node.id in self._ignored_nodes:
            return
        for call in self._receives:
            call(node, message)

    def on_send(self, node: NodeView, message: Message) -> None:
        if node.id in self._ignored_nodes:
            return
        for call in self._sends:
            call(node, message)

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        if node.id in self._ignored_nodes:
            return
        for call in self._applies:
            call(node, entries, results)

    def on_restore(self, node: NodeView, index: int) -> None:
        if node.id in self._ignored_nodes:
            return
        for call in self._restores:
            call(node, index)


def _hooks(
    invariants: Iterable[Invariant], method: str, base: type = Observer
) -> list[Callable[..., None]]:
    return [getattr(each, method) for each in invariants if _overrides(each, method, base)]


def _overrides(invariant: Invariant, method: str, base: type = Observer) -> bool:
    return getattr(type(invariant), method) is not getattr(base, method)


__all__ = ["AllInvariants"]
