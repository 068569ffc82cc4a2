"""CatchUpPacer: limits the rate at which the leader sends old entries to a follower."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftify.core.membership.progress import ProgressState
from raftify.core.types import Message, Role
from raftify.raft.node.shared.context import NodeContext

#: Size of the appends that are read from the log together, unless a single one is larger.
_STEP_BYTES: Final = 1 << 20
#: Steps that the follower has not acknowledged. They must fit into the send queue.
_MAX_STEPS: Final = 16
#: While clients write, a follower receives this number of old entries for each new one, but at
#: least `_MIN_RATE` per second.
_SPEED: Final = 1.5
_MIN_RATE: Final = 50_000
#: Seconds without a commit after which the rate has no limit. The quorum may need the follower.
_IDLE_SECONDS: Final = 0.1


@dataclass(slots=True)
class _Pause:
    """Ends at a time of the event loop or at a commit index, whichever is reached first."""

    time: float
    committed: float


class CatchUpPacer:
    """Pauses the replication to a follower after each append that ends before the commit index.

    The core alone would read `max_inflight_msgs` appends from the disk at once. That blocks the
    event loop for seconds, and the leader can lose its leadership. Only RaftLoop calls this class.
    """

    def __init__(self, context: NodeContext) -> None:
        settings = context.config.raft_config
        self._raw = context.raw
        self._wake = context.queue.wake
        self._max_inflight = settings.max_inflight_msgs
        self._step = max(_STEP_BYTES // max(settings.max_size_per_msg, 1), 1)
        self._paused: dict[int, _Pause] = {}
        self._committed, self._committed_at = 0, 0.0

    def on_sent(self, messages: Sequence[Message]) -> None:
        """Pause the receivers of `messages` that lack further committed entries."""
        for message in messages:
            if not message.entries or message.entries[-1].index >= message.commit:
                continue
            progress = self._raw.progress(message.to)
            # A later append may have reached the commit index.
            if progress is not None and progress.next_idx <= message.commit:
                now = asyncio.get_running_loop().time()
                pause = self._paused.setdefault(message.to, _Pause(now, message.commit))
                if progress.state is ProgressState.REPLICATE:  # probes can be repeated
                    pause.time += len(message.entries) / _MIN_RATE
                    pause.committed += len(message.entries) / _SPEED
                self._raw.adjust_max_inflight_msgs(message.to, 0)
                self._wake()

    def process(self) -> None:
        """Send the next appends to the followers whose pause has ended.

        No timer is needed: commits, responses and ticks all cause an iteration of RaftLoop.
        """
        if not self._paused:
            return
        raw, now = self._raw, asyncio.get_running_loop().time()
        committed = raw.committed
        if committed != self._committed:
            self._committed, self._committed_at = committed, now
        is_idle = now >= self._committed_at + _IDLE_SECONDS
        for node_id, pause in list(self._paused.items()):
            progress = raw.progress(node_id)
            if progress is None or raw.role is not Role.LEADER:
                self._release(node_id)
            elif progress.state is not ProgressState.REPLICATE:
                continue  # probes and snapshots are sent during a pause, too
            elif progress.next_idx > committed:
                self._release(node_id)
            elif is_idle or now >= pause.time or committed >= pause.committed:
                # The next pause begins at the end of this one: a large commit can end several.
                pause.time, pause.committed = min(pause.time, now), min(pause.committed, committed)
                limit = min(progress.inflight + self._step, _MAX_STEPS * self._step)
                raw.adjust_max_inflight_msgs(node_id, min(limit, self._max_inflight))
                raw.send_appends(node_id)
                raw.adjust_max_inflight_msgs(node_id, 0)
                if (sent := raw.progress(node_id)) and sent.next_idx > committed:
                    self._release(node_id)

    def _release(self, node_id: int) -> None:
        del self._paused[node_id]
        self._raw.adjust_max_inflight_msgs(node_id, self._max_inflight)
        self._raw.send_appends(node_id)
