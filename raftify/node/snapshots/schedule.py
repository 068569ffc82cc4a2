"""SnapshotSchedule: says when a regular snapshot is due although no caller needs one.

Without snapshots, the log would fill the disk, and each start would apply all entries again (paper
section 7). A snapshot is due for one of these reasons:

- The entries, their bytes or the time since the latest snapshot have reached `SnapshotLimits`.
- The storage quota needs space, a snapshot would free most of the log, and at least one of those
  limits is enabled.
- An undo would apply entries for a long time, or need code that this release may lack.
"""

from __future__ import annotations

import asyncio
from math import inf
from typing import Final

from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.context import NodeContext
from raftify.node.snapshots.compaction import LogCompaction
from raftify.node.snapshots.limits import SnapshotLimits
from raftify.node.snapshots.turns import SnapshotTurns

#: A snapshot is due when `apply` has run for these seconds, and for this multiple of the duration
#: of a snapshot. That limits the replay of an undo, and adds at most a tenth to the work.
_REPLAY_SECONDS: Final = 1.0
_REPLAY_FACTOR: Final = 10
#: A leader hands over for a snapshot of unknown duration. But its `apply` is usually the slowest,
#: so it waits longer, and a follower measures that duration first.
_UNMEASURED_REPLAY_SECONDS: Final = 4.0


class SnapshotSchedule:
    """Compares the log since the latest snapshot with the limits."""

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        compaction: LogCompaction,
        turns: SnapshotTurns,
    ) -> None:
        self._config = context.config
        self._state = context.state
        self._storage = context.storage
        self._runner = runner
        self._compaction = compaction
        self._sizes = compaction.sizes
        self._turns = turns
        self._is_wanted = False
        #: The applied bytes when the latest saved snapshot began, and when the current one began.
        self._bytes_before_snapshot = 0
        self._bytes_at_snapshot = 0
        #: The applied index and the applied bytes that reach a limit, as of the last `is_due`.
        self._limit_index = 0.0
        self._limit_bytes = 0.0
        #: When the latest snapshot was saved or the node began to run, on the event loop's clock.
        self._last_snapshot_time = 0.0

    def want(self) -> None:
        """Take a snapshot soon, as if it had reached a limit."""
        self._is_wanted = True

    def on_start(self) -> None:
        self._last_snapshot_time = asyncio.get_running_loop().time()

    def on_snapshot_begun(self) -> None:
        self._bytes_at_snapshot = self._sizes.total

    def on_snapshot_saved(self) -> None:
        self._bytes_before_snapshot = self._bytes_at_snapshot
        self._is_wanted = False
        self._last_snapshot_time = asyncio.get_running_loop().time()

    def is_at_limit(self, index: int) -> bool:
        """A quick check after each batch, whose last entry has `index`."""
        return index >= self._limit_index or self._sizes.total >= self._limit_bytes

    def is_due(self, now: float) -> bool:
        config = self._config
        applied = self._state.applied
        snapshot = self._storage.latest_snapshot()
        latest = snapshot.metadata.index
        # During a stop, a snapshot would delay the last results, and their callers would fail.
        if applied <= latest or self._state.stop.is_quitting:
            return False
        limits = SnapshotLimits.of(config, snapshot)
        self._limit_index = latest + (limits.entries or inf)
        self._limit_bytes = self._bytes_before_snapshot + (limits.bytes or inf)
        by_time = 0 < config.snapshot_interval <= now - self._last_snapshot_time
        is_enabled = any((limits.entries, limits.bytes, config.snapshot_interval))
        by_space = is_enabled and self._compaction.frees_space(latest)
        by_replay = is_enabled and self._is_replay_long()
        return self.is_at_limit(applied) or by_time or by_space or by_replay or self._is_wanted

    def _is_replay_long(self) -> bool:
        runner = self._runner
        seconds = runner.durations.expected_snapshot
        least = _UNMEASURED_REPLAY_SECONDS if self._turns.lacks_first_stall() else _REPLAY_SECONDS
        is_long = runner.durations.apply > max(least, _REPLAY_FACTOR * seconds)
        return is_long and not runner.state_machine.has_atomic_apply
