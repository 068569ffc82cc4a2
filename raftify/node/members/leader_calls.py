"""LeaderClient: sends requests to the leader, which may be this node.

Only the leader can process a proposal, a read index or a membership change, but callers may use any
member. The callers are the program that runs this node, the node itself, and clients that are
connected to it. `call` waits until a leader is known. It then calls this node's own `NodeApi`, or
that of the leader over a connection that it keeps. It repeats the request until a leader accepts
it. `connect` reaches a given member. The program's proposals must keep their order, so
`NodeProposals` repeats them itself, with the same steps.

Example: the program on node 2 adds a member, and node 2 sends that to node 1. Node 1 has just
lost its leadership, and answers NotLeader. Node 2 tries again when it learns of a new leader or
term, or after a tick. Now node 3 leads, and returns the result. With `wait_for_apply`, node 2 also
waits until it has applied the entry, so that its program sees the change. If that takes too
long, the caller gets LocalApplyPending, which contains the result.

The calls of clients are *forwarded*. They use a separate connection, and each attempt waits only
four election timeouts for a leader, so that the client can try another member. If this node leads,
a client's `propose` or `request` goes directly to its `NodeApi`, and is not repeated here. A node
that stops waits for the writes that it has forwarded, and answers further calls with NoLeader.

When this node learns of a new leader, it checks once whether the former leader still responds,
unless that has been silent for long. If not, it closes the connection, so that the pending requests
fail before their deadlines.

Invariants:

- A request is repeated after errors that say that it had no effect and may succeed later
  (`is_retryable`). Others reach the caller, also Overloaded.
- NodeStopped of a remote leader also says that the request had no effect, so it is repeated.
- All attempts of a call share one deadline. If it passes between attempts, the error is NoLeader.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, TypeVar

from raftify.core.types import INVALID_ID
from raftify.errors import (
    ConfigError,
    DeadlineExceeded,
    LocalApplyPending,
    NodeStopped,
    NoLeader,
    OutcomeUnknown,
    RaftifyError,
    is_retryable,
)
from raftify.errors.effects import name_timeout
from raftify.errors.reasons import ErrorReason
from raftify.node.shared.context import NodeContext
from raftify.node.shared.state import LAG
from raftify.settings.peers import Membership
from raftify.transport.interface import NodeApi, RemoteNode
from raftify.transport.run import Outcome, Run
from raftify.wire.records import Confirmation

T = TypeVar("T")

#: Seconds in which a former leader must respond. Otherwise the connection to it is closed.
_PROBE_TIMEOUT: Final = 0.5
#: After this silence, in election timeouts, a former leader's connection closes without a question.
#: `LostLeaderCheck` needs a little longer, so calls do not wait for a lost machine a second time.
_LONG_SILENCE: Final = 0.3


class LeaderClient:
    """Sends requests to the leader, and repeats them until a leader accepts them.

    Args:
        local: returns the `NodeApi` of this node, which uses this class itself.
    """

    def __init__(self, context: NodeContext, local: Callable[[], NodeApi]) -> None:
        self._local = local
        self._state = context.state
        self._raw = context.raw
        self._activity = context.activity
        self._transport = context.transport
        self._background = context.background
        config = context.config
        self._retry_interval = config.tick_interval
        #: Seconds for which a forwarded call waits for a leader. They are enough for two elections.
        self._forward_patience = 4 * config.election_timeout
        heartbeat = config.raft_config.heartbeat_tick * config.tick_interval
        #: An idle leader is silent between its heartbeats, so this time must be longer.
        self._long_silence = max(_LONG_SILENCE * config.election_timeout, 1.5 * heartbeat)
        #: The connections by the leader's id, its address, and whether they are for forwarded
        #: calls.
        self._remotes: dict[tuple[int, str, bool], RemoteNode] = {}
        #: The tasks of the forwarded writes.
        self._writes: set[asyncio.Task[bytes]] = set()
        #: The node stops, and forwards no further call.
        self._is_finishing = False
        self._is_closed = False

    async def call(
        self,
        send: Callable[[NodeApi, float], Awaitable[T]],
        *,
        timeout: float,
        what: str,
        wait_for_apply: bool = False,
        patience: float | None = None,
    ) -> T:
        """Return the result of `send(leader, seconds_left)`.

        Args:
            what: names the request in error messages.
            wait_for_apply: if another node leads, wait until this node has applied the request.
            patience: for forwarded calls, the seconds to wait for a leader.

        Raises:
            NoLeader: no leader accepted the request within `timeout` seconds. It had no effect.
            OutcomeUnknown: the leader or this node stopped before the response.
            LocalApplyPending: the request took effect, but this node has not applied it in time.
            NodeStopped: this node stopped. The request had no effect.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        last_error = None
        await self._state.check_started()
        while True:
            leader = await self.get_leader(deadline, what, last_error, patience)
            try:
                result = await send(leader, deadline - loop.time())
            except RaftifyError as error:
                if not self.may_repeat(leader, error):
                    name_timeout(self._with_own_stop(error), timeout)
                    raise
                last_error = error
            else:
                if wait_for_apply and leader is not self._local():
                    await self._wait_for_apply(leader, result, deadline, what)
                return result
            await self.wait_before_retry(deadline)

    def may_repeat(self, leader: NodeApi | None, error: RaftifyError) -> bool:
        """Return True if the request had no effect at `leader`, and a later attempt can succeed."""
        if error._reason is ErrorReason.CALL_TERM_ENDED:
            return False  # each later leader would give the same answer
        return is_retryable(error) or (
            isinstance(error, NodeStopped) and leader is not self._local()
        )

    def _with_own_stop(self, error: RaftifyError) -> RaftifyError:
        """Return `error`. If this node's stop has closed the connection, set that as the cause."""
        if self._is_closed and type(error) is OutcomeUnknown:
            error.__cause__ = self._state.stopped_error()
        return error

    async def _wait_for_apply(
        self, leader: NodeApi, result: object, deadline: float, what: str
    ) -> None:
        """Wait until this node has applied the request to which `leader` responded with `result`.

        Raises:
            LocalApplyPending: `deadline` has passed, or this node has stopped.
        """
        state = self._state
        if isinstance(result, Membership):
            index = result.index

            def is_applied() -> bool:
                # If the change has removed this node, the leader may never send it the entry.
                return state.membership.index >= index or not result.is_member(state.node_id)

            await self._wait_for_effect(is_applied, result, deadline, what)
            return
        await self.wait_for_index(leader.applied_index, result, deadline, what)

    async def wait_for_index(self, index: int, result: object, deadline: float, what: str) -> None:
        """Wait until this node has applied `index`, or raise LocalApplyPending with `result`."""
        now = asyncio.get_running_loop().time
        try:
            await self._state.wait_for_applied(index, timeout=max(deadline - now(), 0))
        except RaftifyError as error:
            raise self._apply_pending(what, result, error) from error

    async def _wait_for_effect(
        self, has_effect: Callable[[], bool], result: object, deadline: float, what: str
    ) -> None:
        """Wait until `has_effect()` on this node, or raise LocalApplyPending with `result`."""
        state = self._state
        try:
            remaining = max(deadline - asyncio.get_running_loop().time(), 0)
            await state.wait_until(has_effect, timeout=remaining, what="the local effect")
        except (DeadlineExceeded, NodeStopped) as error:
            raise self._apply_pending(what, result, error) from error

    def _apply_pending(self, what: str, result: object, error: RaftifyError) -> LocalApplyPending:
        cause = str(error)
        if isinstance(error, DeadlineExceeded):
            cause = f"the time limit has passed, and this node {self._state.find_delay() or LAG}"
        return LocalApplyPending(
            f"{what} was successful, but {self._state.label} does not have the effect yet. Do not "
            f"repeat it: the attribute `result` has the result ({cause})",
            result=result,
        )

    async def read_index(self, timeout: float) -> int:
        """See `NodeApi.read_index`. A follower confirms the term for its own read."""
        state = self._state

        def ask(leader: NodeApi, remaining: float) -> Awaitable[int]:
            own = None
            if self._raw.leader_id not in (INVALID_ID, state.node_id):
                own = Confirmation(state.membership.cluster_uid, self._raw.term, (state.node_id,))
            return leader.read_index(timeout=remaining, confirmation=own)

        return await self.call(ask, timeout=timeout, what="the read")

    async def query(self, data: bytes, timeout: float) -> bytes:
        """See `NodeApi.query`."""
        return await self.call(
            lambda leader, remaining: leader.query(data, timeout=remaining),
            timeout=timeout,
            what="the query",
        )

    async def transfer_leader(self, to: int, *, timeout: float) -> int:
        """See `NodeApi.transfer_leader`. Returns when this node follows the new leader."""
        state, what = self._state, "the transfer of leadership"
        deadline, term = asyncio.get_running_loop().time() + timeout, state.term
        leader_id = await self.call(
            lambda leader, remaining: leader.transfer_leader(to, timeout=remaining),
            timeout=timeout,
            what=what,
        )
        await self._wait_for_effect(
            # In a later term, another node may lead already.
            lambda: state.leader_id == leader_id or state.term > term + 1,
            leader_id,
            deadline,
            what,
        )
        return leader_id

    @asynccontextmanager
    async def connect(self, node_id: int) -> AsyncIterator[NodeApi]:
        """Connect to any member for a rare request. Raise ConfigError for an unknown id."""
        if node_id == self._state.node_id:
            yield self._local()
            return
        peer = self._state.membership.peers.get(node_id)
        if peer is None:
            raise ConfigError(f"node {node_id} is not a member")
        remote = self._transport.connect(peer.address_for_members, to_id=node_id)
        try:
            yield remote
        finally:
            await remote.close()

    # -- for clients ------------------------------------------------------------------------

    async def forward(
        self,
        send: Callable[[NodeApi, float], Awaitable[T]],
        *,
        timeout: float,
        what: str,
    ) -> T:
        """See `LeaderApi.forward`."""
        return await self.call(
            send,
            timeout=timeout,
            what=what,
            patience=self._forward_patience,
        )

    def submit(self, run: Run) -> None:
        """See `LeaderApi.submit`. The node cancels the task of a forwarded run when it stops."""
        if self._state.is_leader:
            self._local().submit(run)
            return

        def send(leader: NodeApi, _remaining: float) -> Run:
            def answer(outcomes: Sequence[Outcome]) -> None:
                run.window = attempt.window
                run.answer(outcomes)

            attempt = Run(run.data[:], run.deadline, run.tag, answer)
            attempt.is_bound = True  # only its caller knows whether it may pass the previous run
            leader.submit(attempt)
            return attempt

        def on_done(task: asyncio.Task[bytes]) -> None:
            self._writes.discard(task)
            if task.cancelled():
                run.cancel()
            elif (error := task.exception()) and not run.done():
                run.set_exception(error)

        loop = asyncio.get_running_loop()
        timeout = run.deadline - loop.time()
        task = loop.create_task(self.forward(send, timeout=timeout, what="the proposal"))
        self._background.add(task)
        self._writes.add(task)
        task.add_done_callback(on_done)
        run.add_done_callback(lambda _: run.cancelled() and task.cancel())

    async def finish_forwarding(self, *, timeout: float) -> None:
        """Forward no further call, and wait for the results of the forwarded writes."""
        self._is_finishing = True
        self._state.notify()
        if self._writes:
            await asyncio.wait(self._writes, timeout=timeout)

    # -- the leader -------------------------------------------------------------------------

    def _advice_without_leader(self) -> str:
        state = self._state
        if state.start.waiting_for and not state.start.is_waiting_for_leader:
            return f"This node waits for {state.start.waiting_for}"
        delay = state.find_delay()
        check = "Check with `raftify-cli status` that a majority of the members runs"
        return f"This node {delay}. {check}" if delay else check

    def no_leader_error(
        self, what: str, last_error: Exception | None, reason: str = ""
    ) -> NoLeader:
        """Return the error for a request that no leader has accepted, by default in its time."""
        reason = reason or f"no leader accepted {what} before the deadline"
        detail = f"; the last error was: {last_error}" if last_error else ""
        return NoLeader(f"{reason}{detail}. {self._advice_without_leader()}")

    def connected_leader(self) -> RemoteNode | None:
        """Return the connection for this node's own calls, if another node leads and has one."""
        return self._remotes.get((*self._current_leader(), False))

    async def get_leader(
        self,
        deadline: float,
        what: str,
        last_error: Exception | None,
        patience: float | None = None,
    ) -> NodeApi:
        """Wait for a leader, and return its API. Raise NoLeader after `deadline` or `patience`."""
        loop, state = asyncio.get_running_loop(), self._state
        reason = ""
        if patience is not None and loop.time() + patience < deadline:
            deadline = loop.time() + patience
            reason = (
                f"this member found no leader for {what} within {patience:g} s: try another one"
            )
        state.check_loop()
        if state.is_leader and loop.time() < deadline:
            return self._local()

        def is_refused() -> bool:
            return patience is not None and self._is_finishing

        with suppress(DeadlineExceeded):
            await state.wait_until(
                lambda: self._has_leader() or is_refused(),
                timeout=max(deadline - loop.time(), 0),
                what="an election",
            )
        if is_refused():
            raise NoLeader(f"this member is stopping: send {what} to another one")
        if not self._has_leader() or loop.time() >= deadline:
            raise self.no_leader_error(what, last_error, reason) from last_error
        if state.is_leader:
            return self._local()
        # Forwarded calls have their own connection, because clients can use up its streams.
        key = (*self._current_leader(), patience is not None)
        remote = self._remotes.get(key)
        if remote is None:
            remote = self._remotes[key] = self._transport.connect(key[1], to_id=key[0])
            closing = loop.create_task(self._close_when_silent(key, remote))
            self._background.add(closing, "close the connection to a former leader")
        return remote

    async def _close_when_silent(self, key: tuple[int, str, bool], leader: RemoteNode) -> None:
        """Close the connection when another node leads and `leader` does not respond.

        Such a former leader is frozen or cut off, which gRPC would detect only after seconds.
        Closing fails the pending requests, so that their callers can continue. A former leader that
        responds fails them itself. Its connection is kept for the case that it leads again.
        """
        state = self._state

        def is_current() -> bool:
            return key[:2] == self._current_leader()

        with suppress(NodeStopped):
            while True:
                await state.wait_forever_until(lambda: self._has_leader() and not is_current())
                now = asyncio.get_running_loop().time()
                silence = self._activity.last_contact_seconds(key[0], now) or 0.0
                # A leader that has removed itself is silent, too, but still answers that call.
                if silence > self._long_silence and key[0] in state.membership.conf_state.voters:
                    break  # it was replaced for its silence, so it has had its time already
                try:
                    await leader.get_peers(timeout=_PROBE_TIMEOUT)
                except RaftifyError:
                    if not is_current():
                        break
                await state.wait_forever_until(is_current)
            self._remotes.pop(key, None)
            await leader.close()

    def _current_leader(self) -> tuple[int, str]:
        """Return the leader's id, and the address at which members call it."""
        leader = self._state.membership.peers.get(self._state.leader_id)
        return self._state.leader_id, leader.address_for_members if leader else ""

    def _has_leader(self) -> bool:
        """Return True if this node leads, or knows another leader and its address."""
        state = self._state
        return state.is_leader or (
            state.leader_id not in (INVALID_ID, state.node_id) and bool(state.leader_address)
        )

    async def wait_before_retry(self, deadline: float) -> None:
        """Wait for a new leader or term, but at most one tick.

        The next attempt can succeed before this node notices a change, or without any change, for
        example after an aborted transfer.
        """
        loop, state = asyncio.get_running_loop(), self._state
        before = (state.leader_id, state.term)
        remaining = deadline - loop.time()
        with suppress(DeadlineExceeded):
            await state.wait_until(
                lambda: (state.leader_id, state.term) != before,
                timeout=max(min(self._retry_interval, remaining), 0),
                what="a change of leader",
            )

    async def close(self) -> None:
        self._is_closed = True
        remotes, self._remotes = self._remotes, {}
        await asyncio.gather(*(remote.close() for remote in remotes.values()))
