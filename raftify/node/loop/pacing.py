"""Chooses when the leader sends what the core would send at once.

Each message costs the leader and the follower time that the writes of clients need. So two classes
delay the messages that no caller waits for:

- `CommitBroadcaster` tells the followers how far they may apply.
- `CatchUpPacer` limits the rate of old entries for a follower that lags.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftify.core.progress import ProgressState
from raftify.core.raw_node import RawNode
from raftify.core.runs import count_entries
from raftify.core.types import Message, Role
from raftify.errors import NodeStopped
from raftify.node.shared.context import NodeContext

#: Seconds after the last batch until an idle leader sends its applied index.
_DELAY: Final = 0.01
#: The least seconds between two approvals in appends, unless a follower waits.
_INTERVAL: Final = 0.025
#: Seconds without a batch after which a leader counts as idle.
_IDLE_SECONDS: Final = 0.1

#: Bytes of the appends of one step. A step has at least one append, which can be larger.
_STEP_BYTES: Final = 1 << 20
#: The most steps that a follower has not acknowledged. They must fit into the send queue.
_MAX_STEPS: Final = 16
#: While clients write, a follower receives this number of old entries for each new one, but at
#: least `_MIN_RATE` per second.
_SPEED: Final = 1.5
_MIN_RATE: Final = 50_000


class CommitBroadcaster:
    """Sends messages if the followers lack the applied index of this leader.

    A follower applies an entry only when it knows that the entry is committed, and that the leader
    has applied it. A message after each batch would double the number of messages without need,
    because a later append has both indexes, too. So a node turns the messages of the core off
    (`skip_bcast_commit`), and this class chooses the time of each approval.

    Steady writes: a batch costs a follower as much as dozens of entries, and with SQLite a commit.
    So the appends approve further entries only after an interval, and the follower applies them
    together.

    No further append: the leader applies entry 7, and no append approves it soon. The leader then
    sends heartbeats. While further entries are on their way, it waits for the whole interval,
    because the append after them has the approval, too. After an idle time, another append is
    unlikely, so it sends the index at once, for `wait_for`.

    A follower waits: it has forwarded a proposal or a read, and its caller continues only when the
    follower has applied some entry. The leader then sends appends as soon as it has applied that
    entry.
    """

    def __init__(self, context: NodeContext) -> None:
        self._state = context.state
        self._queue = context.queue
        self._raw = context.raw
        #: The last applied index that was sent, which further appends repeat.
        self.sent = 0
        #: The time of the event loop from which an append carries a newer index.
        self._interval_end = 0.0
        #: The last index for which a follower waits.
        self._wanted = 0
        self._last_batch_time = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def on_applied(self) -> None:
        """Record that this leader has applied a batch."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        was_idle = now - self._last_batch_time > _IDLE_SECONDS
        self._last_batch_time = now
        if self.sent < self._wanted or was_idle:
            self._send(RawNode.broadcast_commit)
        elif self._timer is None:
            self._timer = loop.call_later(_DELAY, self._on_timer)

    def on_appended(self) -> None:
        """Let the appends of new proposals carry the applied index, if its interval has passed.

        A follower whose replication is paused gets no such append. It learns the index from a later
        append or heartbeat.
        """
        now = asyncio.get_running_loop().time()
        if now >= self._interval_end:
            self.sent = self._state.applied
            self._interval_end = now + _INTERVAL

    def end_interval(self) -> None:
        """Let the next append carry the applied index, because a follower may wait for it."""
        self._interval_end = 0.0

    def send_soon(self, index: int = 0) -> None:
        """Send each applied index at once until it reaches `index`, by default the present one."""
        index = index or self._state.applied
        if index > self._state.applied:
            self._wanted = max(index, self._wanted)
        elif index > self.sent:
            self._send(RawNode.broadcast_commit)

    def _send(self, function: Callable[[RawNode], None]) -> None:
        self.sent = self._state.applied
        with suppress(NodeStopped):
            self._queue.put_call(function)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        """Send an unsent index if its delay has passed since the last batch, or wait on."""
        self._timer = None
        if self._state.applied <= self.sent:
            return
        loop = asyncio.get_running_loop()
        delay = _INTERVAL if self._state.applied < self._raw.last_index else _DELAY
        remaining = self._last_batch_time + delay - loop.time()
        # Timers may fire slightly early. A very short timer might not advance the clock at all, and
        # would be started again and again.
        if remaining > _DELAY / 100:
            self._timer = loop.call_later(remaining, self._on_timer)
        else:
            self._send(RawNode.ping)


@dataclass(slots=True)
class _Hold:
    """The next step is due at `time`, or as soon as the commit index reaches `committed`."""

    time: float
    committed: float


class CatchUpPacer:
    """Holds and continues the replication to followers that lag. Only ReadyLoop calls it.

    A follower that was down can lack millions of entries. The core would read `max_inflight_msgs`
    appends for it from the disk at once. That blocks the event loop for seconds, and the leader can
    lose its leadership.

    So the leader *holds* a follower after an append that ends before the commit index: it sets the
    core's limit of appends in flight for this follower to 0. `process` then raises the limit for a
    moment to send one *step*: about 1 MiB of appends, but at least one append. The delay before the
    next step depends on the number of entries that were sent.

    Example: the commit index is 900,000, and node 2 has 100,000 entries. A step sends 3,000
    entries. The next step follows after 60 ms (50,000 entries per second) or after 2,000 new
    commits (1.5 old entries for each new one), whichever is first. So the limit lets node 2 gain on
    the leader at any write rate. If nothing was committed for 0.1 s, each iteration of ReadyLoop
    sends a step, because the cluster is idle or needs node 2 for its quorum.

    Invariants:

    - No step raises the appends in flight beyond 16 steps, or beyond `max_inflight_msgs`. Further
      steps wait for the follower's acknowledgements, also in an idle cluster.
    - The normal limit returns when all committed entries were sent to the follower, when it is no
      longer a member, or when this node no longer leads.
    - Heartbeats and the appends that probe a follower's log are not delayed. If the next entries
      were compacted during a hold, the next step starts the snapshot.
    """

    def __init__(self, context: NodeContext, raw: RawNode) -> None:
        settings = context.config.raft_config
        self._raw = raw
        self._wake = context.queue.wake
        self._max_inflight = settings.max_inflight_msgs
        #: The number of appends in a step.
        self._step = max(_STEP_BYTES // max(settings.max_size_per_msg, 1), 1)
        self._held: dict[int, _Hold] = {}
        #: The commit index that `process` saw last, and the time at which it first saw this value.
        self._committed = 0
        self._committed_at = 0.0

    def on_sent(self, messages: Sequence[Message]) -> None:
        """Hold the receivers of `messages` that lack further committed entries."""
        for message in messages:
            if not message.entries or message.entries[-1].end > message.commit:
                continue
            progress = self._raw.progress(message.to)
            # A later append may have reached the commit index.
            if progress is not None and progress.next_idx <= message.commit:
                now = asyncio.get_running_loop().time()
                hold = self._held.setdefault(message.to, _Hold(now, message.commit))
                # In the state PROBE, the same entries can be sent many times. They add no delay.
                if progress.state is ProgressState.REPLICATE:
                    hold.time += count_entries(message.entries) / _MIN_RATE
                    hold.committed += count_entries(message.entries) / _SPEED
                self._raw.adjust_max_inflight_msgs(message.to, 0)
                self._wake()

    def process(self) -> None:
        """Send the next appends to the followers whose hold has ended.

        No timer is needed: commits, responses and ticks all cause an iteration of ReadyLoop.
        """
        if not self._held:
            return
        raw, now = self._raw, asyncio.get_running_loop().time()
        committed = raw.committed
        if committed != self._committed:
            self._committed, self._committed_at = committed, now
        is_idle = now >= self._committed_at + _IDLE_SECONDS
        for node_id, hold in list(self._held.items()):
            progress = raw.progress(node_id)
            if progress is None or raw.role is not Role.LEADER:
                self._release(node_id)
            elif progress.state is not ProgressState.REPLICATE:
                continue  # probes and snapshots are sent during a hold, too
            elif progress.next_idx > committed:
                self._release(node_id)
            elif is_idle or now >= hold.time or committed >= hold.committed:
                # The next delay counts from the point at which this step was due, not from now. So
                # one large commit can make several steps due.
                hold.time, hold.committed = min(hold.time, now), min(hold.committed, committed)
                limit = min(progress.inflight + self._step, _MAX_STEPS * self._step)
                raw.adjust_max_inflight_msgs(node_id, min(limit, self._max_inflight))
                raw.send_appends(node_id)
                raw.adjust_max_inflight_msgs(node_id, 0)
                if (sent := raw.progress(node_id)) and sent.next_idx > committed:
                    self._release(node_id)

    def _release(self, node_id: int) -> None:
        """End the hold of a follower: the core sends appends to it as usual."""
        del self._held[node_id]
        self._raw.adjust_max_inflight_msgs(node_id, self._max_inflight)
        self._raw.send_appends(node_id)
