"""NodeWaits: the conditions for which the program and the clients wait on this node.

There are three kinds, each with separate limits. So the waiters of clients cannot delay the timers
of the program. A function is true when `until` accepts its result. A query is true when its
response has changed, because the `until` of a client is not on this node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from operator import call
from typing import Any, Final

from raftify.node.apply.machine_reads import MachineReads
from raftify.node.shared.context import NodeContext
from raftify.node.waits import Waits
from raftify.state_machine import query_in_bytes
from raftify.transport.interface import KnownResponse, response_hash

#: The seconds for which the conditions of a client stay after its call. Its next call usually has
#: the same ones, which keep their lanes and their turns in this way.
_KEEP_SECONDS: Final = 1.0


class NodeWaits:
    """Creates the conditions of `wait_for`, and passes the events of the node to their `Waits`."""

    def __init__(self, context: NodeContext, reads: MachineReads) -> None:
        machine = self._machine = reads.state_machine
        self._state = context.state
        self._raw = context.raw
        self._query = query_in_bytes(machine, reads.checks.checked_query())
        self._checks = reads.checks
        self._is_query_async = iscoroutinefunction(machine.query)
        self._functions: Waits[Any] = Waits(
            context, reads, call, on_loop=iscoroutinefunction(machine.apply)
        )
        self._queries = Waits(context, reads, self._has_changed, on_loop=self._is_query_async)
        self._clients = Waits(context, reads, self._has_changed, on_loop=self._is_query_async)
        self._all: tuple[Waits[Any], ...] = self._functions, self._queries, self._clients

    # -- the callers ------------------------------------------------------------------------

    async def until_accepted(
        self, function: Callable[[Any], object], until: Callable[[Any], object]
    ) -> None:
        """Wait until `until` may accept the result of `function`."""
        await self._functions.wait(partial(self._is_accepted, function, until))

    async def until_changed(self, query: bytes, response: bytes) -> None:
        """Wait until `query` may have another response."""
        await self._queries.wait((query, response_hash(response)))

    async def wait_for_change(self, known: Sequence[KnownResponse], *, timeout: float) -> list[int]:
        """See `NodeApi.wait_for_change`."""
        if not known:
            return []
        waiter = self._clients.enter(known)
        try:
            await asyncio.wait([waiter.future], timeout=timeout / 2)
            return waiter.true_positions()
        finally:
            waiter.future.get_loop().call_later(_KEEP_SECONDS, self._clients.leave, waiter)

    async def _is_accepted(
        self, function: Callable[[Any], object], until: Callable[[Any], object]
    ) -> object:
        with self._checks.reading(function):
            result = function(self._machine)
            if isawaitable(result):
                result = await result
        with self._checks.reading(until):
            return until(result)

    async def _has_changed(self, known: KnownResponse) -> bool:
        response = self._query(known[0])
        return response_hash(await response if self._is_query_async else response) != known[1]

    # -- the node ---------------------------------------------------------------------------

    def coroutines(self) -> dict[str, Coroutine[object, object, None]]:
        """Return the coroutines that must run as long as the node, by the name of their task."""
        return {f"waits-{number}": each.run() for number, each in enumerate(self._all, 1)}

    def on_changed(self) -> None:
        for waits in self._all:
            waits.on_changed()

    def on_tick(self) -> None:
        """Repeat the checks. If this state may miss writes, let the reads wait or fail instead."""
        state = self._state
        has_leader = state.is_leader or (state.leader_id and not self._raw.is_leader_silent)
        if not has_leader or state.is_paused or state.refuses_reads:
            self.wake_all()
        for waits in self._all:
            waits.on_tick()

    def wake_all(self) -> None:
        for waits in self._all:
            waits.wake_all()
