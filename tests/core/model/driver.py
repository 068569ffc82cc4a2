"""Driver: one real `RawNode` with its disk. It executes an event, and then all Readies.

Reduction: some fields of the core would make all states different, although they change no
decision. `save` resets the timers, because the search chooses when they expire, and the progress of
a node that does not lead. The numbers of the Readies start again at 1 after each write. The test
`test_saved_nodes_behave_like_nodes_that_are_never_saved` checks `save` and `load`.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Final

from raftify.core import (
    Entry,
    EntryType,
    Message,
    RaftConfig,
    RawNode,
    Ready,
    Role,
    SnapshotStatus,
    decode_conf_change_v2,
)
from raftify.core.step import HANDLERS
from raftify.errors import ConfChangeRejected, Rejected
from tests.core.model.disk import Disk, Members
from tests.core.model.frozen import Freezer, Frozen
from tests.core.model.scopes import Event, Scope, parse_change

#: The election timeout. Its range has one value, so the random source has no choice.
TICKS: Final = 2
_RANDOM: Final = Random(0)
_MAX_READIES: Final = 100


@dataclass(slots=True)
class _Write:
    """A write in flight, and the messages that wait for it."""

    disk: Disk
    messages: list[Message]


class Driver:
    """Works like `ReadyLoop`, or like the driver of the manual if the scope says so."""

    def __init__(self, node_id: int, disk: Disk, scope: Scope) -> None:
        self.id = node_id
        self.scope = scope
        #: The version of the disk that the core reads, and the one that survives a crash.
        self.visible = disk
        self.durable = disk
        self.writes: list[_Write] = []
        self.to_apply: list[Entry] = []
        #: The number and the index of each answered read.
        self.answers: frozenset[tuple[int, int]] = frozenset()
        self._sent: list[Message] = []
        self.crash()

    @staticmethod
    def load(frozen: Frozen[Driver], scope: Scope) -> Driver:
        """Return the driver that `save` has copied."""
        driver = frozen.thaw()
        driver.scope = scope
        core = driver.raw.raft
        vars(core).update(_handlers=HANDLERS, _random=_RANDOM)
        driver.raw._queue._core = core
        driver._show(driver.visible)
        core.read_only._by_token = {read.token: read for read in core.read_only.pending}
        return driver

    def save(self, freezer: Freezer) -> Frozen[Driver]:
        """Reset the fields that are no part of a state, and return a copy."""
        self.reset_timers()
        core = self.raw.raft
        core.uncommitted_state.begin_term(0)  # no scope reaches its limit
        for progress in core.tracker.progress.values():
            progress.committed_index = 0  # only `status` reads it
            if core.role is not Role.LEADER:
                progress.reset(1)  # `become_leader` resets it before any use
        if not self.scope.crashes:
            self.durable = Disk()  # only `crash` reads it
        return freezer.freeze(self)

    def reset_timers(self) -> None:
        self.raw.raft.election_elapsed = 0
        self.raw.raft.heartbeat_elapsed = 0

    def run(self, event: Event) -> list[Message]:
        """Execute `event` and all Readies. Return the messages that leave the node."""
        with suppress(Rejected):
            getattr(self, event.command)(*event.arguments)
        for _ in range(_MAX_READIES):
            if not self.raw.has_ready():
                sent, self._sent = self._sent, []
                return sent
            self._process(self.raw.ready())
        raise AssertionError("the Readies do not end")

    # -- events, with the names of the commands in golden scripts ---------------------------

    def deliver(self, message: Frozen[Message], has_lease: bool = False) -> None:
        """Step a message. Without `has_lease`, the node's timer has reached the election timeout.

        A follower then grants votes, and a pre-candidate repeats its request for a rival.
        """
        if self.raw.role is not Role.LEADER:
            self.raw.raft.election_elapsed = 0 if has_lease else TICKS
        self.raw.step(message.thaw())

    def tick_election(self) -> None:
        """A follower campaigns. A leader checks its quorum, and aborts a transfer."""
        for _ in range(TICKS):
            self.raw.tick()

    def suspect_leader(self) -> None:
        self.raw.suspect_leader()

    def tick_heartbeat(self) -> None:
        self.raw.ping()

    def step_down(self) -> None:
        self.raw.step_down()

    def transfer_leadership(self, target: int) -> None:
        self.raw.transfer_leader(target)

    def propose(self, text: str) -> None:
        self.raw.propose(b"", text.encode())

    def propose_run(self, text: str) -> None:
        self.raw.propose_batch([Entry(data=f"{text}a".encode(), more=(f"{text}b".encode(),))])

    def propose_conf_change(self, text: str) -> None:
        self.raw.propose_conf_change(b"", parse_change(text))

    def read_index(self, number: int) -> None:
        self.raw.read_index(bytes([number]))

    def request_snapshot(self) -> None:
        self.raw.request_snapshot()

    def report_snapshot(self, to: int, status: str) -> None:
        self.raw.report_snapshot(to, SnapshotStatus[status])

    def compact(self) -> None:
        self._show(self.visible.compact())
        self.durable = self.visible

    def crash(self) -> None:
        """Restart. The writes in flight, and a commit index that was not synced, are lost."""
        self.visible = self.durable
        self.writes = []
        self.to_apply = []
        if self.scope.manual_driver:  # it stores no configuration, and applies its log again
            self.visible = self.durable._replace(applied=1, members=self.scope.first_members)
        config = RaftConfig(
            self.id,
            election_tick=TICKS,
            max_election_tick=TICKS + 1,
            applied=self.visible.applied,
            priority=int(self.id in self.scope.preferred),
            **self.scope.options,
        )
        self.raw = RawNode(config, self.visible, random=_RANDOM)

    def process_append_thread(self) -> None:
        """Complete the oldest write. The next one gets its number, which is always 1."""
        write = self.writes.pop(0)
        self.durable = write.disk
        self._sent += write.messages
        self.raw.on_persist_ready(1)
        self._renumber()

    def process_apply_thread(self) -> None:
        self._apply()
        self.raw.advance_apply_to(self.visible.applied)

    # -- Readies ----------------------------------------------------------------------------

    def _process(self, ready: Ready) -> None:
        before = self.visible
        self._sent += ready.messages
        self.answers |= {(read.request_ctx[0], read.index) for read in ready.read_states}
        self._show(before.write(ready, keeps_runs=self.id in self.scope.keep_runs))
        if not ready.snapshot.is_empty():
            self.to_apply = []
        self.to_apply += ready.committed_entries
        if self.id not in self.scope.slow_apply:
            self._apply()
        if self.scope.manual_driver:
            self._advance_like_manual(ready)
            return
        # `ReadyLoop` also syncs each new configuration.
        self._advance(ready, must_sync=ready.must_sync or before.members != self.visible.members)
        if before.applied != self.visible.applied:
            self.raw.advance_apply_to(self.visible.applied)

    def _advance(self, ready: Ready, *, must_sync: bool) -> None:
        self.raw.advance_append_async(ready)
        if must_sync:
            self.writes.append(_Write(self.visible, []))
        else:  # without a write, the Ready needs no number
            self.raw._queue._not_persisted.pop()
            self.raw._queue._last_number -= 1
        if not self.writes:
            self._sent += ready.persisted_messages
            return
        waiting = self.writes[-1].messages
        waiting += [message for message in ready.persisted_messages if message not in waiting]
        if self.id not in self.scope.slow_disks:
            self.process_append_thread()

    def _advance_like_manual(self, ready: Ready) -> None:
        """Continue like `process` in examples/core_driver.py."""
        if ready.must_sync:
            self.durable = self.visible
        light = self.raw.advance(ready)
        self._sent += ready.persisted_messages + light.messages
        self.to_apply += light.committed_entries
        self.process_apply_thread()
        self._renumber()

    def _apply(self) -> None:
        for entry in self.to_apply:
            assert entry.index == self.visible.applied + 1, "entries are applied out of order"
            members = self.visible.members
            if entry.entry_type is not EntryType.NORMAL:
                change = decode_conf_change_v2(entry.data)
                with suppress(ConfChangeRejected):
                    members = Members.of(self.raw.apply_conf_change(change))
            self._show(self.visible._replace(applied=entry.end - 1, members=members))
        self.to_apply = []

    def _show(self, disk: Disk) -> None:
        self.visible = disk
        self.raw.raft.raft_log.store = disk

    def _renumber(self) -> None:
        """Subtract 1 from the number of each Ready, because the first one is persisted."""
        queue = self.raw._queue
        for record in queue._not_persisted:
            record.number -= 1
        queue._persisted_number = 0
        queue._last_number -= 1
        queue._last_vote_number = max(queue._last_vote_number - 1, 0)
