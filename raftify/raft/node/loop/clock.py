"""LeaderClock: advances the replicated clocks while this node leads."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Sequence
from typing import Final

from raftify.raft.node.shared.context import NodeContext
from raftify.raft.sessions import (
    CLOCK_ENTRY,
    EXPIRY_INTERVAL,
    MICROSECONDS,
    REQUEST,
    SESSION_PREFIX,
    STAMP,
    SessionTable,
)

_EMPTY_STAMP: Final = STAMP.pack(SESSION_PREFIX, 0, 0, 0, 0)


def clock_entry_of(cluster_uid: str) -> bytes:
    """Return an entry with the stamp of this cluster and the earliest possible time."""
    stamp = STAMP.pack(SESSION_PREFIX, 0, 1, 0, zlib.crc32(cluster_uid.encode()))
    return stamp + CLOCK_ENTRY[STAMP.size :]


class LeaderClock:
    """Writes the time into entries with a session header, directly before they are appended.

    The elapsed time counts from this leader's previous stamp or its election. So it is independent
    of all wall clocks, and does not advance without a leader.
    """

    def __init__(self, context: NodeContext, sessions: SessionTable) -> None:
        self._context = context
        self._sessions = sessions
        self._last_stamp = self._new_stamp = self._last_tick = 0.0

    def stamp(self, payloads: Sequence[bytes], terms: Sequence[int]) -> Sequence[bytes]:
        """Return the payloads with stamps. Call `on_appended` if the core accepts them.

        Args:
            terms: those of the proposals. Only this node's program can set one.
        """
        self._new_stamp = self._last_stamp
        positions = [i for i, data in enumerate(payloads) if data.startswith(SESSION_PREFIX)]
        if not positions:
            return payloads
        context, state = self._context, self._context.state
        now = self._new_stamp = asyncio.get_running_loop().time()
        # `leader_since` is set at the end of the iteration in which this node became leader.
        is_known = state.is_leader and state.term == context.raw.term
        start = max(self._last_stamp, context.activity.leader_since) if is_known else now
        time = max(int(context.wall_clock() * MICROSECONDS), 1)
        delta = max(int((now - start) * MICROSECONDS), 0)
        cluster = zlib.crc32(state.cluster_uid.encode())
        stamped = list(payloads)
        for i in positions:
            data = stamped[i]
            needs_stamp = time or terms[i] or not data.startswith(_EMPTY_STAMP)
            if needs_stamp and len(data) >= REQUEST.size:
                stamp = STAMP.pack(SESSION_PREFIX, terms[i], time, delta, cluster)
                stamped[i] = stamp + data[STAMP.size :]
                time = delta = cluster = 0
        if time:  # all headers were incomplete
            self._new_stamp = self._last_stamp
        return stamped

    def on_appended(self) -> None:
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
