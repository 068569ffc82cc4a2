"""HandOver: moves the leadership away from a node on which entries have failed.

Only the leader's state has a half-applied entry. If its undo would take long, the leader transfers
the leadership first, so that good calls do not wait for it.

Example: entry 7 fails on node 1, whose restore takes 4 s. Node 1 commits the rejection, and hands
over to node 2. The callers of the entries 8 and 9 get their results from node 2. The caller of
entry 7 waits for the undo on node 1, because its next call would otherwise hit node 2 at once.
The successor is never a member whose state differs, because it may lack acknowledged writes.

The cause of a failure can also be the leader's own machine, state or release. It would then refuse
good calls forever. So a leader that has rejected several entries transfers the leadership after
some time. That time doubles with each such transfer, because bad calls fail on each leader, and
each transfer ends the work that depends on a term.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftify.errors import RaftifyError
from raftify.node.leader.transfer import LeaderTransfer
from raftify.node.shared.context import NodeContext
from raftify.wire.report import RunningState

# All times in these constants are numbers of election timeouts.
#: A leader transfers the leadership before an undo that takes longer.
_LONG_UNDO: Final = 0.1
#: The time for which a leader keeps its role although it rejects entries, at first and at most.
_FIRST_PATIENCE: Final = 10
_MAX_PATIENCE: Final = 1280
#: After this time without a rejection by this node, it has the first patience again.
_MEMORY: Final = 3600


class HandOver:
    """Transfers the leadership before a long undo, and after repeated rejections."""

    def __init__(self, context: NodeContext, transfer: LeaderTransfer) -> None:
        self._context = context
        self._state = context.state
        self._raw = context.raw
        self._condition = context.state.condition
        self._transfer = transfer
        self._unit = context.config.election_timeout
        self._patience = _FIRST_PATIENCE
        #: The term and the time of this node's last rejection.
        self._last_term = 0
        self._last_time = 0.0
        #: The term in which this node has rejected more than one entry, until the transfer.
        self._suspect_term = 0

    async def before_undo(self, index: int, seconds: float) -> bool:
        """Wait for the rejection, and transfer the leadership. Return True if that has worked.

        A `restore` can hold the GIL. That would delay both, and cause an election.

        Args:
            index: the failed entry.
            seconds: the expected duration of the undo.
        """
        state, raw, approvals = self._state, self._raw, self._condition.approvals

        def is_decided() -> bool:
            is_open = index in approvals.failures and index > approvals.approved
            return not (is_open and state.running is RunningState.RUNNING)

        def has_next_leader_begun() -> bool:
            return raw.match_term(state.conf_applied_index, raw.term)

        is_long = seconds > _LONG_UNDO * self._unit
        with suppress(RaftifyError):
            await state.wait_until(is_decided, timeout=self._unit, what="the decision")
            if state.is_leader and is_long and self._agreeing_voters():
                await state.wait_until(
                    lambda: bool(self._successors(index)),
                    timeout=min(seconds, self._unit),
                    what="a successor",
                )
                await self._transfer.transfer_to_best(among=self._successors(index))
                await state.wait_until(
                    has_next_leader_begun, timeout=self._unit, what="the next leader"
                )
                return not state.is_leader
        return False

    def _agreeing_voters(self) -> set[int]:
        """Return the voters that can lead, and report no difference of their states."""
        members = self._context.health.members
        return {i for i in self._transfer.able_voters() if not members[i].is_diverged}

    def _successors(self, index: int) -> list[int]:
        """Return the voters that have all committed entries, and no undo of an earlier entry."""
        earlier = max((each for each in self._condition.rejected if each < index), default=0)
        matched, activity = self._transfer.active_voters(), self._context.activity
        return [
            node_id
            for node_id in self._agreeing_voters()
            if matched[node_id] >= self._raw.committed and activity.has_applied(node_id, earlier)
        ]

    def on_rejection(self) -> None:
        """Record that this leader has appended a rejection."""
        now = asyncio.get_running_loop().time()
        if now > self._last_time + _MEMORY * self._unit:
            self._patience = _FIRST_PATIENCE
        if self._last_term == self._raw.term:
            self._suspect_term = self._raw.term
        self._last_term, self._last_time = self._raw.term, now

    def on_tick(self) -> None:
        if not (self._state.is_leader and self._suspect_term == self._raw.term):
            return
        due = self._context.activity.leader_since + self._patience * self._unit
        is_due = asyncio.get_running_loop().time() > due and not self._condition.approvals.failures
        if is_due and (voters := self._transfer.able_voters()):
            self._suspect_term = 0
            self._patience = min(2 * self._patience, _MAX_PATIENCE)
            leaving = self._transfer.transfer_to_best(among=voters)
            self._context.background.add(asyncio.create_task(leaving), "transfer leadership")
