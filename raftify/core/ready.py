"""Ready, the work that a RawNode gives to its driver, and the contract between the two.

`ReadyQueue` creates the Readies of a RawNode, and tracks them until they are persisted.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from raftify.core.raft_core import RaftCore
from raftify.core.replication import on_persist_entries
from raftify.core.types import Entry, HardState, Message, ReadState, Role, Snapshot, SoftState
from raftify.errors import InvariantViolation, LogTemporarilyUnavailable

#: All Readies without a snapshot share it. A new one would need three objects.
_NO_SNAPSHOT: Final = Snapshot()
_ENTRY_TYPE: Final = attrgetter("entry_type")


@dataclass(slots=True)
class Ready:
    """One batch of work for the driver of a RawNode.

    The contract between the core and its driver:

    1. `messages` may be sent immediately. A leader sends appends while it writes to its own disk
       (thesis section 10.2.1).
    2. `snapshot`, `entries` and `hs` are persisted in one storage transaction, which is synced if
       `must_sync` is set. `entries` replace all stored entries from the first new index on. A
       snapshot that is not empty replaces the whole stored log.
    3. `persisted_messages` are sent only after that. No vote and no append response is sent before
       the data that it promises is synced.
    4. `committed_entries` are applied in order. They are already persisted on this node, unless
       `RaftConfig.max_apply_unpersisted_log_limit` is set.
    5. `advance`, `advance_append` or `advance_append_async` completes the Ready before `ready` is
       called again. At that time, the storage must already return the written data. After
       `advance_append_async`, the driver calls `on_persist_ready(number)` when the data is synced.
       Several Readies may be in flight, and one call confirms all Readies up to `number`. The call
       must happen before the driver steps a response to a message of point 3.
    6. The driver may call `step` and `tick` while a Ready is being executed, which raft-rs forbids.
       The results are part of the next Ready.
    7. Membership changes in `committed_entries` are applied with `RawNode.apply_conf_change`, in
       log order, before `advance`, `advance_apply` or `advance_apply_to` reports them as applied.
    """

    #: Consecutive number of this Ready, starting at 1.
    number: int = 0
    #: The leader and this node's role, if one of them changed. Not persisted.
    ss: SoftState | None = None
    #: Term, vote and commit index, if one of them changed or `entries` has a membership change.
    hs: HardState | None = None
    #: Confirmed reads. Each one may be served when its index is applied.
    read_states: list[ReadState] = field(default_factory=list)
    #: Contexts of local read requests that will not be answered, because the leader changed or is
    #: unknown. The caller may retry them.
    dropped_reads: list[bytes] = field(default_factory=list)
    #: Entries to append to the storage.
    entries: list[Entry] = field(default_factory=list)
    #: Snapshot to persist and to restore the state machine from. Empty if there is none.
    snapshot: Snapshot = field(default_factory=Snapshot)
    #: Entries to apply to the state machine.
    committed_entries: list[Entry] = field(default_factory=list)
    #: Messages to send immediately.
    messages: list[Message] = field(default_factory=list)
    #: Messages to send after this Ready is persisted.
    persisted_messages: list[Message] = field(default_factory=list)
    #: False if only the commit index changed: losing that write in a crash is safe.
    must_sync: bool = False

    @property
    def soft_state(self) -> SoftState | None:
        """Alias of `ss`."""
        return self.ss

    @property
    def hard_state(self) -> HardState | None:
        """Alias of `hs`."""
        return self.hs


@dataclass(slots=True)
class LightReady:
    """Additional work that is available after a Ready was persisted, as in raft-rs.

    Apply `committed_entries` in order, and send `messages` immediately. `commit_index` is the new
    commit index, or None if it did not change. It may be persisted with the next write, without a
    sync.
    """

    commit_index: int | None = None
    committed_entries: list[Entry] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)


class ReadyQueue:
    """Creates the Readies of one RawNode, as raft-rs does.

    At most one Ready is open, that is, returned to the driver and not yet completed by an `advance`
    method. `_not_persisted` has the completed ones that are not persisted. `delivered` is the
    index up to which committed entries were returned to the driver.
    """

    __slots__ = (
        "_core",
        "_fetching_entries",
        "_last_number",
        "_last_vote_number",
        "_not_persisted",
        "_open_number",
        "_persisted_number",
        "_prev_hs",
        "_prev_ss",
        "delivered",
    )

    def __init__(self, core: RaftCore, applied: int) -> None:
        self._core = core
        self._prev_ss = core.soft_state()
        self._prev_hs = core.hard_state()
        self._not_persisted: deque[_WrittenRange] = deque()
        self._last_number = 0
        self._open_number = 0
        self._persisted_number = 0
        # Number of the last Ready that changed the term or the vote.
        self._last_vote_number = 0
        # True while the storage is loading the next committed entries.
        self._fetching_entries = False
        self.delivered = applied

    def has_ready(self) -> bool:
        """Return True if there is work for the driver."""
        core = self._core
        unstable = core.raft_log.unstable
        return bool(
            core.msgs
            or unstable.entries
            or unstable.snapshot is not None
            or core.read_states
            or core.dropped_reads
            or self._state_changed()
            or (not self._fetching_entries and core.raft_log.has_next_entries_since(self.delivered))
        )

    def _state_changed(self) -> bool:
        """Return True if the soft or hard state differs from the last Ready.

        Compares single fields: this runs after every step, and creating two objects takes twice as
        long.
        """
        core = self._core
        soft, hard = self._prev_ss, self._prev_hs
        return (
            core.raft_log.committed != hard.commit
            or core.term != hard.term
            or core.vote != hard.vote
            or core.role is not soft.raft_state
            or core.leader_id != soft.leader_id
        )

    # -- creating Readies -------------------------------------------------------------------

    def open(self) -> Ready:
        """Return a Ready with all pending work."""
        if self._open_number:
            raise InvariantViolation(
                f"Ready {self._open_number} is not completed: call one of the advance methods first"
            )
        core = self._core
        self._last_number += 1
        self._open_number = self._last_number
        ready = Ready(self._last_number, snapshot=_NO_SNAPSHOT)
        self._fill_states(ready)
        self._fill_log(ready)
        ready.committed_entries = self._next_committed_entries()
        if self._can_send_immediately():
            ready.messages, core.msgs = core.msgs, []
        else:
            ready.persisted_messages, core.msgs = core.msgs, []
        return ready

    def _fill_states(self, ready: Ready) -> None:
        core = self._core
        soft = self._prev_ss
        hard = self._prev_hs
        if core.role is not soft.raft_state or core.leader_id != soft.leader_id:
            ready.ss = core.soft_state()
        if core.term != hard.term or core.vote != hard.vote:
            ready.must_sync = True
            self._last_vote_number = ready.number
        if ready.must_sync or core.raft_log.committed != hard.commit:
            ready.hs = core.hard_state()
        if core.read_states:
            ready.read_states, core.read_states = core.read_states, []
        if core.dropped_reads:
            ready.dropped_reads, core.dropped_reads = core.dropped_reads, []

    def _fill_log(self, ready: Ready) -> None:
        record = _WrittenRange(ready.number)
        self._not_persisted.append(record)
        unstable = self._core.raft_log.unstable
        if unstable.snapshot is not None:
            index = unstable.snapshot.metadata.index
            if index < self.delivered:
                raise InvariantViolation(
                    f"snapshot {index} is older than the committed entries already delivered "
                    f"(up to {self.delivered})"
                )
            ready.snapshot = unstable.snapshot
            ready.must_sync = True
            record.snapshot_index = index
            self.delivered = index
        if unstable.entries:
            ready.entries = unstable.entries.copy()
            ready.must_sync = True
            last = unstable.entries[-1]
            record.first_index = unstable.offset
            record.last_entry = (last.end - 1, last.term)
            if any(map(_ENTRY_TYPE, ready.entries)):
                # The commit of the previous change must be synced with this one. Otherwise the
                # node could restart two configurations behind its log, and be elected there.
                ready.hs = self._core.hard_state()

    def _can_send_immediately(self) -> bool:
        """Return True if messages may be sent before the data is synced (thesis section 10.2.1).

        This applies to a leader whose current term and vote are persisted. Otherwise a leader that
        was elected by its own vote alone could lose the term in a crash, be elected in the same
        term again, and send different entries for it. raft-rs does not check this. The leader may
        also have been elected while a Ready was open.
        """
        core, last = self._core, self._prev_hs
        return (
            core.role is Role.LEADER
            and self._last_vote_number <= self._persisted_number
            and (core.term, core.vote) == (last.term, last.vote)
        )

    def _next_committed_entries(self) -> list[Entry]:
        if self._fetching_entries:
            return []
        core = self._core
        try:
            entries = core.raft_log.next_entries_since(
                self.delivered, core.max_committed_size_per_ready
            )
        except LogTemporarilyUnavailable:
            self._fetching_entries = True
            return []
        if entries:
            core.reduce_uncommitted_size(entries)
            self.delivered = entries[-1].end - 1
        return entries

    def on_entries_fetched(self) -> None:
        """Continue to deliver committed entries."""
        self._fetching_entries = False

    # -- completing Readies -----------------------------------------------------------------

    def close(self, ready: Ready) -> None:
        """Complete the open Ready. The storage returns its data, which may not be synced yet."""
        if ready.number != self._open_number:
            raise InvariantViolation(
                f"Ready {ready.number} cannot be completed: the open one is {self._open_number}"
            )
        self._open_number = 0
        if ready.ss is not None:
            self._prev_ss = ready.ss
        if ready.hs is not None:
            self._prev_hs = ready.hs
        record = self._not_persisted[-1]
        unstable = self._core.raft_log.unstable
        if record.snapshot_index:
            unstable.stable_snap(record.snapshot_index)
        if record.last_entry is not None:
            unstable.stable_entries(*record.last_entry)

    def on_persist(self, number: int) -> None:
        """Record that all Readies up to `number` are persisted."""
        if number > self._last_number or number == self._open_number:
            raise InvariantViolation(
                f"Ready {number} cannot be persisted: it was not completed yet"
            )
        self._persisted_number = max(self._persisted_number, number)
        last_entry: tuple[int, int] | None = None
        snapshot_index = 0
        while self._not_persisted and self._not_persisted[0].number <= number:
            record = self._not_persisted.popleft()
            if record.snapshot_index:
                # Entries written before the snapshot belong to the log that it replaced.
                snapshot_index = record.snapshot_index
                last_entry = None
            if record.last_entry is not None:
                last_entry = record.last_entry
        if snapshot_index:
            self._core.raft_log.maybe_persist_snap(snapshot_index)
        if last_entry is not None and not self._is_being_replaced(last_entry[0]):
            on_persist_entries(self._core, *last_entry)

    def _is_being_replaced(self, index: int) -> bool:
        """Return True if a write in flight replaces the entry at `index`.

        The storage already returns the new entry, possibly with the same term. But only the old one
        is persisted, and a crash between the writes could leave neither of them.
        """
        return any(0 < record.first_index <= index for record in self._not_persisted)

    def close_persisted(self, ready: Ready) -> LightReady:
        """Complete the open Ready, which is persisted like all earlier ones. Return new work."""
        self.close(ready)
        self.on_persist(ready.number)
        core = self._core
        light = LightReady(committed_entries=self._next_committed_entries())
        if self._can_send_immediately():
            light.messages, core.msgs = core.msgs, []
        committed = core.raft_log.committed
        if committed > self._prev_hs.commit:
            light.commit_index = committed
            self._prev_hs = HardState(self._prev_hs.term, self._prev_hs.vote, committed)
        return light


@dataclass(slots=True)
class _WrittenRange:
    """The log range that a Ready writes, stored until the Ready is persisted.

    `last_entry` is (index, term) of its last entry. 0 and None mean that it writes no entries or no
    snapshot.
    """

    number: int
    first_index: int = 0
    last_entry: tuple[int, int] | None = None
    snapshot_index: int = 0
