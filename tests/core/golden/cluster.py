"""The cluster of a golden script: nodes with their drivers, and the messages in flight.

The script controls each step: which node processes a Ready, when a write is persisted, when entries
are applied, and which message is delivered or dropped. Each step adds its output to `out`.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Collection
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any

from raftify.core.confchange_codec import decode_conf_change, decode_conf_change_v2
from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode, describe_conf_state
from raftify.core.ready import LightReady, Ready
from raftify.core.types import Entry, EntryType, Message, MessageType
from raftify.errors import ConfChangeRejected, RaftifyError
from tests.core.describe import describe_entry, describe_message, describe_ready
from tests.support.core.memory_storage import MemoryStorage

_ROUNDS = 100


class FixedTimeouts(random.Random):
    """Returns the minimum election timeout plus the node id, so that scripts are deterministic."""

    def __init__(self, node_id: int) -> None:
        super().__init__(node_id)
        self._node_id = node_id

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        """Return `start` plus the node id, limited to the range."""
        assert stop is not None
        return min(start + self._node_id, stop - 1)


@dataclass(slots=True)
class Write:
    """A write in flight, with the messages that wait for it and the resulting storage."""

    number: int
    messages: list[Message]
    store: MemoryStorage


@dataclass(slots=True)
class ApplyTask:
    """Entries to apply, or the index of a snapshot to restore."""

    entries: list[Entry]
    snapshot_index: int = 0


@dataclass(frozen=True, slots=True)
class DriverSettings:
    """The behavior of a node's driver.

    With `asynchronous`, a Ready is persisted by process-append-thread. With `apply_later`,
    committed entries are applied by process-apply-thread.
    """

    asynchronous: bool = False
    apply_later: bool = False


class GoldenNode:
    """A RawNode and its driver. `persisted` is the storage after a crash."""

    def __init__(
        self,
        settings: RaftConfig,
        storage: MemoryStorage,
        driver: DriverSettings,
        write: Callable[[str], None],
    ) -> None:
        self.settings = settings
        self.storage = storage
        self.persisted = deepcopy(storage)
        self.driver = driver
        self.writes: deque[Write] = deque()
        self.apply_tasks: deque[ApplyTask] = deque()
        self._write = write
        self.raw = RawNode(settings, storage, random=FixedTimeouts(settings.id))

    @property
    def id(self) -> int:
        """The node's id."""
        return self.settings.id

    def crash(self, applied: int) -> None:
        """Restart from the persisted data. `applied` is the state machine's applied index."""
        self.storage = deepcopy(self.persisted)
        self.writes.clear()
        self.apply_tasks.clear()
        settings = replace(self.settings, applied=applied)
        self.raw = RawNode(settings, self.storage, random=FixedTimeouts(self.id))

    # -- Ready ------------------------------------------------------------------------------

    def process_ready(self) -> list[Message]:
        """Process one Ready, and return the messages to send."""
        ready = self.raw.ready()
        self._show(f"node {self.id} {describe_ready(ready)}")
        self._store(ready)
        if self.driver.asynchronous:
            self.raw.advance_append_async(ready)
            write = Write(ready.number, ready.persisted_messages, deepcopy(self.storage))
            self.writes.append(write)
            self._apply_or_enqueue(ready)
            return ready.messages
        self.persisted = deepcopy(self.storage)
        self._apply_or_enqueue(ready)
        light = self.raw.advance_append(ready)
        self._show_light(light)
        self._apply_or_enqueue(light)
        return [*ready.messages, *ready.persisted_messages, *light.messages]

    def _store(self, ready: Ready) -> None:
        if not ready.snapshot.is_empty():
            self.storage.apply_snapshot(ready.snapshot)
        self.storage.append(ready.entries)
        if ready.hs is not None:
            self.storage.set_hardstate(ready.hs)

    def process_append_thread(self) -> list[Message]:
        """Complete the oldest write, and return the messages that waited for it."""
        write = self.writes.popleft()
        self.persisted = write.store
        self._show(f"node {self.id} synced Ready {write.number}")
        for message in write.messages:
            self._show(f"  send {describe_message(message)}")
        self.raw.on_persist_ready(write.number)
        return write.messages

    def process_apply_thread(self) -> None:
        """Apply the oldest entries or snapshot."""
        self._apply(self.apply_tasks.popleft())

    def _apply_or_enqueue(self, ready: Ready | LightReady) -> None:
        if isinstance(ready, Ready) and not ready.snapshot.is_empty():
            self.apply_tasks.append(ApplyTask([], ready.snapshot.metadata.index))
        if ready.committed_entries:
            self.apply_tasks.append(ApplyTask(ready.committed_entries))
        if not self.driver.apply_later:
            while self.apply_tasks:
                self.process_apply_thread()

    def _apply(self, task: ApplyTask) -> None:
        if task.snapshot_index:
            self.raw.advance_apply_to(task.snapshot_index)
            return
        for entry in task.entries:
            if entry.entry_type is not EntryType.NORMAL:
                self._apply_conf_change(entry)
        last = task.entries[-1].index
        hard_state = self.storage.initial_state().hard_state
        hard_state.commit = max(hard_state.commit, last)
        self.storage.set_hardstate(hard_state)
        if self.driver.apply_later:
            applied = ", ".join(map(describe_entry, task.entries))
            self._show(f"node {self.id} applied {applied}")
        self.raw.advance_apply_to(last)

    def _apply_conf_change(self, entry: Entry) -> None:
        try:
            if entry.entry_type is EntryType.CONF_CHANGE:
                conf_state = self.raw.apply_conf_change(decode_conf_change(entry.data))
            else:
                conf_state = self.raw.apply_conf_change(decode_conf_change_v2(entry.data))
        except ConfChangeRejected as error:
            self._show(f"node {self.id} rejected the change: {error}")
            return
        self.storage.set_conf_state(conf_state)
        self._show(f"node {self.id} changed to {describe_conf_state(conf_state)}")

    # -- printing ---------------------------------------------------------------------------

    def _show(self, text: str) -> None:
        first, *rest = text.split("\n")
        self._write(first)
        for line in rest:
            self._write(f"  {line}")

    def _show_light(self, light: LightReady) -> None:
        if light == LightReady():
            return
        lines = [f"node {self.id} once synced"]
        if light.commit_index is not None:
            lines.append(f"commit {light.commit_index}")
        lines += [f"apply {describe_entry(entry)}" for entry in light.committed_entries]
        lines += [f"send {describe_message(message)}" for message in light.messages]
        self._show("\n".join(lines))


@dataclass(frozen=True, slots=True)
class Selection:
    """Selects messages in flight. Empty sets select all.

    Selected messages from or to a node in `drop` are dropped. With `keep`, delivered messages also
    stay in flight, so that they can be delivered again.
    """

    to: frozenset[int] = frozenset()
    from_: frozenset[int] = frozenset()
    types: frozenset[MessageType] = frozenset()
    drop: frozenset[int] = frozenset()
    keep: bool = False

    def selected(self, message: Message) -> bool:
        """Return True if `message` is selected."""
        return all(
            not wanted or value in wanted
            for wanted, value in (
                (self.to, message.to),
                (self.from_, message.from_),
                (self.types, message.msg_type),
            )
        )

    def is_dropped(self, message: Message) -> bool:
        """Return True if `message` is dropped when it is selected."""
        return message.from_ in self.drop or message.to in self.drop


class GoldenCluster:
    """Nodes and the messages between them. `out` has the output of the current command."""

    def __init__(self) -> None:
        self.nodes: dict[int, GoldenNode] = {}
        self.wire: list[Message] = []
        self.out: list[str] = []

    def show(self, line: str) -> None:
        """Add a line to the output."""
        self.out.append(line)

    def add(self, settings: RaftConfig, storage: MemoryStorage, driver: DriverSettings) -> None:
        """Start a node."""
        self.nodes[settings.id] = GoldenNode(settings, storage, driver, self.show)

    def attempt(self, call: Callable[..., object], *args: Any, **kwargs: Any) -> None:
        """Call a function. If it raises an error, print it."""
        try:
            call(*args, **kwargs)
        except RaftifyError as error:
            self.show(f"{type(error).__name__}: {error}")

    def process_ready(self, node_id: int) -> None:
        """Process one Ready of a node."""
        self.wire += self.nodes[node_id].process_ready()

    def process_append_thread(self, node_id: int) -> None:
        """Complete one write of a node."""
        self.wire += self.nodes[node_id].process_append_thread()

    def deliver(self, selection: Selection) -> bool:
        """Deliver the selected messages. Return False if there are none."""
        selected = [message for message in self.wire if selection.selected(message)]
        if not selection.keep:
            self.wire = [message for message in self.wire if not selection.selected(message)]
        for message in selected:
            if selection.is_dropped(message) or message.to not in self.nodes:
                self.show(f"lost {describe_message(message)}")
                continue
            self.show(f"deliver {describe_message(message)}")
            self.attempt(self.nodes[message.to].raw.step, deepcopy(message))
        return bool(selected)

    def stabilize(self, among: Collection[int], drop: frozenset[int]) -> None:
        """Process Readies and deliver messages at the nodes `among` until there are no more."""
        selection = Selection(to=frozenset(among), drop=drop)
        for _ in range(_ROUNDS):
            busy = [self._process_all(node_id) for node_id in among]
            if not self.deliver(selection) and not any(busy):
                return
        raise AssertionError(f"there is still work after {_ROUNDS} rounds")

    def _process_all(self, node_id: int) -> bool:
        node = self.nodes[node_id]
        busy = False
        while node.raw.has_ready() or node.writes or node.apply_tasks:
            busy = True
            if node.raw.has_ready():
                self.process_ready(node_id)
            elif node.writes:
                self.process_append_thread(node_id)
            else:
                node.process_apply_thread()
        return busy
