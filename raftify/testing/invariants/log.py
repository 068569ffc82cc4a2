"""Invariants of the log, and of its readers: linearizable reads and the state machines."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from raftify.core.config import ReadOnlyOption
from raftify.core.raft_core import RaftCore
from raftify.core.raw_node import describe_configuration
from raftify.core.types import INVALID_ID, Entry, Message, MessageType, ReadState, Role, Snapshot
from raftify.errors import StorageError
from raftify.testing.invariants.base import (
    Invariant,
    LogInvariant,
    ObservedLogChange,
    describe_term,
    is_quorum,
)
from raftify.testing.simulation.observer import NodeView

# -- the log, the commit index and snapshots -------------------------------------------------


class LogMatching(LogInvariant):
    """If two logs have an entry with the same index and term, they are identical up to this index.

    Raft paper, Figure 3 and section 5.3. The check compares each new entry with the first observed
    entry of the same index and term, and the terms of the preceding entries. By induction, all
    preceding entries are then identical. It also checks that terms never decrease within a log.
    """

    cites = "Raft paper §5.3"

    def __init__(self) -> None:
        self._first_observed: dict[tuple[int, int], tuple[int, Entry | None]] = {}
        #: For each node whose term is not durable yet: the process, and the first unchecked index.
        self._unchecked: dict[int, tuple[int, int]] = {}

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        log, durable_term = step.log, node.disk.hard_state.term
        self._check_terms(node, step)
        first = step.first_changed
        start_count, first_unchecked = self._unchecked.pop(node.id, (0, 0))
        if start_count == node.start_count:
            first = max(min(first, first_unchecked), log.first)
        for index in range(first, log.last + 1):
            term, entry = log.term(index) or 0, log.entry(index)
            if term > durable_term:
                # A single voter becomes leader before its term is durable. Until then it sends no
                # entries, and after a crash it may append others in the same term.
                self._unchecked[node.id] = (node.start_count, index)
                return
            previous_term = log.term(index - 1) or 0
            self._compare(node, (index, term), previous_term, entry)

    def _check_terms(self, node: NodeView, step: ObservedLogChange) -> None:
        log = step.log
        for index in range(step.first_changed, log.last + 1):
            previous_term, term = log.term(index - 1) or 0, log.term(index) or 0
            if term < previous_term:
                self.fail(
                    f"the log of node {node.id} has entry {index} of term {term} after an entry of "
                    f"the later term {previous_term}"
                )

    def _compare(
        self, node: NodeView, position: tuple[int, int], previous_term: int, entry: Entry | None
    ) -> None:
        other_previous_term, other = self._first_observed.setdefault(
            position, (previous_term, entry)
        )
        index, term = position
        if previous_term != other_previous_term and previous_term and other_previous_term:
            self.fail(
                f"entry {index} of term {term} follows an entry of term {previous_term} on node "
                f"{node.id}, but an entry of term {other_previous_term} in another log"
            )
        if entry is None:
            return
        if other is None:
            self._first_observed[position] = (previous_term or other_previous_term, entry)
        elif entry is not other and entry != other:
            self.fail(
                f"entry {index} of term {term} on node {node.id} differs from that in another log: "
                f"{entry!r} and {other!r}"
            )


class LeaderAppendOnly(LogInvariant):
    """A leader never overwrites or deletes entries in its log; it only appends new ones.

    Raft paper, Figure 3 and section 5.3. Entries that are covered by a snapshot may be compacted.
    """

    cites = "Raft paper §5.3"

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        if step.leader_of and step.replaced:
            self.fail(
                f"node {node.id}, leader of term {step.leader_of}, replaced or deleted its entries "
                f"from index {step.first_changed}"
            )


class LeaderCompleteness(LogInvariant):
    """An entry that is committed in a term is in the logs of the leaders of all later terms.

    Raft paper, Figure 3 and section 5.4. Because of `LogMatching`, it is sufficient to check the
    last committed entry.
    """

    cites = "Raft paper §5.4"

    def __init__(self) -> None:
        self._checked: dict[int, tuple[int, int]] = {}

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        core = node.raft
        if core is None or core.role is not Role.LEADER:
            return
        leader_term = (node.start_count, core.term)
        if self._checked.get(node.id) == leader_term:
            return
        self._checked[node.id] = leader_term
        index, term = self.tracker.committed.last_known_before(core.term)
        if index >= step.log.first and step.log.term(index) != term:
            self.fail(
                f"node {node.id} became leader at term {core.term} without the committed entry "
                f"{index} of term {term}: its log has {describe_term(step.log.term(index))} there"
            )


class TruncateOnlyOnConflict(LogInvariant):
    """A follower deletes entries only if they conflict with the leader's log.

    Raft paper, Figure 2, AppendEntries, steps 3 and 4; section 5.5: requests may be repeated. An
    entry conflicts if the leader has one of another term at its index. Within a term the leader has
    only one log. If a log was truncated in this term, it must therefore have the conflicting entry
    of the leader at its end. Otherwise a delayed or repeated request deleted entries that may have
    been acknowledged.
    """

    cites = "Raft paper, Figure 2"

    def __init__(self) -> None:
        #: For each node its process, its term, and the first index of its log at the last change.
        self._previous: dict[int, tuple[int, int, int]] = {}

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        core, log = node.raft, step.log
        if core is None:
            return
        previous = self._previous.get(node.id)
        # A snapshot may replace the whole log. The log then has another first index.
        state = self._previous[node.id] = (node.start_count, core.term, log.first)
        if previous == state and step.replaced and step.first_changed > log.last:
            self.fail(
                f"node {node.id} deleted the entries after index {log.last} in term {core.term} "
                "although no entry of the leader conflicts with them"
            )


class CommittedNeverChanges(LogInvariant):
    """A committed entry is never replaced, and all nodes commit the same entry at an index.

    Raft paper, sections 5.3 and 5.4.3: committed entries are durable and are eventually applied by
    all nodes.
    """

    cites = "Raft paper §5.4.3"

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        if step.replaced and step.first_changed <= step.committed_before:
            self.fail(
                f"node {node.id} replaced entries from index {step.first_changed}, but its commit "
                f"index was already {step.committed_before}"
            )
        for index in range(max(step.committed_before + 1, step.log.first), step.committed + 1):
            first_committed = self.tracker.committed.by_index.get(index)
            if first_committed is None:
                continue
            term, entry = step.log.term(index), step.log.entry(index)
            if term != first_committed.term or (
                entry is not None
                and first_committed.entry is not None
                and entry != first_committed.entry
            ):
                self.fail(
                    f"node {node.id} committed an entry of term {term} at index {index}, where "
                    f"another node had committed one of term {first_committed.term}: {entry!r} and "
                    f"{first_committed.entry!r}"
                )


class CommitsInOwnTerm(LogInvariant):
    """A leader counts replicas only for entries of the current term.

    Raft paper, section 5.4.2 and Figure 8: an entry of an earlier term may still be replaced
    although a majority has it. It is committed together with a later entry of the leader's term.
    The check finds a violation immediately, even if the rare sequence of crashes that would lose
    the entry does not follow.
    """

    cites = "Raft paper §5.4.2"

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        """Check the last entry that a leader committed in this step.

        Entries that a node commits while it becomes the leader are not checked, because it may have
        received their commit index from another leader.
        """
        term = step.log.term(step.committed)
        if (
            step.leader_of
            and step.committed > step.committed_before
            and term not in (None, step.leader_of)
        ):
            self.fail(
                f"node {node.id}, leader of term {step.leader_of}, advanced the commit index to "
                f"{step.committed}, an entry of the earlier term {term}"
            )


class MonotonicCommit(Invariant):
    """The commit index never decreases (Raft paper, Figure 2).

    After a restart it may be lower than before, but not lower than the durable commit index.
    """

    cites = "Raft paper, Figure 2"
    only_on_state_change = True

    def __init__(self) -> None:
        self._committed: dict[int, int] = {}
        self._durable: dict[int, int] = {}

    def on_start(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        committed = core.raft_log.committed
        durable = self._durable.get(node.id, 0)
        if committed < durable:
            self.fail(
                f"node {node.id} restarted with commit index {committed}, but {durable} was durable"
            )
        self._committed[node.id] = committed

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        committed, before = core.raft_log.committed, self._committed.get(node.id, 0)
        if committed != before:
            if committed < before:
                self.fail(
                    f"the commit index of node {node.id} decreased from {before} to {committed}"
                )
            self._committed[node.id] = committed
        durable, known = node.disk.hard_state.commit, self._durable.get(node.id, 0)
        if durable < known:
            self.fail(
                f"the durable commit index of node {node.id} decreased from {known} to {durable}"
            )
        self._durable[node.id] = durable


class IndexOrder(Invariant):
    """A node's indexes are in order: compacted, snapshot, applied, delivered, committed, last.

    Each may be equal to the next one (Raft paper, section 7 and Figure 2; `RaftLog`). There is one
    exception: the state machine may be behind a snapshot that it has not restored yet, which the
    process found on its disk at the start or received from the leader. The state machine receives
    all entries without gaps.
    """

    cites = "Raft paper §7"
    only_on_state_change = True

    def __init__(self) -> None:
        #: For each node the last snapshot that the current process did not create itself.
        self._received_snapshot: dict[int, int] = {}
        self._state_machine_index: dict[int, int] = {}
        #: The id of a node and the index of a snapshot that it can store as a copy of the state.
        self._offered: set[tuple[int, int]] = set()
        #: A new process can restore or replay these entries before its core has delivered them.
        self._commit_at_start: dict[int, int] = {}

    def on_start(self, node: NodeView) -> None:
        self._received_snapshot[node.id] = node.disk.snapshot_index
        self._state_machine_index[node.id] = 0
        self._commit_at_start[node.id] = node.disk.hard_state.commit

    def on_receive(self, node: NodeView, message: Message) -> None:
        if message.snapshot is not None:
            self._offered.add((node.id, message.snapshot.metadata.index))

    def on_restore(self, node: NodeView, index: int) -> None:
        self._state_machine_index[node.id] = index

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        log, disk = core.raft_log, node.disk
        received_snapshot, before_log = (
            self._received_snapshot.get(node.id, 0),
            log.first_index() - 1,
        )
        if before_log > max(received_snapshot, disk.snapshot_index):
            # A received snapshot replaced the log and is still being written to the disk.
            received_snapshot = self._received_snapshot[node.id] = before_log
        committed = log.committed
        compacted, snapshot = disk.first_index - 1, disk.snapshot_index
        is_copy = (node.id, snapshot) in self._offered
        if not (
            compacted <= snapshot <= committed
            and (snapshot <= max(node.applied, received_snapshot) or is_copy)
            and node.applied <= max(log.applied, self._commit_at_start.get(node.id, 0))
            and log.applied <= committed <= log.last_index()
        ):
            self.fail(
                f"the indexes of node {node.id} are out of order: compacted {compacted}, snapshot "
                f"{snapshot}, applied {node.applied}, delivered {log.applied}, committed "
                f"{committed}, last {log.last_index()}; last received snapshot {received_snapshot}"
            )

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        if not entries:
            return
        indexes = [entry.index for entry in entries]
        first = self._state_machine_index.get(node.id, indexes[0] - 1) + 1
        if indexes != list(range(first, first + len(indexes))):
            self.fail(
                f"the state machine of node {node.id} is at index {first - 1}, but received the "
                f"entries {indexes}"
            )
        self._state_machine_index[node.id] = indexes[-1]


class SnapshotKeepsMatchingLog(Invariant):
    """A snapshot that covers a prefix of the log does not remove the entries after it.

    Raft paper, section 7. These entries may have been acknowledged, and the leader does not send
    them again. The check compares the log before and after the node processed a snapshot message,
    whether or not there were entries after the snapshot. Only a node that requested a snapshot may
    install one that matches its log, if there are no entries after it.
    """

    cites = "Raft paper §7"
    only_on_state_change = True

    def __init__(self) -> None:
        #: For each node that is processing a snapshot of a prefix of its log: the index of the
        #: snapshot, the first and last index of the log, and the previous pending snapshot.
        self._before: dict[int, tuple[int, int, int, Snapshot | None]] = {}

    def on_receive(self, node: NodeView, message: Message) -> None:
        if self._before:
            self._before.pop(node.id, None)
        core = node.raft
        if core is None or message.msg_type is not MessageType.SNAPSHOT or not message.snapshot:
            return
        log, metadata = core.raft_log, message.snapshot.metadata
        try:
            matches = log.term(metadata.index) == metadata.term
        except StorageError:
            return
        if core.pending_request_snapshot and metadata.index >= log.last_index():
            return
        if metadata.index < log.committed or matches:
            previous_log = (log.first_index(), log.last_index(), log.pending_snapshot())
            self._before[node.id] = (metadata.index, *previous_log)

    def on_step(self, node: NodeView) -> None:
        before = self._before.pop(node.id, None) if self._before else None
        core = node.raft
        if core is None or before is None:
            return
        index, first, last, pending = before
        log = core.raft_log
        installed = log.pending_snapshot()
        if installed is not None and installed is not pending and installed.metadata.index == index:
            self.fail(
                f"node {node.id} replaced its entries {first} to {last} by a snapshot of index "
                f"{index}, which matched its log: it now has entries {log.first_index()} to "
                f"{log.last_index()}"
            )


# -- linearizable reads ----------------------------------------------------------------------


class ReadIndexHasQuorum(Invariant):
    """A leader answers a read only after a quorum has confirmed that it is still the leader.

    Raft thesis 6.4: otherwise a leader that was replaced without knowing it could return old data.
    The check counts the nodes that responded to a heartbeat which was sent after the read request.
    It finds a violation immediately, even if no other leader committed a write in the meantime.
    With lease-based reads no confirmation is needed. The read index must not be lower than an
    index that any node had committed in this term or an earlier one at the time of the request.
    """

    cites = "Raft thesis 6.4"

    def __init__(self) -> None:
        #: By the node, its process and its term.
        self._leader_terms = defaultdict[tuple[int, int, int], _LeaderTerm](_LeaderTerm)
        self._event_number = 0
        #: The highest commit index that a node had in each term.
        self._committed: dict[int, int] = {}

    def on_receive(self, node: NodeView, message: Message) -> None:
        core, kind = node.raft, message.msg_type
        if core is None:
            return
        leader_term = self._leader_term(node, core)
        leader_term.has_lease = core.read_only.option is ReadOnlyOption.LEASE_BASED
        if kind is MessageType.HEARTBEAT_RESPONSE:
            # A response of an older term does not confirm this leader.
            if message.context and message.term == core.term:
                sent = leader_term.round_times.get(message.context, 0)
                leader_term.confirmed_rounds[message.from_] = max(
                    leader_term.confirmed_rounds.get(message.from_, 0), sent
                )
        elif kind is MessageType.READ_INDEX and message.from_ == INVALID_ID:
            self._event_number += 1
            earlier = [index for term, index in self._committed.items() if term <= core.term]
            request = (self._event_number, max([core.raft_log.committed, *earlier]))
            leader_term.pending_reads[message.entries[0].data] = request

    def on_send(self, node: NodeView, message: Message) -> None:
        core = node.raft
        if core is None or message.msg_type is not MessageType.HEARTBEAT or not message.context:
            return
        if message.term == core.term:
            self._event_number += 1
            self._leader_term(node, core).round_times.setdefault(
                message.context, self._event_number
            )

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        if core.raft_log.committed > self._committed.get(core.term, 0):
            self._committed[core.term] = core.raft_log.committed
        if not core.read_states:
            return
        leader_term = self._leader_term(node, core)
        for state in core.read_states:
            request = leader_term.pending_reads.pop(state.request_ctx, None)
            # A read state without a request was already checked in an earlier step.
            if request is not None:
                self._check(node, core, state, leader_term, request)

    def _check(
        self,
        node: NodeView,
        core: RaftCore,
        state: ReadState,
        leader_term: _LeaderTerm,
        request: tuple[int, int],
    ) -> None:
        request_time, committed = request
        if state.index < committed:
            self.fail(
                f"node {node.id} answered a read with index {state.index} in term {core.term}, but "
                f"the commit index was already {committed} when the read was requested"
            )
        if leader_term.has_lease:
            return
        confirmed = {i for i, sent in leader_term.confirmed_rounds.items() if sent > request_time}
        if not is_quorum(core.tracker.conf, {node.id, *confirmed}):
            self.fail(
                f"node {node.id} answered a read in term {core.term} without a quorum: after the "
                f"request, only {sorted(confirmed)} confirmed its leadership, of "
                f"{describe_configuration(core.tracker.conf)}"
            )

    def _leader_term(self, node: NodeView, core: RaftCore) -> _LeaderTerm:
        return self._leader_terms[node.id, node.start_count, core.term]


@dataclass(slots=True)
class _LeaderTerm:
    """The reads and heartbeats of one process in one term.

    Args:
        pending_reads: for each read the time of the request and the commit index at this time.
        round_times: for each heartbeat round the time at which it was first sent.
        confirmed_rounds: for each node the latest round to which it responded, as the time of that
            round.
        has_lease: whether the leader had a lease before the current step. A leader transfer can end
            the lease in the same step, after it was used for reads.

    Times are numbers of events, not seconds.
    """

    pending_reads: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    round_times: dict[bytes, int] = field(default_factory=dict)
    confirmed_rounds: dict[int, int] = field(default_factory=dict)
    has_lease: bool = False


class LeaseEndsWithTransfer(Invariant):
    """A leader does not use its lease for reads after it has started a leader transfer.

    Raft thesis 6.4.1: the target campaigns immediately, although the lease assumes that no election
    starts within an election timeout. If this holds, at most one leader has a lease, provided that
    the clocks run at the same rate and no node is frozen or disconnected for longer than an
    election timeout (see `ReadOnlyOption`).
    """

    cites = "Raft thesis 6.4.1"

    def __init__(self) -> None:
        self._transfers: dict[int, tuple[int, int, int]] = {}

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.TIMEOUT_NOW:
            self._transfers[node.id] = (node.start_count, message.term, message.to)

    def on_step(self, node: NodeView) -> None:
        transfer = self._transfers.get(node.id)
        core = node.raft
        if transfer is None or core is None:
            return
        if transfer[:2] != (node.start_count, core.term) or core.role is not Role.LEADER:
            del self._transfers[node.id]
        elif core.read_only.option is ReadOnlyOption.LEASE_BASED:
            self.fail(
                f"node {node.id} still uses its lease for reads in term {transfer[1]}, although it "
                f"has requested node {transfer[2]} to campaign"
            )


# -- state machines --------------------------------------------------------------------------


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
