"""ReadBatcher: the linearizable reads of the program that runs this node (thesis section 6.4)."""

from __future__ import annotations

import asyncio
import copy
from contextvars import copy_context
from typing import Any, Final

from raftify.errors import DeadlineExceeded, Overloaded
from raftify.node.context import NodeContext
from raftify.node.leader_client import LeaderClient
from raftify.node.state_machine_runner import StateMachineRunner

#: Reads share a batch only if their timeouts differ by less than this number of seconds.
_TIMEOUT_STEP: Final = 0.01
#: Maximum number of queries that are passed to the state machine's thread together.
_MAX_QUERIES: Final = 1024

#: A future, and its query. Without a query, the result is the read index.
_Read = tuple[asyncio.Future[Any], bytes | None]


class ReadBatcher:
    """Lets concurrent reads share one request to the leader, one timer and one thread switch.

    Invariant: a batch accepts no further reads when it asks the leader. So its read index includes
    all writes that were acknowledged before any of its reads began.
    """

    def __init__(
        self, context: NodeContext, leader: LeaderClient, runner: StateMachineRunner
    ) -> None:
        self._state = context.state
        self._background = context.background
        self._limit = context.config.max_pending_requests
        self._leader = leader
        self._runner = runner
        #: The batches that still accept reads, by their timeout.
        self._open: dict[float, list[_Read]] = {}
        self._pending = 0
        #: Those of the running node. A query must not see the variables of another caller.
        self.context_variables = copy_context()

    def read(self, query: bytes | None, timeout: float) -> asyncio.Future[Any]:
        """Return the future result of `Raft.query` or, without a query, of `Raft.read_index`."""
        loop = self._state.check_loop()
        if self._pending >= self._limit:
            raise Overloaded(f"{self._limit} reads are pending already; retry more slowly")
        key = timeout // _TIMEOUT_STEP
        reads = self._open.get(key)
        if reads is None:
            reads = self._open_batch(key, timeout)
        future = loop.create_future()
        reads.append((future, query))
        self._pending += 1
        return future

    def _open_batch(self, key: float, timeout: float) -> list[_Read]:
        reads: list[_Read] = []

        def close() -> None:
            if self._open.get(key) is reads:
                del self._open[key]

        async def run() -> None:
            close()
            await self._process(reads, timeout)

        def on_done(task: asyncio.Task[None]) -> None:
            close()
            self._pending -= len(reads)
            if error := self._state.stopped_error() if task.cancelled() else task.exception():
                for future, _ in reads:
                    if not future.done():
                        future.set_exception(copy.copy(error))

        self._open[key] = reads
        task = asyncio.create_task(run(), context=self.context_variables.copy())
        task.add_done_callback(on_done)
        self._background.add(task)
        return reads

    async def _process(self, reads: list[_Read], timeout: float) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        index = await self._leader.call(
            lambda leader, remaining: leader.read_index(timeout=remaining),
            timeout=timeout,
            what="the read",
            repeatable=True,
        )
        await self._state.wait_for_applied(index, timeout=max(deadline - loop.time(), 0))
        for future, query in reads:
            if query is None and not future.done():
                future.set_result(index)
        self._pending -= len(reads)
        reads[:] = [read for read in reads if read[1] is not None]
        self._pending += len(reads)
        if not reads:
            return
        try:
            async with asyncio.timeout_at(deadline):
                await self._answer(reads)
        except TimeoutError:
            raise DeadlineExceeded(f"no response to the query within {timeout:g} s") from None

    async def _answer(self, reads: list[_Read]) -> None:
        """Resolve the queries in `reads`, and remove them from the list."""
        while True:
            taken = reads[:_MAX_QUERIES]
            pending = [read for read in taken if not read[0].done()]
            results = await self._runner.query_some([query or b"" for _, query in pending])
            for (future, _), result in zip(pending, results, strict=False):
                if future.done():
                    continue
                if isinstance(result, bytes):
                    future.set_result(result)
                else:
                    future.set_exception(result)
            reads[:_MAX_QUERIES] = unanswered = pending[len(results) :]
            self._pending -= len(taken) - len(unanswered)
            if not reads:
                return
            await asyncio.sleep(0)  # queries that never wait would delay heartbeats
