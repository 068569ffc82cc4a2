"""LeaderTransfer: transfers leadership to another voter (thesis section 3.10)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftify.concurrency.tasks import Deadline
from raftify.core.types import INVALID_ID
from raftify.errors import RaftifyError, TransferRejected
from raftify.raft.node.shared.context import NodeContext


class LeaderTransfer:
    """Transfers leadership to a given voter or to the most up-to-date one, and waits for it."""

    def __init__(self, context: NodeContext) -> None:
        config = context.config
        self._state = context.state
        self._raw = context.raw
        self._executor = context.loop_executor
        self._activity = context.activity
        #: Seconds. The core aborts a transfer after one election timeout, and the next election may
        #: take another one.
        self._transfer_timeout = 2 * config.election_timeout
        self._min_interval = config.conf_change_request_timeout
        self._no_transfer_before = 0.0

    async def transfer(self, to: int, *, timeout: float) -> int:
        """Transfer leadership to voter `to`; return its id when it leads.

        With `to` 0, choose the most up-to-date active voter.

        Raises:
            TransferRejected: `to` is not a voter, or did not become leader within one election
                timeout, or no other voter is active.
            DeadlineExceeded: not finished within `timeout` seconds.
        """
        if to == self._state.node_id and self._state.is_leader:
            return to
        return await self._transfer(
            lambda: to or self._most_up_to_date(self._active_voters()), timeout
        )

    async def transfer_to_best(
        self, *, timeout: float | None = None, among: set[int] | None = None
    ) -> None:
        """Before this leader stops or is removed, transfer leadership to avoid a pause.

        Choose the most up-to-date active voter, if given, of those in `among`. Make one attempt of
        at most `timeout` seconds, and ignore a failure.
        """
        if not self._state.is_leader:
            return
        limit = self._transfer_timeout if timeout is None else min(self._transfer_timeout, timeout)
        with suppress(RaftifyError):
            await self._transfer(lambda: self._most_up_to_date(self._active_voters(among)), limit)

    async def transfer_unless_recent(self, *, timeout: float, among: set[int]) -> None:
        """Like `transfer_to_best`, but at most once per `Config.conf_change_request_timeout`.

        If several nodes leave at the same time, each would transfer leadership to the next, and
        none could propose its removal.
        """
        now = asyncio.get_running_loop().time()
        if self._state.is_leader and now >= self._no_transfer_before:
            await self.transfer_to_best(timeout=timeout, among=among)
            self._no_transfer_before = now + self._min_interval

    async def transfer_before_shutdown(self) -> None:
        """Like `transfer_to_best`, but only if the other voters have a quorum without this node.

        Otherwise the new leader would accept proposals that it cannot commit.
        """
        voters = self._state.membership.conf_state.voters
        if self._state.is_leader and len(self._active_voters()) > len(voters) // 2:
            await self.transfer_to_best()

    def _active_voters(self, among: set[int] | None = None) -> dict[int, int]:
        """Return the other active voters with the last entry that each has acknowledged."""
        voters, own_id = self._state.membership.conf_state.voters, self._state.node_id
        return {
            i: progress.matched
            for i, progress in self._raw.status().progress.items()
            if i in voters and i != own_id and (among is None or i in among)
            if not self._activity.is_inactive(i)
        }  # fmt: skip

    def _most_up_to_date(self, matched: dict[int, int]) -> int:
        """Prefer this node's `program_version`: another release may be unable to serve yet."""
        if not matched:
            raise TransferRejected(
                "no other voter was active within the last election timeout, so none can become "
                "leader: start or add one first"
            )
        return max(matched, key=lambda i: (self._activity.has_own_version(i), matched[i], -i))

    async def _transfer(self, choose: Callable[[], int], timeout: float) -> int:
        state = self._state

        def start(future: asyncio.Future[int], _deadline: float) -> None:
            to = choose()
            if to not in state.membership.conf_state.voters:
                raise TransferRejected(f"node {to} is not a voter, so it cannot lead")
            self._raw.transfer_leader(to)
            future.set_result(to)

        deadline = Deadline(timeout)
        to = await self._executor.submit(start, timeout)
        await state.wait_until(
            lambda: state.leader_id == to or not self._raw.lead_transferee,
            timeout=deadline.remaining(),
            what=f"the transfer to node {to}",
        )
        if state.leader_id == state.node_id:
            raise TransferRejected(
                f"node {to} did not become leader within one election timeout: check that it is "
                "running and has caught up"
            )
        await state.wait_until(
            lambda: state.leader_id != INVALID_ID,
            timeout=deadline.remaining(),
            what="the election after the transfer",
        )
        if state.leader_id != to:
            raise TransferRejected(f"node {state.leader_id} was elected instead of node {to}")
        return to
