"""Clients that send requests to new leaders and to leaders that were replaced."""

from __future__ import annotations

from raftify.testing.fault_injection.actors import WorkloadClient
from raftify.testing.fault_injection.context import RunContext, sleep_until_end
from raftify.testing.simulation.node import SimulatedNode

#: Seconds between two checks for new leaders.
_POLL_INTERVAL = 0.05
#: Number of queries for each new leader.
_QUERIES = 3
#: Number of reads at each leader while there are several.
_READS = 3


class NewLeaderClient(WorkloadClient):
    """Sends queries to each new leader immediately after its election.

    The state of a new leader may be older than the last acknowledged write. It must commit an entry
    of its term and apply all entries before it before it serves reads (thesis section 6.4). Other
    clients rarely send a request at this moment.
    """

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context, name)
        self._last_term = 0

    async def run(self) -> None:
        context = self.context
        while not context.over:
            leader = context.find_leader()
            if leader is not None and leader.runtime.state.term > self._last_term:
                self._last_term = leader.runtime.state.term
                await self.execute_operation()
            await sleep_until_end(context, _POLL_INTERVAL)
        await self.close()

    async def execute_operation(self) -> None:
        for _ in range(_QUERIES):
            await self._query_by_client()


class StaleLeaderClient(WorkloadClient):
    """Writes at the newest leader, and reads at all nodes that are in the leader role.

    An isolated leader that was replaced must not return old values (thesis section 6.4). Other
    clients rarely find this error: their writes at such a leader block until it steps down.
    """

    async def run(self) -> None:
        """Send requests at random times, and immediately when there are several leaders."""
        context, random = self.context, self.random
        while not context.over:
            until = context.now + random.expovariate(context.config.operations_per_second)
            await sleep_until_end(context, _POLL_INTERVAL)
            while not context.over and context.now < until and len(self._leaders()) < 2:
                await sleep_until_end(context, _POLL_INTERVAL)
            if not context.over:
                await self.execute_operation()
        await self.close()

    async def execute_operation(self) -> None:
        leaders = self._leaders()
        if not leaders:
            return
        several = len(leaders) > 1
        if several or self.random.random() < 0.6:
            await self.write(leaders[0], 0.5)
        for _ in range(_READS if several else 1):
            operation = self.context.workload.draw_read(self.random)
            if operation is None:
                return
            for node in self._leaders():
                await self.read(node, operation, 0.3)

    def _leaders(self) -> list[SimulatedNode]:
        """Return all leaders, the highest term first. Older leaders must then see its writes."""
        leaders = [node for node in self.context.cluster.nodes.values() if node.leads]
        return sorted(leaders, key=lambda node: node.runtime.state.term, reverse=True)
