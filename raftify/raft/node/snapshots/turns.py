"""SnapshotTurns: the members take their snapshots one after another, the leader last."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from raftify.errors import DeadlineExceeded, NodeStopped, RaftifyError
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.leader.leader_client import LeaderClient
from raftify.raft.node.leader.leader_transfer import LeaderTransfer
from raftify.raft.node.shared.context import NodeContext

#: Seconds between two requests for a turn, or for more time.
_ASK_INTERVAL: Final = 0.5
#: Seconds without a request after which a member loses its turn. A snapshot can block the whole
#: process, for example with `json.dumps` of a large state.
_TURN_SECONDS: Final = 30.0
#: A snapshot is short if it takes less than this part of the election timeout.
_SHORT: Final = 0.5


class SnapshotTurns:
    """Grants turns if this node leads, and otherwise asks the leader for them.

    The members reach the limits in `Config` at the same index. Without turns, all their disks would
    be busy at once, and no majority could write to its log. The state machine also applies no
    entries while its `snapshot` method runs. On the leader, this pause stops all writes, so before
    a long one it transfers its leadership.

    Short snapshots need no turn. The previous one shows how long they are. Before its first one, a
    leader knows it from the reports of the others.
    """

    def __init__(
        self,
        context: NodeContext,
        runner: StateMachineRunner,
        leader: LeaderClient,
        leader_transfer: LeaderTransfer,
    ) -> None:
        config = context.config
        self._state = context.state
        self._raw = context.raw
        self._activity = context.activity
        self._background = context.background
        self._runner = runner
        self._leader = leader
        self._leader_transfer = leader_transfer
        self._timeout = config.request_timeout
        self._max_turn = config.snapshot_timeout
        self._election_timeout = config.election_timeout
        #: The last pause that another member has reported, in seconds.
        self._reported_pause: float | None = None
        #: The member that has reported it.
        self._last_finished = 0
        #: Ends this node's current or last turn.
        self._keeping: asyncio.Task[None] | None = None
        #: This node waits for its turn, or takes a snapshot that may be long.
        self.is_busy = False
        self._holder = 0
        self._turn_end = 0.0
        self._held_until = 0.0
        #: When each member has last asked, in the order in which they began to ask.
        self._waiting: dict[int, float] = {}

    # -- on the leader ----------------------------------------------------------------------

    def answer(self, node_id: int, pause: float | None) -> bool:
        """Handle a request of member `node_id`; see `NodeApi.snapshot_turn`."""
        if pause is not None:
            self._reported_pause = pause
            self._last_finished = node_id
            if self._holder == node_id:
                self._held_until = 0.0
            return False
        if node_id == self._state.node_id != self._holder:
            return False  # this node became leader after it had sent the request
        return self._request(node_id)

    def _request(self, node_id: int) -> bool:
        """Return True if `node_id` has the turn: it is free, and no other member waits for longer.

        A turn ends after `Config.snapshot_timeout`, because the `snapshot` method can hang.
        """
        now = asyncio.get_running_loop().time()
        if node_id == self._holder and now < min(self._held_until, self._turn_end):
            self._held_until = now + _TURN_SECONDS
            return True
        # A new leader learns who has the turn when that member asks for more time. The others go
        # first: the former leader may have transferred its leadership to take its own snapshot.
        is_new = now - self._activity.leader_since < 2 * _ASK_INTERVAL
        if not is_new or node_id != self._state.node_id:
            self._waiting[node_id] = now
        self._waiting = {i: t for i, t in self._waiting.items() if now - t < 2 * _ASK_INTERVAL}
        is_first = next(iter(self._waiting), 0) == node_id
        if is_new or now < min(self._held_until, self._turn_end) or not is_first:
            return False
        del self._waiting[node_id]
        self._holder = node_id
        self._turn_end = now + self._max_turn
        self._held_until = now + _TURN_SECONDS
        return True

    # -- on the member that takes a snapshot ------------------------------------------------

    @asynccontextmanager
    async def turn(self, *, is_urgent: bool) -> AsyncIterator[None]:
        """Wait for this node's turn, and run the block in it.

        Args:
            is_urgent: a caller or a follower waits for the snapshot. If it is unknown how long it
                takes, the node takes it immediately.
        """
        state, runner = self._state, self._runner
        if not state.membership.member_ids() - {state.node_id}:
            yield
            return
        if self._keeping is not None:
            # Its end would otherwise end the next turn.
            await asyncio.wait([self._keeping])
        seconds = runner.snapshot_seconds
        if seconds is None and is_urgent:
            seconds = runner.snapshot_pause or 0.0
        is_finished = asyncio.Event()
        try:
            if seconds is None or seconds > self._limit:
                self.is_busy = True
                await self._wait_for_turn(is_urgent=is_urgent)
            self._keeping = asyncio.create_task(self._keep_turn(is_finished))
            self._background.add(self._keeping, "end the turn for a snapshot")
            yield
        finally:
            self.is_busy = False
            is_finished.set()

    @property
    def _limit(self) -> float:
        return _SHORT * self._election_timeout

    async def _wait_for_turn(self, *, is_urgent: bool) -> None:
        state = self._state
        loop = asyncio.get_running_loop()
        others_first_until = loop.time() + (0 if is_urgent else self._election_timeout)
        # Transfer only once: a member with an invalid state would transfer the leadership back.
        may_transfer = True
        while True:
            if not state.is_leader:
                if await self._ask():
                    return
            elif loop.time() >= others_first_until and self._request(state.node_id):
                is_long = self._expected_pause(is_urgent=is_urgent) > self._limit
                if may_transfer and is_long and not self._is_requested():
                    may_transfer = False
                    await self._transfer_leadership()
                if self._state.is_leader:  # also if no other voter can take over
                    return
                self._held_until = 0.0
                continue
            await asyncio.sleep(_ASK_INTERVAL)

    def _is_requested(self) -> bool:
        """Return True if a follower needs a snapshot of its whole log, to replace its state.

        Each new leader adds an entry to that log, so after a transfer the snapshot is too old.
        """
        return any(
            progress.pending_request_snapshot and not self._activity.is_inactive(node_id)
            for node_id, progress in self._raw.status().progress.items()
        )

    async def _transfer_leadership(self) -> None:
        """A pause is better than a degraded leader. The second attempt chooses another voter."""
        transfer = self._leader_transfer
        for _ in range(2 if self._last_finished else 1):
            to = transfer.choose(transfer.healthy_voters(), has_snapshot=self._last_finished)
            await transfer.transfer_to_best(among={to})

    def _expected_pause(self, *, is_urgent: bool) -> float:
        pauses = [self._runner.snapshot_pause, self._reported_pause]
        known = [pause for pause in pauses if pause is not None]
        return max(known, default=0.0 if is_urgent else float("inf"))

    async def _ask(self, pause: float | None = None) -> bool:
        try:
            return await self._leader.call(
                lambda leader, remaining: leader.snapshot_turn(
                    self._state.node_id, pause=pause, timeout=remaining
                ),
                timeout=self._timeout,
                what="the request for a snapshot",
                repeatable=True,
            )
        except NodeStopped:
            raise
        except RaftifyError:
            # Without a leader, a pause delays no write.
            return True

    async def _keep_turn(self, is_finished: asyncio.Event) -> None:
        """Ask for more time until the snapshot is finished and this node has caught up.

        A leader that is about to take its snapshot transfers leadership to a node that has applied
        all entries, so that the writes continue immediately.
        """
        state = self._state
        while not is_finished.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(is_finished.wait(), _ASK_INTERVAL)
                break
            await self._ask()
        committed = state.committed
        with suppress(DeadlineExceeded):
            await state.wait_until(
                lambda: state.applied >= committed,
                timeout=_TURN_SECONDS,
                what="catching up",
            )
        if self._runner.snapshot_pause is not None:
            await self._ask(self._runner.snapshot_pause)
