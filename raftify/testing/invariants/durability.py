"""Invariants of durability: nodes rely only on data that would survive a crash.

They compare the state of a node with the durable view of its disk: the data that the disk would
still have after a power loss at this moment.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftify.core.progress import Configuration
from raftify.core.raw_node import describe_configuration
from raftify.core.types import Entry, HardState, Message, MessageType, Role
from raftify.errors import Compacted, Unavailable
from raftify.testing.invariants.base import (
    Invariant,
    LogInvariant,
    ObservedLogChange,
    describe_term,
    is_quorum,
    voter_sets,
)
from raftify.testing.simulation.observer import NodeView

_RESPONSES = frozenset({MessageType.APPEND_RESPONSE, MessageType.HEARTBEAT_RESPONSE})
_LEADER_MESSAGES = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})


class PersistedIsDurable(Invariant):
    """All entries up to `RaftLog.persisted` are durable on the node (Raft thesis 10.2.1).

    A leader counts itself towards a quorum up to this index, and a follower delivers committed
    entries up to it. The log may change while a write is in progress. An entry that was replaced in
    memory is not durable, even if the disk has another entry at its index. The check compares the
    terms at this index in memory and on the disk. If they match, all preceding entries match, too.
    """

    cites = "thesis 10.2.1"
    only_on_state_change = True

    def __init__(self) -> None:
        #: The state of each node at the last check. The check is skipped while it is unchanged.
        self._checked: dict[int, tuple[HardState, Entry | None, tuple[int, ...]]] = {}

    def on_start(self, node: NodeView) -> None:
        self.on_step(node)

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        log, disk = core.raft_log, node.disk
        unstable, written = log.unstable, disk.hard_state
        persisted, last = log.persisted, log.last_index()
        last_entry = unstable.entries[-1] if unstable.entries else None
        state = (node.start_count, persisted, last, unstable.offset, disk.snapshot_index)
        checked = self._checked.get(node.id)
        # Each write to the disk creates a new `hard_state` object.
        if (
            checked is not None
            and checked[0] is written
            and checked[1] is last_entry
            and checked[2] == state
        ):
            return
        self._checked[node.id] = (written, last_entry, state)
        if persisted > last:
            self.fail(
                f"node {node.id} considers its log durable up to index {persisted}, but it ends at "
                f"index {last}"
            )
        if persisted <= disk.snapshot_index or persisted < log.first_index() - 1:
            # The entry is covered by a snapshot on the disk, or by one that is being written.
            return
        term, durable_term = log.term(persisted), disk.term(persisted)
        if durable_term != term:
            self.fail(
                f"node {node.id} considers its log durable up to index {persisted} (term {term}), "
                f"but its disk has {describe_term(durable_term)} there and ends at index "
                f"{disk.last_index}"
            )


class CommittedEntriesAreDurable(Invariant):
    """A node that is not the leader delivers only committed entries that are durable on it.

    `Ready`, point 4. A leader may deliver entries earlier (`max_apply_unpersisted_log_limit`),
    because no other node can replace them. After it has lost leadership, it must not. The check
    uses the index up to which the core has delivered entries. The state machine receives them
    later, when they may already be durable.
    """

    cites = "Ready, point 4"
    only_on_state_change = True

    def __init__(self) -> None:
        #: For each node the last delivered index, and whether it was the leader then.
        self._delivered: dict[int, tuple[int, bool]] = {}

    def on_start(self, node: NodeView) -> None:
        self._delivered.pop(node.id, None)

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        log, disk, is_leader = core.raft_log, node.disk, core.role is Role.LEADER
        index = log.applied
        # A leader may step down because of a delivered entry, for example its own removal. It was
        # still the leader when it delivered the entry.
        before, was_leader = self._delivered.get(node.id, (0, False))
        self._delivered[node.id] = (index, is_leader)
        if index <= max(before, disk.snapshot_index) or is_leader or was_leader:
            return
        term, durable_term = log.term(index), disk.term(index)
        if term and durable_term != term:
            self.fail(
                f"node {node.id} delivered entry {index} (term {term}) although it is not the "
                f"leader and the entry is not durable: its disk has {describe_term(durable_term)} "
                f"there and ends at index {disk.last_index}"
            )


class SyncBeforeApply(Invariant):
    """A node applies only entries that are committed and durable on it.

    Raft paper, section 5.3; `Ready`, point 4; etcd-io/etcd#14370. With
    `max_apply_unpersisted_log_limit` a leader may apply an entry before it is durable on its own
    disk. The check looks only at the last entry of each batch.
    """

    cites = "Raft paper §5.3; Ready, point 4"

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        core = node.raft
        if core is None or not entries:
            return
        last, disk = entries[-1], node.disk
        if last.index > core.raft_log.committed:
            self.fail(
                f"node {node.id} applied entry {last.index}, but its commit index is "
                f"{core.raft_log.committed}"
            )
        if core.max_apply_unpersisted_log_limit or last.index <= disk.snapshot_index:
            return
        if disk.term(last.index) != last.term and last.index >= disk.first_index:
            self.fail(
                f"node {node.id} applied entry {last.index} (term {last.term}) before it was "
                f"durable: its disk has {describe_term(disk.term(last.index))} there"
            )


class SyncBeforeSend(Invariant):
    """Votes, acknowledged entries and a leader's term are durable before the message is sent.

    Raft paper, Figure 2 ("updated on stable storage before responding to RPCs"); thesis 3.8. The
    check compares each message with the durable view of the disk. If the disk is already in a later
    term, it may have another vote or log. That is correct, because the node will not act in the
    earlier term again.
    """

    cites = "Raft paper, Figure 2"

    def on_send(self, node: NodeView, message: Message) -> None:
        kind = message.msg_type
        if kind is MessageType.REQUEST_VOTE:
            self._check_vote(node, message.term, node.id, "requested votes")
        elif kind is MessageType.REQUEST_VOTE_RESPONSE and not message.reject:
            self._check_vote(node, message.term, message.to, f"voted for node {message.to}")
        elif kind is MessageType.APPEND_RESPONSE and not message.reject:
            self._check_append_response(node, message)
        elif kind in _LEADER_MESSAGES and node.disk.hard_state.term < message.term:
            self.fail(
                f"node {node.id} sent messages as leader of term {message.term}, but its disk has "
                f"term {node.disk.hard_state.term}: after a crash it could be elected again in "
                f"term {message.term}"
            )

    def _check_vote(self, node: NodeView, term: int, candidate: int, action: str) -> None:
        state = node.disk.hard_state
        if state.term < term or (state.term == term and state.vote != candidate):
            self.fail(
                f"node {node.id} {action} in term {term} before its vote was durable: its disk has "
                f"term {state.term} with a vote for node {state.vote}"
            )

    def _check_append_response(self, node: NodeView, message: Message) -> None:
        index, core, disk = message.index, node.raft, node.disk
        term = disk.hard_state.term
        if term < message.term:
            self.fail(
                f"node {node.id} acknowledged index {index} in term {message.term} before this "
                f"term was durable: its disk has term {term}"
            )
        if term > message.term or index <= disk.snapshot_index:
            return
        durable_term = disk.term(index) if index else 0
        expected_term = durable_term
        if core is not None and core.term == message.term:
            # The term is 0 if a snapshot that is still being written replaced the entry.
            expected_term = core.raft_log.term(index) or durable_term
        if durable_term is None or durable_term != expected_term:
            self.fail(
                f"node {node.id} acknowledged index {index} (term {expected_term}) in term "
                f"{message.term} before it was durable: its disk has "
                f"{describe_term(durable_term)} there and ends at index {disk.last_index}"
            )


class ReportedCommitIsDurable(LogInvariant):
    """A follower reports a commit index only if the membership up to this index is durable.

    Decision "Durable membership": the leader uses the `commit` field of responses to decide whether
    a quorum has persisted a removal. The removed node may then stop. If the others lost the removal
    in a crash, they would need its vote (etcd#10563). The check compares the reported commit index
    with the membership that would survive a crash.
    """

    cites = 'decision "Durable membership"; etcd#10563'

    def on_send(self, node: NodeView, message: Message) -> None:
        configurations = self.tracker.committed.configurations
        if (
            message.msg_type not in _RESPONSES
            or not message.commit
            or not configurations.last_index
        ):
            return
        index = configurations.index(configurations.position(message.commit))
        if index <= message.commit and node.disk.membership.index < index:
            self.fail(
                f"node {node.id} reported commit index {message.commit}, but the membership change "
                f"at index {index} is not durable: its disk has the membership of index "
                f"{node.disk.membership.index}"
            )


class SnapshotHasDurableMembership(LogInvariant):
    """The membership on a disk contains all changes up to the index of the snapshot on it.

    Raft thesis 5.1: a node that starts reads no entry up to its snapshot. After a crash, it would
    keep the old voters, which could form a second quorum.
    """

    cites = "Raft thesis 5.1"

    def on_configuration(self, node: NodeView) -> None:
        """Compare the stored membership with the last change that the stored snapshot covers."""
        configurations, disk = self.tracker.committed.configurations, node.disk
        if not configurations.last_index:
            return
        covered = disk.snapshot_index
        index = configurations.index(configurations.position(covered))
        if disk.membership.index < index <= covered:
            self.fail(
                f"node {node.id} has stored a snapshot at index {covered}, but not the membership "
                f"change at index {index}: its disk has the membership of index "
                f"{disk.membership.index}"
            )


class DurableOnQuorum(LogInvariant):
    """A committed entry is durable on a majority (Raft paper, section 5.3 and Figure 2).

    The check does not rely on messages or on the leader's bookkeeping, but reads the disks of all
    voters when a leader commits. A committed entry must survive a power loss of all nodes. Nodes
    with a lost disk (see `AllInvariants.ignore_node`) and nodes that are not observed count as if
    they had the entry.
    """

    cites = "Raft paper §5.3"

    def __init__(self) -> None:
        self._nodes: dict[int, NodeView] = {}
        self._conf: dict[int, Configuration] = {}

    def ignore_node(self, node_id: int) -> None:
        """Count the node as if it had every entry, because it may have persisted them earlier."""
        self._nodes.pop(node_id, None)

    def on_start(self, node: NodeView) -> None:
        self._nodes[node.id] = node
        super().on_start(node)

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        core = node.raft
        self._nodes[node.id] = node
        if core is None:
            return
        before = self._conf.get(node.id, core.tracker.conf)
        self._conf[node.id] = core.tracker.conf
        index = step.committed
        if core.role is not Role.LEADER or step.started or index <= step.committed_before:
            return
        term = step.log.term(index)
        if term is None:
            return
        confs = {before, core.tracker.conf, *self._configurations_of(step)}
        voters = frozenset[int]().union(*(half for conf in confs for half in voter_sets(conf)))
        holders = {voter for voter in voters if self._has(voter, index, term)}
        if not any(is_quorum(conf, holders) for conf in confs):
            self.fail(
                f"node {node.id} committed entry {index} (term {term}), which is durable only on "
                f"{sorted(holders)}, no quorum of {describe_configuration(core.tracker.conf)}"
            )

    def _configurations_of(self, step: ObservedLogChange) -> list[Configuration]:
        """Return the configurations that were active at any time during `step`."""
        known = self.tracker.committed.configurations
        if step.committed > known.last_index:
            return []
        first, last = known.position(step.committed_before), known.position(step.committed)
        return known.sequence[first : last + 1]

    def _has(self, node_id: int, index: int, term: int) -> bool:
        node = self._nodes.get(node_id)
        if node is None:
            return True
        disk = node.disk
        return disk.snapshot_index >= index or disk.term(index) == term


class AckedEntriesAreKept(LogInvariant):
    """A follower keeps acknowledged entries until there is a leader of a later term.

    Raft paper, sections 5.3 and 7: neither delayed or duplicate messages nor a restart may remove
    them. A snapshot that covers only a part of the log keeps the entries after it. The leader
    relies on this and does not send these entries again.
    """

    cites = "Raft paper §5.3, §7"

    def __init__(self) -> None:
        #: For each node the last term in which it acknowledged entries, and the highest index.
        self._acked: dict[int, tuple[int, int]] = {}

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.APPEND_RESPONSE and not message.reject:
            acked = (message.term, message.index)
            self._acked[node.id] = max(self._acked.get(node.id, acked), acked)

    def on_log(self, node: NodeView, step: ObservedLogChange) -> None:
        core = node.raft
        term, index = self._acked.get(node.id, (0, 0))
        if core is not None and core.term == term and step.log.last < index:
            self.fail(
                f"node {node.id} acknowledged index {index} in term {term}, but its log ends at "
                f"index {step.log.last} in the same term"
            )


class AckMatchesLeaderLog(LogInvariant):
    """A follower acknowledges only entries that match the leader's log (Raft paper, section 5.3).

    The leader assumes that a follower's log equals its own up to the acknowledged index. The check
    compares the terms at this index in both logs when the response is sent. If they are equal, all
    preceding entries are equal, too (see `LogMatching`). This finds a wrong response immediately,
    even if the missing entry is never committed. Responses to a node that is no longer leader of
    the term are not checked, because it ignores them.
    """

    cites = "Raft paper §5.3"

    def __init__(self) -> None:
        self._ignored_nodes: set[int] = set()

    def ignore_node(self, node_id: int) -> None:
        self._ignored_nodes.add(node_id)

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is not MessageType.APPEND_RESPONSE or message.reject:
            return
        core, index = node.raft, message.index
        leader = None if message.to in self._ignored_nodes else self.tracker.log_of(message.to)
        if core is None or core.term != message.term or leader is None:
            return
        if leader.leader_term != message.term or index < leader.first - 1:
            return
        try:
            term = core.raft_log.term(index) or node.disk.term(index)
        except (Compacted, Unavailable):
            return
        if term and leader.term(index) != term:
            self.fail(
                f"node {node.id} acknowledged index {index} (term {term}) to node {message.to}, "
                f"the leader of term {message.term}, whose log has "
                f"{describe_term(leader.term(index))} there and ends at index {leader.last}"
            )


class MatchIndexWasAcked(Invariant):
    """A leader's match index of a follower was acknowledged by this follower in the same term.

    Raft paper, Figure 2: matchIndex is 0 after each election. The follower may have lost entries
    that it acknowledged in an earlier term to another leader, and a replaced follower has no
    entries. The check finds a wrong match index immediately, even if no entry is committed because
    of it.
    """

    cites = "Raft paper, Figure 2"
    only_on_state_change = True

    def __init__(self) -> None:
        #: The acknowledged index, by the leader, its process, its term, and the follower.
        self._acked: dict[tuple[int, int, int, int], int] = {}

    def on_receive(self, node: NodeView, message: Message) -> None:
        core = node.raft
        if core is None or message.msg_type is not MessageType.APPEND_RESPONSE:
            return
        if message.term != core.term:
            return
        index = message.index
        if message.reject:
            # A follower that requests a snapshot also reports how far its log matches.
            index = message.reject_hint if message.request_snapshot else 0
        key = (node.id, node.start_count, core.term, message.from_)
        self._acked[key] = max(self._acked.get(key, 0), index)

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None or core.role is not Role.LEADER:
            return
        for node_id, progress in core.tracker.progress.items():
            acked = self._acked.get((node.id, node.start_count, core.term, node_id), 0)
            if node_id != node.id and progress.matched > acked:
                self.fail(
                    f"node {node.id}, leader of term {core.term}, has match index "
                    f"{progress.matched} for node {node_id}, which acknowledged only index "
                    f"{acked} in this term"
                )


class NextIndexIsAfterMatchIndex(Invariant):
    """A leader sends a follower only entries after its match index (Raft paper, Figure 2).

    The leader may have compacted earlier entries, and would send a complete snapshot instead. The
    check runs after each append response, because only these can decrease the next index.
    """

    cites = "Raft paper, Figure 2"

    def __init__(self) -> None:
        #: For each node the sender of the append response that it is processing.
        self._sender: dict[int, int] = {}

    def on_receive(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.APPEND_RESPONSE:
            self._sender[node.id] = message.from_

    def on_step(self, node: NodeView) -> None:
        sender = self._sender.pop(node.id, None) if self._sender else None
        core = node.raft
        if sender is None or core is None or core.role is not Role.LEADER:
            return
        progress = core.tracker.get(sender)
        if progress is not None and progress.next_idx <= progress.matched:
            self.fail(
                f"node {node.id}, leader of term {core.term}, would send entry {progress.next_idx} "
                f"to node {sender}, which has all entries up to {progress.matched}"
            )
