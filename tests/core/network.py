"""A cluster in one process: nodes with a MemoryStorage, and a network that can drop messages.

There are no sleeps. Messages are delivered until there are no more.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from raftify.core.confchange_codec import decode_conf_change, decode_conf_change_v2
from raftify.core.config import RaftConfig
from raftify.core.raft_core import RaftCore
from raftify.core.raft_log import RaftLog
from raftify.core.raw_node import RawNode, SnapshotStatus
from raftify.core.ready import LightReady, Ready
from raftify.core.types import (
    NO_LIMIT,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    ReadState,
    Role,
    Snapshot,
    SnapshotMetadata,
)
from raftify.errors import Rejected
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import config, initial_storage

#: Returns False for messages to drop.
Filter = Callable[[Message], bool]


def storage_with_log(
    voters: Sequence[int], terms: Iterable[int], *, term: int = 0, vote: int = 0, commit: int = 0
) -> MemoryStorage:
    """Return a storage whose log starts at index 1, with entries of these terms."""
    storage = MemoryStorage.new_with_conf_state(voters)
    log = [Entry(term=entry_term, index=i) for i, entry_term in enumerate(terms, 1)]
    storage.append(log)
    storage.set_hardstate(
        HardState(term=max(term, log[-1].term if log else 0), vote=vote, commit=commit)
    )
    return storage


class Node:
    """A RawNode and its driver, which persists and applies everything immediately.

    `applied` has the data of all applied entries, and `reads` the confirmed reads.
    """

    def __init__(self, settings: RaftConfig, storage: MemoryStorage, seed: int = 0) -> None:
        self.settings = settings
        self.storage = storage
        self.seed = seed
        self.applied: list[bytes] = []
        self.reads: list[ReadState] = []
        self.dropped_reads: list[bytes] = []
        self.snapshots: list[Snapshot] = []
        self.raw = RawNode(settings, storage, random=random.Random(settings.id + 1000 * seed))

    @property
    def raft(self) -> RaftCore:
        """The core, with the name that raft-rs uses."""
        return self.raw.raft

    def restart(self, **changed: Any) -> None:
        """Restart from the storage with an empty state machine."""
        self.applied = []
        settings = replace(self.settings, **{"applied": 0, **changed})
        self.raw = RawNode(settings, self.storage, random=random.Random(settings.id + self.seed))

    def process(self) -> list[Message]:
        """Process all Readies, and return the messages to send."""
        sent: list[Message] = []
        while self.raw.has_ready():
            ready = self.raw.ready()
            self.persist_ready(ready)
            sent += ready.messages + ready.persisted_messages
            self.reads += ready.read_states
            self.dropped_reads += ready.dropped_reads
            self.apply(ready)
            light = self.raw.advance_append(ready)
            sent += light.messages
            self.apply(light)
            self.raw.advance_apply()
        return sent

    def persist_ready(self, ready: Ready) -> None:
        """Write a Ready to the storage."""
        if not ready.snapshot.is_empty():
            self.storage.apply_snapshot(ready.snapshot)
            self.snapshots.append(ready.snapshot)
        self.storage.append(ready.entries)
        if ready.hs is not None:
            self.storage.set_hardstate(ready.hs)

    def apply(self, ready: Ready | LightReady) -> None:
        """Apply committed entries, including membership changes."""
        for entry in ready.committed_entries:
            if entry.entry_type is EntryType.NORMAL:
                if entry.data:
                    self.applied.append(entry.data)
            elif entry.entry_type is EntryType.CONF_CHANGE:
                change = decode_conf_change(entry.data)
                self.storage.set_conf_state(self.raw.apply_conf_change(change))
            else:
                change_v2 = decode_conf_change_v2(entry.data)
                self.storage.set_conf_state(self.raw.apply_conf_change(change_v2))
        if ready.committed_entries:
            hard_state = self.storage.initial_state().hard_state
            hard_state.commit = max(hard_state.commit, ready.committed_entries[-1].index)
            self.storage.set_hardstate(hard_state)

    def terms(self) -> list[int]:
        """Return the terms of all entries in the log."""
        return [entry.term for entry in all_entries(self.raft.raft_log)]


class Network:
    """Nodes and the messages between them.

    `cut`, `drop`, `isolate`, `ignore` and `filter` affect later messages until `recover`. `log` has
    all delivered messages.
    """

    def __init__(self, nodes: Iterable[Node]) -> None:
        self.nodes = {node.raft.id: node for node in nodes}
        self.log: list[Message] = []
        self._cut: set[tuple[int, int]] = set()
        self._ignored: set[MessageType] = set()
        self._filters: list[Filter] = []

    @classmethod
    def of(cls, voters: Sequence[int], learners: Sequence[int] = (), **settings: Any) -> Network:
        """Return a new cluster with these members."""
        members = [*voters, *learners]
        return cls(Node(config(i, **settings), initial_storage(voters, learners)) for i in members)

    def __getitem__(self, node_id: int) -> Node:
        return self.nodes[node_id]

    def raft(self, node_id: int) -> RaftCore:
        """Return a node's core."""
        return self.nodes[node_id].raft

    # -- network faults -----------------------------------------------------------------------

    def cut(self, node_id: int, other: int) -> None:
        """Drop all messages between two nodes."""
        self._cut |= {(node_id, other), (other, node_id)}

    def drop(self, from_: int, to: int) -> None:
        """Drop all messages in one direction."""
        self._cut.add((from_, to))

    def isolate(self, *group: int) -> None:
        """Drop all messages between `group` and the other nodes."""
        for inside in group:
            for outside in self.nodes.keys() - set(group):
                self.cut(inside, outside)

    def ignore(self, *types: MessageType) -> None:
        """Drop all messages of these types."""
        self._ignored.update(types)

    def filter(self, keep: Filter) -> None:
        """Drop all messages for which `keep` returns False."""
        self._filters.append(keep)

    def recover(self) -> None:
        """Stop dropping messages."""
        self._cut.clear()
        self._ignored.clear()
        self._filters.clear()

    def _passes(self, message: Message) -> bool:
        return (
            message.to in self.nodes
            and (message.from_, message.to) not in self._cut
            and message.msg_type not in self._ignored
            and all(keep(message) for keep in self._filters)
        )

    # -- delivery -----------------------------------------------------------------------------

    def collect(self) -> list[Message]:
        """Process the Readies of all nodes, and return the messages that are not dropped."""
        sent = [message for node in self.nodes.values() for message in node.process()]
        passing = [message for message in sent if self._passes(message)]
        for message in sent:
            if message.msg_type is MessageType.SNAPSHOT:
                # Like a transport, which knows whether the snapshot was received.
                arrived = any(message is other for other in passing)
                status = SnapshotStatus.FINISH if arrived else SnapshotStatus.FAILURE
                self.nodes[message.from_].raw.report_snapshot(message.to, status)
        return passing

    def deliver(self, messages: Iterable[Message]) -> None:
        """Step messages at their receivers. Rejected messages are ignored."""
        for message in messages:
            self.log.append(message)
            try:
                self.nodes[message.to].raw.step(message)
            except Rejected:
                continue

    def settle(self, rounds: int = 200) -> None:
        """Deliver messages until there are no more."""
        for _ in range(rounds):
            messages = self.collect()
            if not messages:
                return
            self.deliver(messages)
        raise AssertionError(f"there are still messages after {rounds} rounds")

    def tick(self, node_id: int, ticks: int = 1) -> None:
        """Advance the clock of one node, and deliver the resulting messages."""
        for _ in range(ticks):
            self.nodes[node_id].raw.tick()
            self.settle()

    def tick_all(self, ticks: int = 1, *, without: Iterable[int] = ()) -> None:
        """Advance the clocks of all nodes except `without`."""
        for _ in range(ticks):
            for node_id in self.nodes.keys() - set(without):
                self.nodes[node_id].raw.tick()
            self.settle()

    # -- shortcuts ------------------------------------------------------------------------------

    def elect(self, node_id: int) -> Node:
        """Start an election at a node, and check that it wins."""
        node = self.nodes[node_id]
        node.raw.campaign()
        self.settle()
        assert node.raft.role is Role.LEADER, f"node {node_id} is {node.raft.role.name}"
        return node

    def propose(self, node_id: int, *proposals: bytes) -> None:
        """Propose entries at a node, and deliver the resulting messages."""
        for data in proposals:
            self.nodes[node_id].raw.propose(b"", data)
        self.settle()

    def leaders(self) -> list[int]:
        """Return the ids of all nodes in the leader role."""
        return [i for i, node in self.nodes.items() if node.raft.role is Role.LEADER]

    def committed(self) -> dict[int, int]:
        """Return the commit indexes of all nodes."""
        return {i: node.raft.raft_log.committed for i, node in self.nodes.items()}

    def roles(self) -> dict[int, Role]:
        """Return the roles of all nodes."""
        return {i: node.raft.role for i, node in self.nodes.items()}


# -- a single node without a driver -------------------------------------------------------


def take_messages(raw: RawNode) -> list[Message]:
    """Return the queued messages of a node, and remove them."""
    messages, raw.raft.msgs = raw.raft.msgs, []
    return messages


def role(raw: RawNode) -> Role:
    """Return the current role. Unlike the attribute, mypy does not narrow the type of a call."""
    return raw.raft.role


def make_leader(raw: RawNode) -> None:
    """Make a node leader with the votes of all others, and persist its empty entry."""
    raw.campaign()
    if role(raw) is Role.PRE_CANDIDATE:
        grant_votes(raw, MessageType.REQUEST_PRE_VOTE_RESPONSE, raw.raft.term + 1)
    if role(raw) is Role.CANDIDATE:
        grant_votes(raw, MessageType.REQUEST_VOTE_RESPONSE, raw.raft.term)
    assert role(raw) is Role.LEADER
    persist_ready(raw)
    take_messages(raw)


def grant_votes(raw: RawNode, msg_type: MessageType, term: int) -> None:
    """Grant a candidate the votes of all other voters."""
    for voter in raw.raft.tracker.conf.voters.ids() - {raw.raft.id}:
        raw.raft.step(Message(msg_type, from_=voter, to=raw.raft.id, term=term))


def persist_ready(raw: RawNode) -> Ready:
    """Persist the pending data of a node, and keep its messages queued."""
    messages = take_messages(raw)
    ready = raw.ready()
    storage = raw.store()
    assert isinstance(storage, MemoryStorage)
    if not ready.snapshot.is_empty():
        storage.apply_snapshot(ready.snapshot)
    storage.append(ready.entries)
    if ready.hs is not None:
        storage.set_hardstate(ready.hs)
    raw.advance_append_async(ready)
    raw.on_persist_ready(ready.number)
    raw.raft.msgs = messages + raw.raft.msgs
    return ready


def acknowledge_append(raw: RawNode, from_: int, index: int) -> None:
    """Step an append response that acknowledges the leader's log up to `index`."""
    raw.step(Message(MessageType.APPEND_RESPONSE, from_=from_, term=raw.raft.term, index=index))


def entries(*positions: tuple[int, int], data: bytes = b"") -> list[Entry]:
    """Return entries with these (index, term)."""
    return [Entry(term=term, index=index, data=data) for index, term in positions]


def write_ready(raw: RawNode, ready: Ready) -> None:
    """Write a Ready to the storage."""
    storage = raw.store()
    assert isinstance(storage, MemoryStorage)
    if not ready.snapshot.is_empty():
        storage.apply_snapshot(ready.snapshot)
    storage.append(ready.entries)
    if ready.hs is not None:
        storage.set_hardstate(ready.hs)


def step_append(raw: RawNode, *positions: tuple[int, int], term: int = 2, commit: int = 0) -> None:
    """Step an append from node 2, the leader."""
    before = positions[0][0] - 1
    raw.step(
        Message(
            MessageType.APPEND,
            from_=2,
            term=term,
            index=before,
            log_term=raw.raft.raft_log.term(before),
            entries=entries(*positions),
            commit=commit,
        )
    )


def open_and_write_ready(raw: RawNode) -> Ready:
    ready = raw.ready()
    write_ready(raw, ready)
    return ready


def snapshot(
    index: int,
    term: int,
    voters: tuple[int, ...] = (1, 2, 3),
    learners: tuple[int, ...] = (),
    voters_outgoing: tuple[int, ...] = (),
) -> Snapshot:
    conf_state = ConfState(voters, learners, voters_outgoing)
    return Snapshot(b"data", SnapshotMetadata(conf_state, index, term))


def all_entries(log: RaftLog) -> list[Entry]:
    return log.entries(log.first_index(), NO_LIMIT)
