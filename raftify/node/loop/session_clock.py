"""SessionClock: advances the replicated clocks while this node leads.

All members must see the same time when they apply an entry, so they cannot read their own clocks.
Instead, the leader writes a *stamp* into entries with a session header (`sessions.py`), directly
before it appends them. Other entries are not changed. A stamp has two times:

- The leader's wall clock. It makes the id of a session unique, also after a recovery.
- The monotonic time since this leader's previous stamp, or since its election. The `SessionTable`
  of each member adds these values up to the *elapsed time*, with which sessions expire.

Example: node 1 stamps a batch at second 100, and fails. Node 2 is elected at second 103, and stamps
a batch at second 104. The elapsed time advances by 1 s, whatever the wall clocks show.

While sessions exist, a leader that has written no stamp for 60 s proposes an entry that only
advances the clocks. Otherwise the sessions of an idle cluster would never expire.

Invariants:

- The elapsed time does not advance without a leader, and no interval counts twice.
- Of the entries that are appended together, only the first one with a complete session header has
  the times.
- A stamp that a caller has written itself is overwritten. So a client cannot set the time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from raftify.node.shared.context import NodeContext
from raftify.sessions import CLOCK_ENTRY, EXPIRY_INTERVAL, MICROSECONDS, STAMP, SessionTable
from raftify.wire.session_header import REQUEST, SESSION_PREFIX

_EMPTY_STAMP: Final = STAMP.pack(SESSION_PREFIX, 0, 0)


class SessionClock:
    """Writes the time into entries with a session header, directly before they are appended."""

    def __init__(self, context: NodeContext, sessions: SessionTable) -> None:
        self._context = context
        self._sessions = sessions
        #: The time of the event loop at the last stamp that was appended.
        self._last_stamp = 0.0
        #: The value of `_last_stamp` if the core accepts the batch that was stamped last.
        self._new_stamp = 0.0
        #: When `on_tick` last proposed an entry.
        self._last_tick = 0.0

    def stamp(self, payloads: Sequence[bytes]) -> Sequence[bytes]:
        """Return the payloads with stamps. Call `on_appended` if the core accepts them."""
        self._new_stamp = self._last_stamp
        positions = [i for i, data in enumerate(payloads) if data.startswith(SESSION_PREFIX)]
        if not positions:
            return payloads
        context, state = self._context, self._context.state
        now = self._new_stamp = asyncio.get_running_loop().time()
        # `leader_since` is set only at the end of the iteration in which this node became leader.
        # Until then it is that of an earlier term, so the stamp adds no elapsed time.
        is_known = state.is_leader and state.term == context.raw.term
        start = max(self._last_stamp, context.activity.leader_since) if is_known else now
        time = max(int(context.wall_clock() * MICROSECONDS), 1)
        delta = max(int((now - start) * MICROSECONDS), 0)
        stamped = list(payloads)
        for i in positions:
            data = stamped[i]
            # `time` is 0 after the first stamp. A later entry changes only if its caller has
            # written something into the stamp.
            needs_stamp = time or not data.startswith(_EMPTY_STAMP)
            if needs_stamp and len(data) >= REQUEST.size:
                stamp = STAMP.pack(SESSION_PREFIX, time, delta)
                stamped[i] = stamp + data[STAMP.size :]
                time = delta = 0
        if time:  # all headers were incomplete, so no entry has the time
            self._new_stamp = self._last_stamp
        return stamped

    def on_appended(self) -> None:
        """Record that the core has accepted the last result of `stamp`."""
        self._last_stamp = self._new_stamp

    def on_tick(self) -> None:
        """Advance the clock of an idle cluster while it has sessions, so that they expire."""
        context = self._context
        if not context.state.is_leader or not len(self._sessions):
            return
        loop = asyncio.get_running_loop()
        now = loop.time()
        if now >= max(self._last_stamp, self._last_tick) + EXPIRY_INTERVAL:
            self._last_tick = now
            context.background.add(
                context.queue.put_proposal(CLOCK_ENTRY, loop, now + EXPIRY_INTERVAL)
            )
