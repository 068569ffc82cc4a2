"""The base classes of the invariants, and the cluster state that they share.

`LogTracker` keeps a copy of every node's log and finds the changes of each step in time
proportional to their number. It also records all committed entries and the configurations that
follow from them.

The helpers here compute quorums and configurations independently of `raftify.core`. Otherwise a bug
in the core would hide itself.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar, NoReturn

from raftify.core.progress import Configuration
from raftify.core.quorum import JointConfig, MajorityConfig
from raftify.core.raft_core import RaftCore
from raftify.core.raft_log import RaftLog
from raftify.core.runs import singles
from raftify.core.types import (
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    Entry,
    EntryType,
    Role,
)
from raftify.errors import Compacted, MalformedMessage, RaftifyError, Unavailable
from raftify.node.loop.conf_changes import added_peers, decode_change
from raftify.testing.simulation.observer import InvariantFailure, NodeView, Observer

#: The voters of the incoming and of the outgoing configuration. The latter is empty unless joint.
VoterSets = tuple[frozenset[int], frozenset[int]]


class Invariant(Observer):
    """An observer that raises `InvariantFailure` if a property of Raft does not hold.

    Subclasses set `cites` to the source of the property: a section of the Raft paper or thesis, a
    decision record, or an issue.
    """

    cites: ClassVar[str]
    #: Whether `on_step` uses only state that `StateDiff` compares. `AllInvariants` then skips it
    #: after steps that did not change this state.
    only_on_state_change: ClassVar[bool] = False

    def ignore_node(self, node_id: int) -> None:
        """Ignore what the node persisted earlier, because its disk was lost."""

    def fail(self, what: str) -> NoReturn:
        """Raise an `InvariantFailure` that contains `what`, which ends the simulation."""
        raise InvariantFailure(type(self).__name__, self.cites, what)


class LogInvariant(Invariant):
    """An invariant of the log. `on_log` is called after each step that changed a node's log."""

    @cached_property
    def tracker(self) -> LogTracker:
        """The invariant's own log tracker.

        `AllInvariants` replaces it by a shared one, so that each log is compared only once in each
        step.
        """
        return LogTracker()

    def on_start(self, node: NodeView) -> None:
        self.on_step(node)

    def on_step(self, node: NodeView) -> None:
        """Update the log tracker. `AllInvariants` does this itself and calls the two hooks."""
        step = self.tracker.update(node)
        if step is not None:
            self.on_log(node, step)
        self.on_configuration(node)

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        """Check the log of `node` after its entries or its commit index changed."""

    def on_configuration(self, node: NodeView) -> None:
        """Check the configuration of `node` after any change of its state."""


class LogTracker:
    """Keeps a copy of each node's log and records the committed entries.

    It does not read entries from the log storage. New entries are still in memory when they are
    found. After a restart, the terms are taken from the durable view of the disk.
    """

    def __init__(self) -> None:
        self.committed = CommittedLog()
        self._logs: dict[int, LogCopy] = {}

    def log_of(self, node_id: int) -> LogCopy | None:
        """Return the copy of a node's log; None if the node was never checked."""
        return self._logs.get(node_id)

    def update(self, node: NodeView) -> ObservedLogChange | None:
        """Return the changes to the log of `node` since the previous call, or None.

        Raises:
            StorageError: the node has closed its log storage, or cannot read it.
        """
        core = node.raft
        if core is None:
            return None
        log = core.raft_log
        known = self._logs.get(node.id)
        started = known is None or known.start_count != node.start_count
        if known is None or started:
            known = self._logs[node.id] = _copy_log(node, core, known)
        elif known.committed == log.committed and _is_unchanged(known, log):
            return None
        old_last = known.last
        first_changed = known.first if started else _update(known, log)
        replaced = not started and first_changed <= min(old_last, known.last + 1)
        # A new leader first appends an entry, so this method observes every term of a leader.
        leader_term = core.term if core.role is Role.LEADER else 0
        leader_of, known.leader_term = (
            (leader_term if leader_term == known.leader_term else 0),
            leader_term,
        )
        step = ObservedLogChange(
            known, first_changed, replaced, started, known.committed, log.committed, leader_of
        )
        self.committed.record(core, step.committed_before, known)
        known.committed = log.committed
        return step


@dataclass(slots=True)
class ObservedLogChange:
    """The changes of one step to a node's log.

    Args:
        log: the log after the step.
        first_changed: the first index that was appended or replaced. All later entries changed,
            too.
        replaced: whether the step replaced or removed entries.
        started: whether this is the first check of a new process.
        committed_before: the commit index before the step.
        committed: the commit index after the step.
        leader_of: the term of which the node was the leader both before and after the step, or 0.
    """

    log: LogCopy
    first_changed: int
    replaced: bool
    started: bool
    committed_before: int
    committed: int
    leader_of: int


@dataclass(slots=True)
class LogCopy:
    """The copy of one node's log at the previous check.

    Args:
        start_count: the process of the node, as the number of its starts.
        first: the first index of the log.
        entries: the entries; None for those of which only the term is known.
        offset: the first index that was not yet handed to the log storage.
    """

    start_count: int
    first: int
    terms: list[int] = field(default_factory=list)
    entries: list[Entry | None] = field(default_factory=list)
    #: The term of the entry before the first one.
    before_term: int = 0
    committed: int = 0
    offset: int = 0
    #: The term of which the node was the leader; 0 if it was not a leader.
    leader_term: int = 0

    @property
    def last(self) -> int:
        return self.first + len(self.terms) - 1

    def term(self, index: int) -> int | None:
        """Return the term at `index`; None if it is not in the log.

        The term of the entry directly before the log is also known.
        """
        if index == self.first - 1:
            return self.before_term
        return self.terms[index - self.first] if self.first <= index <= self.last else None

    def entry(self, index: int) -> Entry | None:
        """Return the entry at `index`; None if it is not in the log or only its term is known."""
        return self.entries[index - self.first] if self.first <= index <= self.last else None

    def cut(self, after: int) -> None:
        """Remove all entries after index `after`."""
        keep = max(after - self.first + 1, 0)
        del self.terms[keep:], self.entries[keep:]

    def compact(self, first: int, before_term: int) -> None:
        """Remove all entries before index `first`."""
        count = min(first - self.first, len(self.terms))
        del self.terms[:count], self.entries[:count]
        self.first, self.before_term = first, before_term


def _copy_log(node: NodeView, core: RaftCore, previous: LogCopy | None) -> LogCopy:
    """Return a copy of the log at the start of a process: its durable and unstable entries."""
    log = core.raft_log
    first, last = log.first_index(), log.last_index()
    unstable, offset = singles(log.unstable.entries), log.unstable.offset
    # The first snapshot of a new cluster may not be on the disk yet.
    before_term = node.disk.term(first - 1) or _term(log, first - 1)
    known = LogCopy(node.start_count, first, before_term=before_term)
    known.committed = first - 1
    for index in range(first, min(last + 1, offset)):
        term = node.disk.term(index) or 0
        entry = None if previous is None else previous.entry(index)
        known.terms.append(term)
        known.entries.append(entry if entry is not None and entry.term == term else None)
    known.terms += [entry.term for entry in unstable]
    known.entries += unstable
    known.offset = offset
    return known


def _is_unchanged(known: LogCopy, log: RaftLog) -> bool:
    """Return True if no entry was appended, replaced or compacted."""
    last = log.last_index()
    if last != known.last or log.first_index() != known.first:
        return False
    if log.unstable.offset != known.offset:
        return False
    unstable = log.unstable.entries
    if unstable:
        return unstable[-1] is known.entry(last)
    return last < known.first or _term(log, last) == known.term(last)


def _update(known: LogCopy, log: RaftLog) -> int:
    """Update the copy and return the first index that changed."""
    first, last = log.first_index(), log.last_index()
    before_term = _term(log, first - 1)
    if first != known.first:
        if first > known.last + 1 or known.term(first - 1) not in (None, before_term):
            known.cut(known.first - 1)
        known.compact(first, before_term)
    changed = _first_changed(known, log, first, last)
    # Entries that were just handed to the storage may differ from the copy, so compare them again.
    written, known.offset = log.unstable.offset - 1, log.unstable.offset
    if first <= written < changed - 1:
        rewritten = _first_changed(known, log, first, written)
        changed = rewritten if rewritten <= written else changed
    known.cut(changed - 1)
    for index, entry in enumerate(_entries(log, changed, last), changed):
        known.entries.append(entry)
        known.terms.append(_term(log, index) if entry is None else entry.term)
    return changed


def _first_changed(known: LogCopy, log: RaftLog, first: int, last: int) -> int:
    """Return the first index up to `last` that is new or differs from the copy, or else `last` + 1.

    The search runs backwards from `last` to the first entry that is certainly unchanged.
    """
    unstable, offset = singles(log.unstable.entries), log.unstable.offset
    changed = last + 1
    for index in range(last, first - 1, -1):
        term = known.term(index)
        if term is None or _term(log, index) != term:
            changed = index
            continue
        position, known_entry = index - offset, known.entry(index)
        entry = unstable[position] if 0 <= position < len(unstable) else None
        if entry is None or known_entry is None or entry is known_entry:
            break
        # An equal entry may have been received again after entries that differ.
        if entry != known_entry:
            changed = index
    return changed


def _term(log: RaftLog, index: int) -> int:
    try:
        return log.term(index)
    except (Compacted, Unavailable):
        return 0


def _entries(log: RaftLog, low: int, last: int) -> list[Entry | None]:
    entries: list[Entry | None] = []
    try:
        entries.extend(singles(log.slice(low, last + 1)) if low <= last else [])
    except RaftifyError:
        entries.clear()
    return entries + [None] * (last + 1 - low - len(entries))


class CommittedLog:
    """All entries that any node has ever considered committed, as first observed."""

    def __init__(self) -> None:
        self.by_index: dict[int, CommittedEntry] = {}
        self.last = 0
        self.configurations = Configurations()

    def record(self, core: RaftCore, after: int, log: LogCopy) -> None:
        """Add the entries after index `after` that `core` considers committed."""
        committed = core.raft_log.committed
        self.configurations.record_initial(core)
        for index in range(max(after + 1, log.first), committed + 1):
            known = self.by_index.get(index)
            if known is not None:
                known.known_in_term = min(known.known_in_term, core.term)
                continue
            term = log.term(index)
            if term is not None:
                entry = log.entry(index)
                self.by_index[index] = CommittedEntry(term, entry, core.term)
                self.last = max(self.last, index)
                self.configurations.apply(index, entry)

    def last_known_before(self, term: int) -> tuple[int, int]:
        """Return index and term of the last entry that was known to be committed before `term`."""
        for index in range(self.last, 0, -1):
            committed = self.by_index.get(index)
            if committed is not None and committed.known_in_term < term:
                return index, committed.term
        return 0, 0


@dataclass(slots=True)
class CommittedEntry:
    """A committed entry.

    Args:
        term: the term of the entry.
        entry: the entry; None if only its term is known.
        known_in_term: the lowest term of a node that knew that the entry is committed.
    """

    term: int
    entry: Entry | None
    known_in_term: int


class Configurations:
    """The sequence of configurations that follows from the committed entries.

    It is known only if all entries since the bootstrap of the cluster were observed.
    """

    def __init__(self) -> None:
        #: The last committed index that was evaluated; 0 if the initial configuration is unknown.
        self.last_index = 0
        self._indexes: list[int] = []
        self.sequence: list[Configuration] = []

    def record_initial(self, core: RaftCore) -> None:
        """Record the initial configuration if the cluster of `core` was just bootstrapped."""
        if self.last_index or not core.tracker.conf.voters.ids():
            return
        bootstrap_index = core.raft_log.first_index() - 1
        if core.raft_log.committed != bootstrap_index:
            return
        self.last_index = bootstrap_index
        self._indexes.append(bootstrap_index)
        self.sequence.append(core.tracker.conf)

    def apply(self, index: int, entry: Entry | None) -> None:
        """Evaluate the next committed entry. Entries after a gap are ignored."""
        if index != self.last_index + 1 or entry is None:
            return
        self.last_index = index
        if not is_conf_change(entry):
            return
        try:
            change = decode_change(entry)
            added_peers(change)
        except MalformedMessage:
            return
        next_conf = configuration_after(self.sequence[-1], change)
        if next_conf is not None:
            self._indexes.append(index)
            self.sequence.append(next_conf)

    def position(self, index: int) -> int:
        """Return the position in `sequence` of the configuration that is active at `index`."""
        return max(bisect_right(self._indexes, index) - 1, 0)

    def index(self, position: int) -> int:
        """Return the index of the entry that activated the configuration at `position`."""
        return self._indexes[position]


def voter_sets(conf: Configuration) -> VoterSets:
    """Return the voters of the incoming and of the outgoing configuration."""
    return conf.voters.incoming.voters, conf.voters.outgoing.voters


def is_quorum(conf: Configuration, nodes: AbstractSet[int]) -> bool:
    """Return True if `nodes` contain a majority of each non-empty voter set of `conf`.

    Return False if there are no voters.
    """
    return any(voter_sets(conf)) and has_majorities(voter_sets(conf), nodes)


def has_majorities(sets: VoterSets, nodes: AbstractSet[int]) -> bool:
    """Return True if `nodes` contain a majority of each of `sets` that is not empty."""
    return all(2 * len(voters & nodes) > len(voters) for voters in sets if voters)


def describe_term(term: int | None) -> str:
    """Return the term of an entry for an error message; None means that there is no entry."""
    return "no entry" if term is None else f"an entry of term {term}"


def is_conf_change(entry: Entry | None) -> bool:
    """Return True if `entry` is known and changes the configuration."""
    return entry is not None and entry.entry_type is not EntryType.NORMAL


def configuration_after(conf: Configuration, change: ConfChangeV2) -> Configuration | None:
    """Return the configuration after `change`, according to thesis 4.3.

    Return None if the change is invalid. Such a change has no effect.
    """
    incoming, outgoing = voter_sets(conf)
    is_auto = change.transition is ConfChangeTransition.AUTO
    if is_auto and not change.changes:
        return _configuration(incoming, conf.learners | conf.learners_next) if outgoing else None
    if outgoing or not incoming:
        return None
    joint = not is_auto or len(change.changes) > 1
    voters, learners, learners_next = set(incoming), set(conf.learners), set[int]()
    for change_single in change.changes:
        node_id = change_single.node_id
        if node_id == 0:
            continue
        for group in (voters, learners, learners_next):
            group.discard(node_id)
        if change_single.change_type is ConfChangeType.ADD_NODE:
            voters.add(node_id)
        elif change_single.change_type is ConfChangeType.ADD_LEARNER_NODE:
            # A voter of the outgoing configuration becomes a learner when the joint one is left.
            (learners_next if joint and node_id in incoming else learners).add(node_id)
    if not voters:
        return None
    if not joint:
        return _configuration(voters, learners)
    auto_leave = change.transition is not ConfChangeTransition.EXPLICIT
    return _configuration(voters, learners, incoming, learners_next, auto_leave=auto_leave)


def _configuration(
    voters: set[int] | frozenset[int],
    learners: set[int] | frozenset[int],
    outgoing: frozenset[int] = frozenset(),
    learners_next: set[int] | frozenset[int] = frozenset(),
    *,
    auto_leave: bool = False,
) -> Configuration:
    return Configuration(
        JointConfig(MajorityConfig(frozenset(voters)), MajorityConfig(outgoing)),
        frozenset(learners),
        frozenset(learners_next),
        auto_leave,
    )


class StateDiff:
    """Detects whether a node's state has changed since the previous check.

    Most steps of a node change nothing that the invariants check.
    """

    def __init__(self) -> None:
        self._previous: dict[int, tuple[Any, ...]] = {}

    def forget(self, node_id: int) -> None:
        """Forget the node's state, so that the next check treats it as changed."""
        self._previous.pop(node_id, None)

    def has_changed(self, node: NodeView, core: RaftCore) -> bool:
        """Return True if the node's state differs from that at the previous call.

        The state consists of the process, the term, vote, role, indexes and configuration, the last
        entry in memory, and the content of the disk. Each write to the disk creates a new
        `hard_state` object.

        Raises:
            StorageError: the node has closed its log storage, or cannot read it.
        """
        log, disk = core.raft_log, node.disk
        unstable = log.unstable
        written, conf = disk.hard_state, core.tracker.conf
        last_entry = unstable.entries[-1] if unstable.entries else None
        state = (
            node.start_count, core.term, core.vote, core.role, node.applied, log.applied,
            log.committed, log.persisted, log.first_index(), log.last_index(), unstable.offset,
            disk.first_index, disk.snapshot_index,
        )  # fmt: skip
        previous = self._previous.get(node.id)
        if (
            previous is not None
            and previous[0] is written
            and previous[1] is conf
            and previous[2] is last_entry
            and previous[3] == state
        ):
            return False
        self._previous[node.id] = (written, conf, last_entry, state)
        return True
