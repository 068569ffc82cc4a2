"""NodeReads: the batchers for the reads of the program and of the clients.

The program has its own batchers, so that clients cannot use up its limits.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftify.errors import PeerUnreachable
from raftify.node.apply.parts import ApplyParts
from raftify.node.apply.queries import machine_queries, thread_reads
from raftify.node.leader.calls import LeaderClient
from raftify.node.reads import ReadBatcher, unless_state_differs
from raftify.node.shared.context import NodeContext


class NodeReads:
    """`own_read_index` asks this node as the leader, within a timeout."""

    def __init__(
        self,
        context: NodeContext,
        apply: ApplyParts,
        leader: LeaderClient,
        own_read_index: Callable[[float], Awaitable[int]],
    ) -> None:
        state = self._state = context.state
        self._not_leader = context.loop_executor.not_leader
        self._machine_reads = apply.reads
        calls = context.latencies.read
        batcher = partial(ReadBatcher, context, apply.runner)
        answer = machine_queries(apply.reads, context.background)
        checked_answer = unless_state_differs(state, answer)
        #: The queries of the program.
        self.linearizable = batcher(checked_answer, leader.read_index, calls, leader.query)
        self.stale = batcher(answer, None, calls)
        #: The queries of clients: for the leader, linearizable on this member, and stale.
        self.as_leader = batcher(answer, own_read_index)
        self.confirmed = batcher(answer, None)  # for the leader, without heartbeats
        self.local = batcher(checked_answer, leader.read_index)
        self.stale_of_clients = batcher(answer, None)
        #: The batchers of `read`, by its argument `stale`. They let the functions share a switch to
        #: the thread. With an `async def apply`, a function runs in the task of its caller instead.
        self._functions: dict[bool, ReadBatcher] = {}
        if not inspect.iscoroutinefunction(apply.runner.state_machine.apply):
            call_functions = thread_reads(apply.reads)
            call_checked = unless_state_differs(state, call_functions)
            self._functions[False] = batcher(call_checked, leader.read_index, calls)
            self._functions[True] = batcher(call_functions, None, calls)

    async def read(
        self, function: Callable[[Any], object], timeout: float, *, stale: bool
    ) -> object:
        """See `Raft.read`."""
        if self._functions:
            result, error = await self._functions[stale].read(function, timeout)
            if error is not None:
                raise error
            return result
        deadline = self._state.check_loop().time() + timeout
        await (self.stale if stale else self.linearizable).read_index(timeout)
        if not stale:
            self._state.check_readable()
        return await self._machine_reads.read(function, deadline, timeout)

    def on_tick(self) -> None:
        """Free the clients' ended reads, and fail those that another member should answer.

        The state machine of a former leader may be stuck, so the callers should ask the next
        leader. The running query and the queries with equal data stay: they may be the cause, and
        would block the next leader, too.
        """
        for reads in (self.as_leader, self.confirmed, self.local, self.stale_of_clients):
            reads.on_tick()
        if not self._state.is_leader:
            self.as_leader.fail_waiting(self._not_leader)
            self.confirmed.fail_waiting(self._not_leader)
        if not self._state.has_data:
            self.stale_of_clients.fail_waiting(self._no_data)

    def _no_data(self) -> PeerUnreachable:
        return PeerUnreachable(f"{self._state.label} has no data yet: ask another member")
