"""Ready, the work that a RawNode gives to its driver, and the contract between the two."""

from __future__ import annotations

from dataclasses import dataclass, field

from raftify.core.read_only import ReadState
from raftify.core.types import Entry, HardState, Message, Snapshot, SoftState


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
