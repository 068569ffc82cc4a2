"""Random runs of the core without the runtime: every method of `RawNode`, and every option.

The runtime uses only one of the ways to drive a RawNode, and its network keeps most messages in
order. These runs deliver messages in any order, and check the invariants after each call.
`make sim KIND=core SEEDS=10000` executes many runs; the arguments are those of `make sim`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from random import Random

from raftify.core.config import ReadOnlyOption
from raftify.core.raft_core import RaftCore
from raftify.core.raw_node import RawNode, SnapshotStatus
from raftify.core.ready import Ready
from raftify.core.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
    Role,
    Snapshot,
    SnapshotMetadata,
)
from raftify.errors import ConfChangeRejected, MalformedMessage, Rejected
from raftify.node.loop.conf_changes import decode_change
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import (
    draw_node_config,
    draw_run_config,
)
from raftify.testing.fault_injection.runner import RunReport
from raftify.testing.invariants import ALL, AllInvariants
from raftify.testing.invariants.base import is_conf_change
from raftify.testing.invariants.durability import (
    ReportedCommitIsDurable,
    SnapshotHasDurableMembership,
)
from raftify.testing.simulation.observer import Trace
from tests.robustness.simulation.core.core_log import DurableLog, StoredLog

#: Number of random events, and of rounds in which the cluster must recover after them.
_EVENTS, _MAX_ROUNDS = 4000, 3000
#: The oldest messages are lost if there are more.
_MAX_MESSAGES = 100
#: They check the stored membership, which only the runtime has (decision "Durable membership").
_RUNTIME_INVARIANTS = (ReportedCommitIsDurable, SnapshotHasDurableMembership)


class CoreNode:
    """A RawNode and its driver. Implements `NodeView`.

    `stored` has the data that the core reads, and `disk` the part of it that survives a crash. The
    state machine consists of the applied index, and restarts from the latest snapshot.
    """

    def __init__(self, run: CoreRun, node_id: int) -> None:
        self._run = run
        self._random = run.random
        self.id = node_id
        self.name = f"n{node_id}"
        self.running = True
        self.start_count = 0
        self.applied = 0
        #: True while the state machine applies no entries.
        self.is_stalled = False
        self._transfer_ticks = 0
        self.disk = DurableLog(StoredLog())
        self.start()

    @property
    def raft(self) -> RaftCore:
        return self.raw.raft

    def start(self) -> None:
        """Start or restart the node. Writes that are not durable are lost."""
        self.start_count += 1
        self.stored = self.disk.log.copy()
        previous, self.applied = self.applied, self.stored.latest.metadata.index
        if self.applied and self.start_count % 2:
            self._resume(min(previous, self.stored.initial_state().hard_state.commit))
        self._in_flight: deque[Ready] = deque()
        self._to_apply: deque[Entry] = deque()
        self._started_snapshot = Snapshot()
        config = draw_node_config(self._random, self._run.config).raft_config
        # A node refuses False for these two options, and lease-based reads.
        config = replace(
            config, pre_vote=self._random.random() < 0.8, check_quorum=self._random.random() < 0.8
        )
        if self._run.config.core_has_lease:
            config = replace(config, check_quorum=True, read_only_option=ReadOnlyOption.LEASE_BASED)
        config = replace(
            config,
            skip_bcast_commit=self._random.random() < 0.3,  # a node always turns it on
            # A node rejects these two options.
            max_apply_unpersisted_log_limit=self._random.choice([0, 0, 0, 100]),
            disable_proposal_forwarding=self._random.random() < 0.2,
            id=self.id if self.applied else 99,
            applied=self.applied,
        )
        self.raw = RawNode(config, self.stored, random=self._random)
        if not self.applied:
            self.raw.assign_id(self.id)
        self._run.invariants.on_start(self)
        if self.applied:
            self._run.invariants.on_restore(self, self.applied)

    def _resume(self, index: int) -> None:
        """Keep the state up to `index`, like a state machine on a disk.

        This driver stores the membership only in snapshots, so it must apply each change again.
        """
        while self.applied < index:
            (entry,) = self.stored.entries(self.applied + 1, self.applied + 2)
            if entry.entry_type is not EntryType.NORMAL:
                break
            self.applied += 1

    def call(self, method: Callable[[], object]) -> None:
        """Call a method of the core that may reject the request, and check the invariants."""
        core, was_follower = self.raft, self.raft.role is Role.FOLLOWER
        committed = core.raft_log.committed
        transferee, last_index, sent = core.lead_transferee, self.raw.last_index, len(core.msgs)
        try:
            method()
        except (Rejected, MalformedMessage) as error:
            self._run.rejected[type(error).__name__] += 1
        self._run.invariants.on_step(self)
        if was_follower and core.role is not Role.FOLLOWER:
            self._check_campaign(committed)
        if core.lead_transferee != transferee:
            self._transfer_ticks = 0
        if core.lead_transferee is not None:
            self._transfer_ticks += method == self.raw.tick
            self._check_transfer(self._run.nodes[core.lead_transferee], last_index, sent)

    def _check_campaign(self, committed: int) -> None:
        """With an old membership, a candidate could win without a quorum of the current one."""
        first_index = self.raft.raft_log.first_index()  # a snapshot replaces the earlier entries
        entries = self._run.invariants.tracker.committed.by_index
        for index in range(max(self.applied + 1, first_index), committed + 1):
            if is_conf_change(entries[index].entry):
                raise CheckFailed(f"{self.name} campaigns before it has applied {index}")

    def _check_transfer(self, target: CoreNode, last_index: int, sent: int) -> None:
        """Check thesis section 3.10 after a call that began with this index and these messages."""
        core = self.raft
        if self.raw.last_index > last_index:
            raise CheckFailed(f"{self.name} has appended an entry during a leader transfer")
        if self._transfer_ticks >= core.election_timeout:
            raise CheckFailed(f"{self.name} has not aborted a transfer after its timeout")
        is_behind = target.raw.term <= core.term and target.raw.last_index < last_index
        if is_behind and any(m.msg_type is MessageType.TIMEOUT_NOW for m in core.msgs[sent:]):
            raise CheckFailed(f"{self.name} lets {target.name} campaign without all entries")

    def step(self, message: Message) -> None:
        self._run.invariants.on_receive(self, message)
        # The core takes ownership of the list.
        self.call(partial(self.raw.step, replace(message, entries=list(message.entries))))

    def read(self, context: bytes) -> None:
        if self.raft.role is Role.LEADER:
            # Otherwise the leader confirms the read, and the invariant checks only this node.
            request = Message(MessageType.READ_INDEX, to=self.id, entries=[Entry(data=context)])
            self._run.invariants.on_receive(self, request)
        self.call(partial(self.raw.read_index, context))

    # -- Readies ----------------------------------------------------------------------------

    def process_ready(self) -> None:
        """Write one Ready, and complete it in one of the three possible ways."""
        if not self.raw.has_ready():
            return
        ready = self.raw.ready()
        self._run.send(self, ready.messages)
        self.stored.write(ready)
        if not ready.snapshot.is_empty():
            self._to_apply.clear()
        self._to_apply += ready.committed_entries
        self._in_flight.append(ready)
        if self._random.random() < 0.5:
            self.raw.advance_append_async(ready)
            self._run.invariants.on_step(self)
            return
        persisted = self._write_to_disk(len(self._in_flight))
        if self._random.random() < 0.5 and ready.snapshot.is_empty() and not self.is_stalled:
            self._apply_entries(len(self._to_apply))
            light = self.raw.advance(ready)
        else:
            light = self.raw.advance_append(ready)
        self._run.send(self, light.messages)
        self._to_apply += light.committed_entries
        self._complete(persisted)

    def persist(self, count: int) -> None:
        """Make the oldest `count` writes durable."""
        persisted = self._write_to_disk(min(count, len(self._in_flight)))
        if persisted:
            self.raw.on_persist_ready(persisted[-1].number)
            self._complete(persisted)

    def _write_to_disk(self, count: int) -> list[Ready]:
        persisted = [self._in_flight.popleft() for _ in range(count)]
        for ready in persisted:
            self.disk.log.write(ready)
        return persisted

    def _complete(self, persisted: Iterable[Ready]) -> None:
        """Restore snapshots that are durable now, and send the messages that waited for it."""
        for ready in persisted:
            if not ready.snapshot.is_empty():
                self.applied = ready.snapshot.metadata.index
                self._run.invariants.on_restore(self, self.applied)
                self.raw.advance_apply_to(self.applied)
            self._run.send(self, ready.persisted_messages)
        self._run.invariants.on_step(self)

    def apply(self, count: int) -> None:
        """Apply the next `count` committed entries, and report it to the core."""
        if self._can_apply():
            if any(entry.entry_type is not EntryType.NORMAL for entry in self._to_apply):
                self.persist(len(self._in_flight))
            self._apply_entries(min(count, len(self._to_apply)))
            if self._to_apply:
                self.raw.advance_apply_to(self.applied)
            else:
                self.raw.advance_apply()
            self._run.invariants.on_step(self)

    def _can_apply(self) -> bool:
        return bool(self._to_apply) and not self.is_stalled

    def _apply_entries(self, count: int) -> None:
        for _ in range(count):
            entry = self._to_apply.popleft()
            if entry.entry_type is not EntryType.NORMAL:
                # After a crash, the node must not lead with the previous membership (decision
                # "Durable membership").
                self.disk.log.set_hard_state(replace(self.disk.hard_state, commit=entry.index))
                try:
                    self.raw.apply_conf_change(decode_change(entry))
                except ConfChangeRejected:
                    self._run.rejected["applied membership change"] += 1
            self._run.invariants.on_apply(self, [entry], [b""])
            self.applied = entry.index

    def take_snapshot(self) -> None:
        """Store the snapshot that was started before, and start another one.

        The state machine can apply further entries between the two calls.
        """
        durable, started = self.disk.log, self._started_snapshot
        if durable.latest.metadata.index < started.metadata.index:
            self.stored.latest = durable.latest = started
        if durable.latest.metadata.index < self.applied <= durable.last_index():
            conf_state = self.raft.tracker.conf.to_conf_state()
            metadata = SnapshotMetadata(conf_state, self.applied, durable.term(self.applied))
            self._started_snapshot = Snapshot(metadata=metadata)
        self._run.invariants.on_step(self)

    def compact(self, keep: int) -> None:
        """Remove the entries up to the latest snapshot, except the last `keep` ones."""
        index = self.disk.log.latest.metadata.index - keep
        for log in (self.stored, self.disk.log):
            log.compact(index)
        self._run.invariants.on_step(self)

    def catch_up(self) -> None:
        """Complete all pending work of the driver."""
        while self.raw.has_ready() or self._in_flight or self._can_apply():
            self.process_ready()
            self.persist(len(self._in_flight))
            self.apply(len(self._to_apply))
        if self.stored.snapshot_missing:
            self.stored.snapshot_missing = False
            self.take_snapshot()
        if self._run.compacts_always:
            self.take_snapshot()
            self.compact(0)


class CoreRun:
    """One run. `seed` determines the cluster, its settings and all events."""

    def __init__(self, seed: int) -> None:
        self.random = Random(f"core/{seed}")
        self.config = draw_run_config(f"core/{seed}")
        self.invariants = AllInvariants(kind for kind in ALL if kind not in _RUNTIME_INVARIANTS)
        self.messages: deque[Message] = deque()
        self.rejected: Counter[str] = Counter()
        self.events: Counter[str] = Counter()
        self._blocked: set[tuple[int, int]] = set()
        self._slow = {MessageType.SNAPSHOT}
        self.compacts_always = self.random.random() < 0.5
        self._number = 0
        voters = tuple(range(1, self.random.choice((1, 2, 3, 3, 3, 4, 5)) + 1))
        self.nodes = {i: CoreNode(self, i) for i in range(1, len(voters) + 3)}
        first = Snapshot(b"", SnapshotMetadata(ConfState(voters), 1, 1))
        for i in voters:
            self.nodes[i].call(partial(self.nodes[i].raw.bootstrap, first))
            self.nodes[i].catch_up()

    def run(self) -> None:
        """Execute random events. Then all members must agree within a limited time."""
        random = self.random
        events = [event for event in _EVENTS_OF_NODES if random.random() < 0.7]
        for _ in range(_EVENTS):
            node = self._pick_node()
            if self.messages and random.random() < 0.6:
                node = self.nodes[self._deliver(int(len(self.messages) * random.random() ** 3))]
            if random.random() < 0.9 or not events:
                random.choice(_DRIVER_EVENTS)(self, node)
            else:
                event, node = random.choice(events), self._pick_node()
                self.events[event.__name__.strip("_")] += 1
                event(self, node)
        self._recover()

    def _pick_node(self) -> CoreNode:
        """Return a random node that has a log, often a leader."""
        nodes = [node for node in self.nodes.values() if node.stored.last_index()]
        leaders = [node for node in nodes if node.raft.role is Role.LEADER]
        return self.random.choice(leaders if leaders and self.random.random() < 0.4 else nodes)

    # -- the network ------------------------------------------------------------------------

    def send(self, node: CoreNode, messages: list[Message]) -> None:
        for message in messages:
            self.invariants.on_send(node, message)
            self.messages.append(message)
        while len(self.messages) > _MAX_MESSAGES:
            self._lose(self.messages.popleft())

    def _deliver(self, position: int, *, faults: bool = True) -> int:
        """Deliver the message at `position`, and return the receiver's id.

        With `faults`, it can be lost or repeated.
        """
        message, chance = self.messages[position], self.random.random() if faults else 1.0
        if message.msg_type in self._slow and chance > 0.2 and faults:
            return message.to
        if chance > 0.1:
            del self.messages[position]
        if 0.1 < chance < 0.13 or (message.from_, message.to) in self._blocked:
            self._lose(message)
            return message.to
        self.nodes[message.to].step(message)
        if message.msg_type is MessageType.SNAPSHOT and chance > 0.1:
            self._report(message, SnapshotStatus.FINISH)
        return message.to

    def _lose(self, message: Message) -> None:
        if message.msg_type is MessageType.SNAPSHOT:
            self._report(message, SnapshotStatus.FAILURE)

    def _report(self, message: Message, status: SnapshotStatus) -> None:
        sender = self.nodes[message.from_]
        sender.call(partial(sender.raw.report_snapshot, message.to, status))

    # -- events of the driver ---------------------------------------------------------------

    def _tick(self, node: CoreNode) -> None:
        for _ in range(self.random.choice((1, 1, 1, 1, 1, 1, 20))):
            node.call(node.raw.tick)

    def _process_ready(self, node: CoreNode) -> None:
        node.process_ready()

    def _catch_up(self, node: CoreNode) -> None:
        node.catch_up()

    def _persist(self, node: CoreNode) -> None:
        node.persist(self.random.randint(1, 3))

    def _apply(self, node: CoreNode) -> None:
        node.apply(self.random.randint(1, 5))

    # -- requests and faults ----------------------------------------------------------------

    def _crash(self, node: CoreNode) -> None:
        node.start()

    def _change_network(self, _node: CoreNode) -> None:
        """Block some links, or none. Delay all messages of one type."""
        self._slow = {MessageType.SNAPSHOT, self.random.choice(_SLOW_TYPES)}
        rate = self.random.choice((0.0, 0.0, 0.0, 0.2, 0.5))
        self._blocked = {
            (i, j) for i in self.nodes for j in self.nodes if self.random.random() < rate
        }

    def _stall_state_machines(self, _node: CoreNode) -> None:
        """Stall the state machines of some followers, or of none."""
        rate = self.random.choice((0.0, 0.5, 1.0))
        for node in self.nodes.values():
            node.is_stalled = self.random.random() < rate and node.raft.role is not Role.LEADER

    def _take_snapshot(self, node: CoreNode) -> None:
        node.take_snapshot()

    def _compact(self, node: CoreNode) -> None:
        if self.random.random() < 0.5:
            node.take_snapshot()
        node.compact(self.random.choice((0, 0, 3)))

    def _fetch_entries(self, node: CoreNode) -> None:
        node.stored.is_loading = not node.stored.is_loading
        if not node.stored.is_loading:
            node.call(node.raw.on_entries_fetched)

    def _data(self) -> bytes:
        self._number += 1
        return b"%d" % self._number * self.random.choice((1, 1, 100))

    def _propose(self, node: CoreNode) -> None:
        node.call(partial(node.raw.propose, b"", self._data()))

    def _propose_batch(self, node: CoreNode) -> None:
        entries = [Entry(data=self._data()) for _ in range(self.random.randint(1, 9))]
        node.call(partial(node.raw.propose_batch, entries))

    def _read(self, node: CoreNode) -> None:
        node.read(self._data())

    def _change_membership(self, node: CoreNode) -> None:
        random, ids = self.random, list(self.nodes)
        singles = [
            ConfChangeSingle(random.choice(list(ConfChangeType)), i)
            for i in random.sample(ids, random.choice((0, 1, 1, 2, 3)))
        ]
        change: ConfChange | ConfChangeV2
        if len(singles) == 1 and random.random() < 0.5:
            change = ConfChange(change_type=singles[0].change_type, node_id=singles[0].node_id)
        else:
            transition = random.choice(list(ConfChangeTransition)) if singles else _AUTO
            change = ConfChangeV2(transition, tuple(singles))
        node.call(partial(node.raw.propose_conf_change, b"", change))

    def _lead(self, node: CoreNode) -> None:
        """Call one of the methods that change or confirm the leader."""
        raw = node.raw
        if raw.why_cannot_campaign() is None or raw.raft.role is Role.LEADER:
            calls = raw.campaign, raw.step_down, raw.ping, raw.broadcast_commit
            node.call(self.random.choice(calls))

    def _transfer_leader(self, node: CoreNode) -> None:
        voters = sorted(node.raft.tracker.conf.voters.ids())
        node.call(partial(node.raw.transfer_leader, self.random.choice([*self.nodes, *voters * 3])))

    def _request_snapshot(self, node: CoreNode) -> None:
        node.call(node.raw.request_snapshot)

    def _report_unreachable(self, node: CoreNode) -> None:
        node.call(partial(node.raw.report_unreachable, self.random.choice(list(self.nodes))))

    def _suspect_leader(self, node: CoreNode) -> None:
        """The leader can be healthy, so many of these suspicions are false."""
        node.call(partial(node.raw.suspect_leader, elect=self.random.random() < 0.8))

    def _change_settings(self, node: CoreNode) -> None:
        raw, random = node.raw, self.random
        random.choice((
            partial(raw.set_priority, random.randint(0, 3)),
            partial(raw.set_batch_append, batch_append=random.random() < 0.5),
            partial(raw.skip_bcast_commit, skip=random.random() < 0.5),
            partial(
                raw.adjust_max_inflight_msgs, random.choice(list(self.nodes)), random.randint(0, 3)
            ),
        ))()  # fmt: skip
        node.call(partial(raw.send_appends, random.choice(list(self.nodes))))

    def _change_commit_groups(self, node: CoreNode) -> None:
        raw, random = node.raw, self.random
        groups = {i: random.randint(1, 2) for i in self.nodes}
        node.call(partial(raw.enable_group_commit, enable=random.random() < 0.7))
        node.call(
            random.choice((partial(raw.assign_commit_groups, groups), raw.clear_commit_group))
        )
        node.call(raw.check_group_commit_consistent)

    def _inspect(self, node: CoreNode) -> None:
        """Compare the methods that only read with the state of the core."""
        raw, log = node.raw, node.raft.raft_log
        assert raw.store() is node.stored
        assert raw.snap() is log.unstable.snapshot
        assert raw.status().hs == node.raft.hard_state()
        assert raw.match_term(raw.last_index, log.last_term())
        assert raw.is_member(node.id) == (raw.progress(node.id) is not None)
        assert raw.has_quorum(self.nodes)

    # -- recovery ---------------------------------------------------------------------------

    def _recover(self) -> None:
        """End all faults. All members must then have the same committed log.

        Raises:
            CheckFailed: they do not agree after `_MAX_ROUNDS` rounds.
        """
        self._blocked.clear()
        for node in self.nodes.values():
            node.stored.is_loading = node.is_stalled = False
            node.call(node.raw.on_entries_fetched)
            node.call(partial(node.raw.enable_group_commit, enable=False))
            for other in self.nodes:
                node.raw.adjust_max_inflight_msgs(other, 8)
        for _ in range(_MAX_ROUNDS):
            members = self._members()
            for node in self.nodes.values():
                if node.id in members or _has_lease(node.raft):
                    node.call(node.raw.tick)
                node.catch_up()
            for _ in range(len(self.messages)):
                self._deliver(0, faults=False)
            if self._agree(members):
                return
        states = "; ".join(f"{node.name} {node.raft.raft_log}" for node in self.nodes.values())
        raise CheckFailed(f"the members do not agree after the last fault: {states}")

    def _members(self) -> set[int]:
        last = max(self.nodes.values(), key=lambda node: node.applied)
        conf = last.raft.tracker.conf
        return {*conf.voters.ids(), *conf.learners}

    def _agree(self, members: set[int]) -> bool:
        """Return True if all members have the same log, which is committed. Remove obstacles."""
        cores = [self.nodes[i].raft for i in members]
        leaders = [node for node in self.nodes.values() if node.raft.role is Role.LEADER]
        for leader in leaders:
            if leader.raft.tracker.conf.is_joint:
                leader.call(partial(leader.raw.propose_conf_change, b"", ConfChangeV2()))
                return False
        ends = {(core.raft_log.last_index(), core.raft_log.last_term()) for core in cores}
        is_committed = all(core.raft_log.committed == core.raft_log.last_index() for core in cores)
        return bool(leaders) and len(ends) == 1 and is_committed


def _has_lease(core: RaftCore) -> bool:
    """Return True if a removed node may still ignore the vote requests of the members."""
    return core.leader_id != 0 and core.election_elapsed < core.election_timeout


#: Some of them are slow at times, so that the leader knows less or more than its followers.
_SLOW_TYPES = (
    MessageType.APPEND, MessageType.APPEND_RESPONSE, MessageType.APPEND_RESPONSE,
    MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESPONSE, MessageType.REQUEST_VOTE_RESPONSE,
)  # fmt: skip
_AUTO = ConfChangeTransition.AUTO
_Event = Callable[[CoreRun, CoreNode], None]
_DRIVER_EVENTS: tuple[_Event, ...] = (
    CoreRun._tick, CoreRun._process_ready, CoreRun._process_ready, CoreRun._persist, CoreRun._apply,
    *[CoreRun._catch_up] * 5,
)  # fmt: skip
_EVENTS_OF_NODES: tuple[_Event, ...] = (
    CoreRun._crash, CoreRun._change_network, CoreRun._take_snapshot, *[CoreRun._compact] * 2,
    CoreRun._fetch_entries, CoreRun._propose, *[CoreRun._propose_batch] * 6, CoreRun._read,
    CoreRun._change_membership, CoreRun._lead, *[CoreRun._request_snapshot] * 3,
    CoreRun._report_unreachable, CoreRun._change_settings, CoreRun._change_commit_groups,
    CoreRun._inspect, CoreRun._transfer_leader, CoreRun._stall_state_machines,
    CoreRun._suspect_leader,
)  # fmt: skip


def run_seed(seed: int, *, trace: Trace | None = None) -> RunReport:
    """Execute the run of `seed` and return its report."""
    run = CoreRun(seed)
    run.run()
    committed = run.invariants.tracker.committed.last
    return RunReport(
        seed, steps=_EVENTS, size=len(run.nodes), operations=Counter(ok=committed),
        faults=run.events, skipped=run.rejected,
    )  # fmt: skip
