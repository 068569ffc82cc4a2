"""SnapshotWriter: writes the state to a file, for each kind of snapshot, one at a time.

A node writes three kinds of snapshots:

| Kind | When | Saved as | If it fails |
|---|---|---|---|
| FIRST | before the first entry of a cluster | the latest snapshot | the node stops |
| REGULAR | at a limit, or on request | the latest snapshot | another attempt follows later |
| STOP | at a clean stop | a separate file | the next start applies the log again |

Each of them goes through the steps in `_TRANSITIONS`, and `_RULES` has their differences.
`SnapshotManager` saves the first two kinds, and `StopSnapshot` the third.

A *received* snapshot is a REGULAR one of the leader. The ready loop saves it if it replaces the
log, and `StateCopies` if it replaces only the state. It needs no step here, so it can arrive at any
time. These are all rules between the snapshots of a node:

- A received snapshot wins against an own one with the same or a lower index. The node may have
  copied it to replace a wrong state.
- A STOP snapshot counts only while it is newer than the latest snapshot, and is deleted afterwards.
- A member that waits for a copy loses its turn, because the leader needs that turn for the copy.

Example: a REGULAR snapshot is due on a follower. The step is AWAITING_TURN until the leader agrees.
The state machine then writes the file (WRITING), and the storage makes it the latest snapshot
(SAVING). If the node stops meanwhile, the step returns to IDLE, and the STOP snapshot begins.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from enum import Enum, auto
from typing import Final, NamedTuple, TypeVar

from raftify.core.types import SnapshotMetadata
from raftify.errors import InvariantViolation
from raftify.node.apply.snapshot_calls import SnapshotCalls
from raftify.node.loop.quota import StorageQuota
from raftify.node.shared.context import NodeContext
from raftify.node.snapshots.turns import SnapshotTurns
from raftify.storage.snapshot_files import FIRST_ID
from raftify.wire.records import SnapshotSink

T = TypeVar("T")


class Kind(Enum):
    """The snapshots that a node writes itself."""

    FIRST = auto()
    REGULAR = auto()
    STOP = auto()


class Step(Enum):
    """How far the current snapshot is."""

    IDLE = auto()
    #: The leader has not allowed the snapshot yet. Most snapshots pass this step at once.
    AWAITING_TURN = auto()
    #: The state machine writes the file.
    WRITING = auto()
    #: The file has the state. The caller makes it durable.
    SAVING = auto()


#: An error, a cancellation and a snapshot that has become unnecessary lead to IDLE.
_TRANSITIONS: Final = {
    Step.IDLE: {Step.AWAITING_TURN},
    Step.AWAITING_TURN: {Step.WRITING, Step.IDLE},
    Step.WRITING: {Step.SAVING, Step.IDLE},
    Step.SAVING: {Step.IDLE},
}


class _Rules(NamedTuple):
    #: The other members could take the same snapshot at the same time; see `turns.py`.
    takes_turns: bool
    #: The node cannot run without it. So the storage quota does not apply, and it has a fixed name.
    is_essential: bool
    #: The caller waits until an unfinished file is deleted. A stop must not: after its timeout, the
    #: state machine may still occupy the thread.
    awaits_cleanup: bool


_RULES: Final = {
    Kind.FIRST: _Rules(takes_turns=False, is_essential=True, awaits_cleanup=True),
    Kind.REGULAR: _Rules(takes_turns=True, is_essential=False, awaits_cleanup=True),
    Kind.STOP: _Rules(takes_turns=False, is_essential=False, awaits_cleanup=False),
}


class SnapshotWriter:
    """The snapshot that this node is taking. Enter `taking`, and call `write` inside it."""

    def __init__(
        self, context: NodeContext, calls: SnapshotCalls, quota: StorageQuota, turns: SnapshotTurns
    ) -> None:
        self._context = context
        self._calls = calls
        self._quota = quota
        self._turns = turns
        self._lock = asyncio.Lock()
        self._step = Step.IDLE
        self._rules = _RULES[Kind.REGULAR]

    def _enter(self, step: Step) -> None:
        if step not in _TRANSITIONS[self._step]:
            raise InvariantViolation(f"a snapshot cannot go from {self._step} to {step}")
        self._step = step

    @asynccontextmanager
    async def taking(self, kind: Kind, *, is_urgent: bool = False) -> AsyncIterator[None]:
        """Wait until a snapshot of this kind may begin. See `SnapshotTurns.turn`."""
        async with self._lock:
            rules = self._rules = _RULES[kind]
            turn = self._turns.turn(is_urgent=is_urgent) if rules.takes_turns else nullcontext()
            self._enter(Step.AWAITING_TURN)
            try:
                async with turn:
                    yield
            finally:
                self._enter(Step.IDLE)

    async def write(
        self,
        get_metadata: Callable[[], SnapshotMetadata | None],
        finish: Callable[[SnapshotMetadata, SnapshotSink], Awaitable[T]],
    ) -> T | None:
        """Write the state to a new file, and return the result of `finish` for it.

        Return None if `SnapshotCalls.snapshot` does. An unfinished file is deleted.
        """
        thread = self._context.executors.writer
        sinks: list[SnapshotSink] = []
        self._enter(Step.WRITING)
        try:
            # Creating the file may block. The thread stores the sink in the list, so that the file
            # is removed even if this task is cancelled meanwhile.
            await thread.run(lambda: sinks.append(self._create_sink()))
            metadata = await self._calls.snapshot(get_metadata, sinks[0])
            if metadata is None:
                return None
            self._enter(Step.SAVING)
            return await finish(metadata, sinks[0])
        finally:
            cleanup = thread.run(_abort_all, sinks)
            if self._rules.awaits_cleanup:
                # The thread would skip a call that is cancelled before it has begun.
                await asyncio.shield(cleanup)

    def _create_sink(self) -> SnapshotSink:
        if not self._rules.is_essential:
            return self._quota.create_snapshot_sink()
        context = self._context
        return context.storage.create_snapshot_sink(f"{FIRST_ID}{context.state.node_id}")


def _abort_all(sinks: list[SnapshotSink]) -> None:
    """Delete the files of `sinks` that are not finished.

    Call it on the snapshot thread. It then runs after a call that is still creating a sink.
    """
    for sink in sinks:
        sink.abort()
