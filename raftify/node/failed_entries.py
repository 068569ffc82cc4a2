"""FailedEntries: the members agree on an entry for which `apply` raised ReplicaFailure."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftify.errors import DeadlineExceeded, Rejected, StateMachineError
from raftify.node.api import NodeService
from raftify.node.applier import Applier
from raftify.node.context import NodeContext
from raftify.node.state_comparison import FAILED, FAILED_IN_REPLAY
from raftify.node.state_machine_runner import StateMachineRunner
from raftify.records import SkipEntry

#: Seconds for the answer of a member, and between two attempts.
_TIMEOUT: Final = 2.0
_INTERVAL: Final = 0.5
#: Seconds between two log lines about an undecided entry.
_LOG_INTERVAL: Final = 60.0


class FailedEntries:
    """Decides whether a failed entry takes effect (decision 29).

    If a voter has applied the entry, it does: that voter becomes leader, and the failed members
    install its snapshot. Otherwise the leader appends `SkipEntry`, and each member builds its state
    again without the entry.

    Invariant: an entry is skipped only if no member has returned its result to a caller.
    """

    def __init__(
        self, context: NodeContext, runner: StateMachineRunner, applier: Applier, api: NodeService
    ) -> None:
        self._context = context
        self._state = context.state
        self._runner = runner
        self._applier = applier
        self._api = api
        #: The term and the entry of the last `SkipEntry` that this node has proposed.
        self._proposed = (0, 0)
        self._next_log = 0.0

    async def resolve(self, index: int) -> None:
        """Make one attempt to get a `SkipEntry` for entry `index`, or a later snapshot.

        Raises:
            StateMachineError: this node leads, and the entry can be neither applied nor skipped.
        """
        state, api = self._state, self._api
        with suppress(Rejected, DeadlineExceeded):
            if index in self._runner.skips:
                # This node's own snapshot contains the effect of the entry.
                await asyncio.sleep(_INTERVAL)
                await api.leader_transfer.transfer_to_best()
                await self._request_snapshot()
            elif state.is_leader:
                await self._decide(index)
                await self._wait_for_skip(index)
            else:
                has_passed = await self._ask(state.leader_id, index) == b""
                # The leader may have skipped the entry, and not have sent its commit index yet.
                if not await self._wait_for_skip(index) and has_passed:
                    await self._request_snapshot()

    async def _request_snapshot(self) -> None:
        if not self._applier.expects_snapshot:
            await self._api.request_snapshot(timeout=_TIMEOUT)

    async def _decide(self, index: int) -> None:
        state, raft = self._state, self._context.raw.raft
        term, conf = raft.term, state.membership.conf_state
        # This leader must first know each `SkipEntry` of earlier leaders.
        is_current = raft.raft_log.match_term(state.conf_applied_index, term)
        if not is_current or self._proposed == (term, index):
            return
        is_own = raft.raft_log.match_term(index, term)
        voters = sorted({*conf.voters, *conf.voters_outgoing})
        answers = await asyncio.gather(*(self._ask(i, index) for i in voters))
        if passed := {i for i, answer in zip(voters, answers, strict=True) if answer == b""}:
            await self._api.leader_transfer.transfer_to_best(among=passed)
            return
        failed = answers.count(FAILED) + answers.count(FAILED_IN_REPLAY)
        # Only leaders return results. An entry of this term has had no other leader. An older one
        # may have succeeded on a voter that is absent now, or that was restarted since.
        if 2 * failed > len(voters) if is_own else answers.count(FAILED) == len(voters):
            with suppress(Rejected):
                await self._api.state_comparison.append(
                    SkipEntry(index, self._runner.failure_reason), term=term
                )
                self._proposed = (term, index)
        elif failed == len(voters):
            raise StateMachineError(
                f"no voter can apply entry {index}: {self._runner.failure_reason}. It is not "
                "skipped, because it may have been acknowledged before a restart. Correct the "
                "cause, and start this node again with its data",
                index=index,
            )
        elif (now := asyncio.get_running_loop().time()) >= self._next_log:
            self._next_log = now + _LOG_INTERVAL
            self._context.logger.error(
                "no reachable voter can apply entry %d (%s). It is not skipped, because the nodes "
                "%s may have applied and acknowledged it. Start or remove the absent nodes",
                index,
                self._runner.failure_reason,
                [i for i, answer in zip(voters, answers, strict=True) if answer != FAILED],
            )

    async def _ask(self, node_id: int, index: int) -> bytes | None:
        return await self._api.state_comparison.ask(node_id, index, timeout=_TIMEOUT)

    async def _wait_for_skip(self, index: int) -> bool:
        skips = self._runner.skips
        with suppress(DeadlineExceeded):
            await self._state.wait_until(
                lambda: index in skips, timeout=_INTERVAL, what="a decision"
            )
        return index in skips
