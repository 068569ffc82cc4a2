"""Clients that repeat writes, send many queries at once, or call new and replaced leaders."""

from __future__ import annotations

import asyncio

from raftify.api.client.client import RaftServiceClient
from raftify.errors import RaftifyError
from raftify.testing.fault_injection.actors import WorkloadClient
from raftify.testing.fault_injection.context import RunContext, sleep_until_end
from raftify.testing.simulation.node import SimulatedNode
from tests.robustness.simulation.unreliable_client import BrokenConnections
from tests.support.inspection import inside

#: Seconds between two checks for new leaders.
_POLL_INTERVAL = 0.05
#: Number of queries for each new leader.
_QUERIES = 3
#: Number of reads at each leader while there are several.
_READS = 3
#: Number of concurrent queries on one stream. Some nodes admit only four.
_CONCURRENT_READS = 6
#: Number of concurrent writes of one client.
_CONCURRENT_WRITES = 3


class RepeatingClient(WorkloadClient):
    """Makes overlapping writes with one client. Each must be applied once (thesis section 6.3).

    It loses some connections. The attempt continues, and can arrive after its repetition.
    """

    async def run(self) -> None:
        connections = BrokenConnections(self.random, 0.3)
        client = self._client = connections.client(self.context.cluster, self.name)
        await asyncio.gather(*(self._write_until_end(client) for _ in range(_CONCURRENT_WRITES)))
        await connections.wait()
        await self.close()

    async def _write_until_end(self, client: RaftServiceClient) -> None:
        while not self.context.over:
            await self._write(client)
            await sleep_until_end(self.context, self.random.choice([0.01, 0.01, 0.3, 2]))

    async def _write(self, client: RaftServiceClient) -> None:
        context, random = self.context, self.random
        number = context.next_number()
        operation = context.workload.draw_write(random, number)
        # A recorded client has one operation at a time, so each write needs its own.
        call = context.recorder.call(f"{self.name} {number}", operation)
        context.writes.append((number, call))
        data = context.workload.encode(operation, number)
        try:
            result = await client.propose(data, timeout=random.choice([0.3, 2.0, 5.0]))
        except RaftifyError as error:
            self._record_error(call, error)
        else:
            call.ok(context.workload.decode(operation, result))
            context.record_success()


class ConcurrentReader(WorkloadClient):
    """Sends several queries at once on one stream. Stale queries overtake the linearizable ones."""

    async def run(self) -> None:
        context, random = self.context, self.random
        while not context.over:
            async with context.cluster.client(name=self.name, timeout=3) as client:
                for _ in range(3):
                    await asyncio.gather(*(self._query(client) for _ in range(_CONCURRENT_READS)))
            await sleep_until_end(context, random.expovariate(1 / 3))

    async def _query(self, client: RaftServiceClient) -> None:
        context, random = self.context, self.random
        operation = context.workload.draw_read(random)
        query = None if operation is None else context.workload.encode_query(operation)
        if query is None:
            return
        await asyncio.sleep(random.choice([0, 0, 0.0005]))
        stale = random.random() < 0.4
        recorder = context.stale_reads if stale else context.recorder
        # A recorded client has one operation at a time, so each query needs its own.
        call = recorder.call(f"{self.name} {context.next_number()}", operation)
        try:
            result = await client.query(query, stale=stale)
        except RaftifyError as error:
            self._record_error(call, error)
        else:
            call.ok(context.workload.decode(operation, result))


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
            if leader is not None and inside(leader).term > self._last_term:
                self._last_term = inside(leader).term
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
        return sorted(leaders, key=lambda node: inside(node).term, reverse=True)


class ConfirmedReader(StaleLeaderClient):
    """Writes at the newest leader, and then reads with a client that may still use an older one.

    That client only reads. So it keeps its leader and its confirming followers for a long time.
    """

    async def execute_operation(self):
        if leaders := self._leaders():
            await self.write(leaders[0], 0.5)
        for _ in range(_READS):
            await self._query_by_client()
