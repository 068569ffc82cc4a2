"""NodeProposals: the proposals of the program that runs this node.

Unlike a client, a follower applies the entries of its calls, too. So it can wait for that, and it
has its own result if the leader's is lost or too large for a message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain, takewhile
from typing import Final

from raftify.errors import (
    LocalApplyPending,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftifyError,
    ResultLost,
)
from raftify.errors.effects import outcome_of
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.shared.context import NodeContext
from raftify.transport.interface import NodeApi
from raftify.transport.ordered_calls import Call, OrderedCalls
from raftify.transport.run import Outcome, are_results

_WHAT: Final = "the proposal"


class NodeProposals(OrderedCalls):
    """Finds the leader with `LeaderClient`. On the leader, a call goes directly to the queue."""

    def __init__(
        self, context: NodeContext, leader: LeaderClient, local: NodeApi, caller_id: bytes
    ) -> None:
        super().__init__(lambda: caller_id, context.config.max_pending_requests)
        self._state = context.state
        self._queue = context.queue
        self._leader = leader
        self._local = local
        #: The tasks that wait until this node has applied the entries of a call, with the number of
        #: the first one, and that call.
        self._applying: dict[asyncio.Task[None], tuple[int, Call]] = {}

    def _ready_leader(self, now: float) -> NodeApi | None:
        if self._state.is_leader:
            self._index = self._state.applied
            return self._local
        if (leader := self._leader.connected_leader()) is not None:
            self._update_index(leader)
        return leader

    def _update_index(self, leader: NodeApi) -> None:
        self._index = max(self._state.applied, leader.applied_index)

    def _schedule_flush(self, loop: asyncio.AbstractEventLoop) -> None:
        super()._schedule_flush(loop)
        if self._state.is_leader:
            self._queue.wake()  # so the calls are appended in the iteration that sends them

    async def _find_leader(self, call: Call, error: RaftifyError | None) -> NodeApi:
        await self._state.check_started()
        self._queue.check_open()
        current = self._local if self._state.is_leader else self._leader.connected_leader()
        if error is not None and current is call.leader:
            await self._leader.wait_before_retry(call.deadline)
        leader = await self._leader.get_leader(call.deadline, _WHAT, error)
        self._update_index(leader)
        return leader

    def _on_error(self, call: Call, error: RaftifyError) -> bool:
        # A program that proposes too fast has to slow down. But the entries of `propose_many` wait
        # for the capacity that the earlier ones use.
        if isinstance(error, Overloaded):
            return call.is_unknown or bool(call.batch)
        return self._leader.may_repeat(call.leader, error)

    def _deadline_error(self, call: Call, last_error: RaftifyError | None) -> RaftifyError:
        if isinstance(last_error, Overloaded):
            return Overloaded(f"{last_error} (still so after {call.timeout:g} s of retries)")
        return self._leader.no_leader_error(_WHAT, last_error)

    def own_term(self, term: int) -> int:
        """Return `term`. Raise NotLeader unless this node leads in it, or NodeStopped."""
        state = self._state
        self._queue.check_open()
        if not state.is_leader:
            raise NotLeader(leader_id=state.leader_id, leader_address=state.leader_address)
        if term != state.term:
            raise NotLeader(
                f"the proposal is for the leader of term {term}, but the term is now {state.term}; "
                "nothing was appended"
            )
        return term

    def on_results(self, caller: bytes, first_number: int, results: Sequence[bytes]) -> None:
        """Keep the results that this node has computed for its calls; see `RecentCalls`."""
        if caller != self._id or self._state.is_leader or self._state.is_diverged:
            return
        end = first_number + len(results)
        pending = takewhile(lambda each: each[0] < end, ((c.number, c) for c in self._pending))
        for number, call in chain(self._applying.values(), pending):
            if (start := max(first_number, number)) <= call.last_number:
                own = results[start - first_number : call.last_number + 1 - first_number]
                call.own_results.update(enumerate(own, start))

    def _deliver(
        self, call: Call, waiters: list[asyncio.Future[Outcome]], outcomes: Sequence[Outcome]
    ) -> None:
        """With `wait_for_apply`, first wait until this node has applied the accepted entries."""
        kinds = {*map(type, outcomes)}
        first_number = call.number - len(waiters)
        is_remote = call.leader is not self._local
        must_wait = ResultLost in kinds or (is_remote and call.wait_for_apply and bytes in kinds)
        if must_wait and call.leader and (index := call.leader.applied_index) > self._state.applied:
            waiting = self._deliver_at(index, call, first_number, waiters, outcomes)
            task = asyncio.get_running_loop().create_task(waiting)
            self._applying[task] = first_number, call
            task.add_done_callback(self._applying.pop)
        else:
            super()._deliver(call, waiters, _with_own_results(call, first_number, outcomes))

    async def _deliver_at(
        self,
        index: int,
        call: Call,
        first_number: int,
        waiters: list[asyncio.Future[Outcome]],
        outcomes: Sequence[Outcome],
    ) -> None:
        """Deliver the outcomes when this node has applied `index`, or at the deadline."""
        try:
            await self._leader.wait_for_index(index, None, call.deadline, _WHAT)
        except LocalApplyPending as pending:
            if call.wait_for_apply:
                outcomes = [_not_applied(each, pending) for each in outcomes]
        super()._deliver(call, waiters, _with_own_results(call, first_number, outcomes))


def _not_applied(outcome: Outcome, pending: LocalApplyPending) -> Outcome:
    if not isinstance(outcome, bytes):
        return outcome
    error = LocalApplyPending(str(pending), result=outcome)
    error.__cause__ = pending.__cause__
    return error


def _with_own_results(call: Call, first: int, outcomes: Sequence[Outcome]) -> Sequence[Outcome]:
    """Replace the unknown outcomes of the proposals from the number `first` on, if possible."""
    own = call.own_results
    if not own or are_results(outcomes):
        return outcomes
    return [
        outcome_of(own[number]) if number in own and isinstance(each, OutcomeUnknown) else each
        for number, each in enumerate(outcomes, first)
    ]
