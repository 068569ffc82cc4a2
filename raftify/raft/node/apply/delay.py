"""ApplyDelay: collects committed entries that no call waits for, and applies them together.

Each batch of `Applier` costs two thread switches and several callbacks, also for one small entry. A
follower usually has no caller that waits for the entry. So it keeps a stream of entries for up to
20 ms, and passes them to the applier as one batch (decision 56). These entries are *late*.

Example: entry 7 is committed after a quiet time, and is applied at once. Entries 8 to 12 follow
within the next 20 ms, and are applied together at the end of that time. If a read arrives after
entry 9, the entries 8 and 9 are applied at once, and so are all entries of the next 0.1 s. So a
member with frequent reads has no late entries, and its reads do not wait for them.

On a leader, an entry can be late only if its callers were answered at the commit
(`Leadership.append`). Such an entry also counts as late while it is applied at once, so that a
stale read on the leader still sees each acknowledged write. That read also waits for a slow
`apply`, as long as the callers would have waited. It does not wait for disk space.

A program can read its state machine directly, and the node does not notice that. So only a state
machine with `PersistentStateMachine.allows_late_apply` has late entries.

Invariants:

- The applier receives each committed entry once, in log order.
- Each wait on `NodeState` ends the delay. While a call waits for an applied index, none begins.
- Calls that use the state without a wait, such as stale reads, use `catch_up` first.
- Only entries for the state machine are late. A membership change, an internal command, the first
  entry of a leader, a received snapshot and the stop of the node end the delay.
- No delay begins while the applier is behind, so the delay does not add to a backlog.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import Final

from raftify.core.types import INVALID_INDEX, Entry
from raftify.errors import DeadlineExceeded
from raftify.raft.node.apply.applier import Applier
from raftify.raft.node.apply.causes import find_delay
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.shared.context import NodeContext

#: Seconds from one batch to the next one of late entries. A shorter tick interval replaces it.
_DELAY_SECONDS: Final = 0.02
#: Seconds after the start of a wait in which no delay begins, because further waits are likely.
_PROMPT_SECONDS: Final = 0.1
#: Seconds after the end of a delay for which `catch_up` waits at most. If `apply` takes longer, for
#: example on a full disk, the state would be old without the delay, too.
_CATCH_UP_SECONDS: Final = 0.1
#: The limits for the late entries: their number, and their bytes. A larger batch saves no time.
_MAX_ENTRIES: Final = 256
_MAX_BYTES: Final = 256 << 10


class ApplyDelay:
    """Passes committed entries to the applier, at once or as a later batch."""

    def __init__(self, context: NodeContext, applier: Applier, runner: StateMachineRunner) -> None:
        self._state = context.state
        self._applier = applier
        self._machine = runner.persistent
        self._seconds = min(_DELAY_SECONDS, context.config.tick_interval)
        self._proposal_timeout = context.config.proposal_timeout
        #: The late entries that the applier has not received yet, and the bytes of their data.
        self._entries: list[Entry] = []
        self._bytes = 0
        #: Runs while `_entries` is not empty.
        self._timer: asyncio.TimerHandle | None = None
        #: The last entry that was late.
        self._late_index = INVALID_INDEX
        #: The last entry that was answered at its commit, and the time of the event loop until
        #: which `catch_up` waits for it.
        self._answered_index = INVALID_INDEX
        self._answered_until = -math.inf
        #: Times of the event loop. Entries can be late from `_prompt_until` to `_next_batch`.
        self._prompt_until = -math.inf
        self._next_batch = -math.inf
        self._catch_up_until = -math.inf
        context.state.on_wait = self.on_wait
        context.state.find_delay = lambda: find_delay(context.state, runner, applier)

    def on_committed(self, entries: list[Entry], *, is_awaited: bool) -> None:
        """Take the next committed entries. They are durable on this node.

        Args:
            is_awaited: a proposal of this node may wait for one of the entries.
        """
        machine = self._machine
        if machine is None:
            self._apply(entries)
            return
        loop = asyncio.get_running_loop()
        now = loop.time()
        if not is_awaited and machine.allows_late_apply and self._may_delay(now):
            size = self._bytes + _ordinary_bytes(entries)
            if size <= _MAX_BYTES and len(self._entries) + len(entries) <= _MAX_ENTRIES:
                self._entries += entries
                self._bytes = int(size)
                self._late_index = entries[-1].index
                machine.is_late = True
                self._timer = self._timer or loop.call_at(self._next_batch, self.end)
                return
        self._next_batch = now + self._seconds
        self._apply(self._take(now) + entries)

    def on_answered(self, index: int) -> None:
        """Let `catch_up` wait for the committed entry `index`, whose callers have their results."""
        self._late_index = index
        self._answered_index = index
        self._answered_until = asyncio.get_running_loop().time() + self._proposal_timeout
        if self._machine is not None:
            self._machine.is_late = True

    def _may_delay(self, now: float) -> bool:
        state = self._state
        is_needed = state.has_apply_waiters or state.is_quitting or not state.has_data
        is_busy = self._applier.is_behind or self._applier.expects_snapshot
        return self._prompt_until <= now < self._next_batch and not is_needed and not is_busy

    def on_wait(self) -> None:
        """End the delay, and begin none for a short time, because a call waits for the node."""
        self._prompt_until = asyncio.get_running_loop().time() + _PROMPT_SECONDS
        self.end()

    def end(self) -> None:
        """Pass the late entries to the applier now."""
        if self._entries:
            now = asyncio.get_running_loop().time()
            self._next_batch = now + self._seconds
            self._apply(self._take(now))

    def _take(self, now: float) -> list[Entry]:
        """Remove and return the late entries."""
        entries = self._entries
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._entries = []
            self._bytes = 0
            self._catch_up_until = now + _CATCH_UP_SECONDS
        return entries

    def _apply(self, entries: list[Entry]) -> None:
        self._applier.enqueue(entries)
        self._applier.advance_to(entries[-1].index)

    @property
    def is_late(self) -> bool:
        """True while the state lacks an entry that was delayed, or answered at its commit."""
        return self._state.applied < self._late_index

    def on_applied(self) -> None:
        """Update `PersistentStateMachine.is_late` after a change of the applied index."""
        if self._machine is not None and self._machine.is_late:
            self._machine.is_late = self.is_late

    async def catch_up(self, timeout: float) -> None:
        """Wait until the late entries are applied, for at most half of `timeout` seconds.

        Raises:
            NodeStopped: the node has stopped.
        """
        if not self.is_late:
            return
        self.on_wait()
        index = self._late_index
        now = asyncio.get_running_loop().time
        deadline = now() + timeout / 2
        # The wait has steps, because the state machine can become unusable without an event.
        seconds = math.inf
        while seconds > _CATCH_UP_SECONDS and self._state.applied < index:
            seconds = min(self._catch_up_limit(), deadline) - now()
            if seconds > 0:
                with suppress(DeadlineExceeded):
                    step = min(seconds, _CATCH_UP_SECONDS)
                    await self._state.wait_for_applied(index, timeout=step)

    def _catch_up_limit(self) -> float:
        """Return the time of the event loop at which `catch_up` stops waiting."""
        is_usable = self._machine is None or self._machine.is_usable
        if is_usable and self._state.applied < self._answered_index:
            return self._answered_until
        return self._catch_up_until


def _ordinary_bytes(entries: list[Entry]) -> float:
    """Return the size of the data of `entries`. It is infinite if one of them must not be late."""
    size = 0
    for entry in entries:
        if entry.entry_type or entry.context or not entry.data:
            return math.inf
        size += len(entry.data)
    return size
