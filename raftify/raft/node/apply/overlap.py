"""OverlappedQuery: runs a single query on the leader while its round of heartbeats travels.

A linearizable query first waits for a read index, and then for its own work. On a leader that has
applied all committed entries, the round of heartbeats will only confirm the state that the leader
has already. So the leader passes the query to its `Service` at once, with a separate future. This
is the *attempt*. The caller gets its outcome when the read index has shown that it is valid.

Example: leader 1 has applied entry 7, and starts an attempt. A quorum confirms the read index 7, so
the caller gets the result. With the read index 8, the attempt is dropped, and the query runs again
when entry 8 is applied. A deposed leader drops the attempt, and its caller gets NotLeader.

A query of a state machine with `lacks_isolation` can freeze its member, which then loses its
leadership. After NotLeader, a client would send that query to the next leader, and freeze that one,
too. So if the event loop has missed its ticks during the attempt, the caller gets an error that it
does not repeat (`crash_guard.py`). A query that is only slow goes to the next leader.

Invariants:

- The caller gets a result or an error of the attempt only after a read index that the state had
  at the start of the attempt, and only if that state was not replaced or distrusted since.
- The attempt is cancelled when it is dropped. After the read index, it also ends with its caller.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftify.errors import NotLeader, ProposalDropped
from raftify.errors.debuggers import is_debugging
from raftify.errors.reasons import ErrorReason
from raftify.raft.config import Config
from raftify.raft.node.apply.queries import Query, QueryHost
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.node.shared.state import NodeState

#: A pause of the event loop for this share of the election timeout can have caused an election.
_PAUSE_SHARE: Final = 0.5
#: The iterations of the event loop in which the core creates the heartbeats, and the transport
#: sends them. The attempt begins afterwards, because it would delay them.
_SEND_ITERATIONS: Final = 2


class OverlappedQuery:
    """One query during its request for a read index. End it with `confirm` or `drop`.

    Create it directly before that request, and call `on_tick` until the end.
    """

    def __init__(
        self,
        state: NodeState,
        config: Config,
        runner: StateMachineRunner,
        host: QueryHost,
        query: Query,
    ) -> None:
        self._state = state
        self._config = config
        self._runner = runner
        self._host = host
        self._future, self._data = query
        self._loop = self._future.get_loop()
        #: None unless the `Service` has received the query.
        self._attempt: asyncio.Future[bytes] | None = None
        #: `NodeState.applied` and `StateCondition.loads` at the start of the attempt.
        self._applied = 0
        self._loads = 0
        #: The time of the event loop at the start of the attempt, or at the last tick since then.
        #: None unless the attempt runs.
        self._last_tick: float | None = None
        #: The seconds by which the ticks were late during the attempt.
        self._paused_seconds = 0.0
        self._next_step = self._loop.call_soon(self._begin_after, _SEND_ITERATIONS)

    def _begin_after(self, iterations: int) -> None:
        if iterations:
            self._next_step = self._loop.call_soon(self._begin_after, iterations - 1)
        else:
            self._begin()

    def _begin(self) -> None:
        state = self._state
        condition = self._runner.condition
        is_current = state.applied >= state.committed and condition.is_position_verified
        # A breakpoint in the query would stop the round, whose deadline no debugger prolongs.
        if not (is_current and condition.may_read) or self._future.done() or is_debugging():
            return
        self._applied = state.applied
        self._loads = condition.loads
        start = self._loop.time()
        attempt = self._loop.create_future()
        if self._host.start_query(self._data, attempt):
            attempt.add_done_callback(self._on_ended)
            self._attempt = attempt
            self._last_tick = start

    def on_tick(self) -> None:
        """Count the time for which the event loop has paused during the attempt."""
        if self._last_tick is not None:
            now = self._loop.time()
            due = self._last_tick + self._config.tick_interval
            self._paused_seconds += max(now - due, 0)
            self._last_tick = now

    def _on_ended(self, attempt: asyncio.Future[bytes]) -> None:
        self.on_tick()
        self._last_tick = None
        if not attempt.cancelled():
            attempt.exception()  # asyncio would log the error of a dropped attempt

    def confirm(self, index: int) -> bool:
        """Give the caller the outcome of the attempt, now or later, if the read index allows it.

        Return False if the query must run again.
        """
        attempt = self._attempt
        condition = self._runner.condition
        is_same_state = condition.loads == self._loads and condition.may_read
        if attempt is None or index > self._applied or not is_same_state:
            self.drop()
            return False
        if attempt.done():
            self._pass_on(attempt)
        else:
            attempt.add_done_callback(self._pass_on)
            self._future.add_done_callback(lambda _: attempt.cancel())
        return True

    def _pass_on(self, attempt: asyncio.Future[bytes]) -> None:
        if self._future.done():
            return
        if attempt.cancelled():
            self._future.cancel()
        elif (error := attempt.exception()) is not None:
            self._future.set_exception(error)
        else:
            self._future.set_result(attempt.result())

    def drop(self, error: BaseException | None = None) -> None:
        """End the attempt without a result. `error` is that of the request for the read index."""
        self._next_step.cancel()
        if self._attempt is None:
            return
        self._attempt.cancel()
        if isinstance(error, NotLeader) and self._may_have_frozen() and not self._future.done():
            self._future.set_exception(self._lost_leadership())

    def _may_have_frozen(self) -> bool:
        self.on_tick()  # after a pause, the messages can arrive before the tick
        has_paused = self._paused_seconds >= _PAUSE_SHARE * self._config.election_timeout
        return has_paused and self._runner.attributes.lacks_isolation

    def _lost_leadership(self) -> ProposalDropped:
        return ProposalDropped(
            f"{self._state.label} has frozen during the query, and lost its leadership: "
            "read again later. The query can be the cause, so it was not sent to another member. "
            "With `subprocess=True`, a query cannot stop a member, and the client repeats it"
        )._with_reason(ErrorReason.RESPONSE_LOST)
