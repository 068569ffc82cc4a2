"""Clients that continuously write and read, and record the results."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager

from examples.support.children import ChildFailed
from raftify.api.client.client import RaftServiceClient
from raftify.errors import NodeStopped, PeerUnreachable, RaftifyError, Rejected
from raftify.testing.history import Call, History, KeyValue, Outcome, Recorder
from tests.robustness.chaos.cluster import Cluster, Machine
from tests.robustness.state_machine import Write

CLIENTS = 10
KEYS = 5
#: Timeout of an operation, in seconds. Its outcome is then unknown.
_TIMEOUT = 1.0
#: Additional time for the response of a node's process to a command.
_RESPONSE_SECONDS = 0.5
_PAUSE_SECONDS = (0.0, 0.05)


class OperationRejected(Exception):
    """The operation had no effect and will not have one later."""


class Epoch:
    """A section of the history with its own keys, so that it can be checked separately."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.recorder = Recorder(time.monotonic, no_effect_errors=(OperationRejected,))

    def key(self, source: random.Random) -> str:
        return f"{self.number}-{source.randrange(KEYS)}"


class Workload:
    """`CLIENTS` tasks in this process, each of which executes one operation after the other.

    Each pair of clients uses one machine, so that an unresponsive machine delays only two of them.
    Both clients read there with linearizable reads, whether or not the node is the leader. The
    first client also writes there, and does nothing while the machine is down. The second one
    writes through `RaftServiceClient`, and continues to write. Without `client`, the second one
    behaves like the first.

    Each write is identified by client and number, and is never retried.
    """

    def __init__(
        self, cluster: Cluster, client: RaftServiceClient | None, source: random.Random
    ) -> None:
        self.epoch = Epoch(0)
        self.outcomes: dict[tuple[str, int], Outcome] = {}
        self.counts: Counter[str] = Counter()
        #: The times of all acknowledgements by `time.monotonic`, in ascending order.
        self.acknowledged: list[float] = []
        self._cluster = cluster
        self._client = client
        self._random = source
        self._last_read: dict[tuple[str, str], str | None] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._acknowledged_event = asyncio.Event()
        self._stop = False
        #: Each client holds its lock during an operation.
        self._locks = [asyncio.Lock() for _ in range(CLIENTS)]

    def begin(self) -> None:
        for number in range(CLIENTS):
            self._tasks.append(asyncio.create_task(self._run(number)))

    async def end(self) -> None:
        """Stop all clients and wait for their current operations."""
        self._stop = True
        await asyncio.gather(*self._tasks)

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Wait for the current operations, and start no others during the block."""
        async with AsyncExitStack() as stack:
            for lock in self._locks:
                await stack.enter_async_context(lock)
            yield

    def next_epoch(self) -> History:
        """Start a new epoch and return the history of the previous one.

        Operations in progress have an unknown outcome, because their keys are not used any more.
        """
        old, self.epoch = self.epoch, Epoch(self.epoch.number + 1)
        self._last_read.clear()
        return old.recorder.history()

    def longest_gap(self, begin: float, end: float) -> float:
        """Return the longest time between acknowledged writes from `begin` to `end`, in seconds."""
        times = self.acknowledged
        first, last = bisect_left(times, begin), bisect_right(times, end)
        times_in_range = [begin, *times[first:last], end]
        return max(b - a for a, b in itertools.pairwise(times_in_range))

    async def progress(self, count: int, timeout: float) -> None:
        """Wait until `count` more writes are acknowledged.

        Raises:
            TimeoutError: this took more than `timeout` seconds.
        """
        target = len(self.acknowledged) + count
        async with asyncio.timeout(timeout):
            while len(self.acknowledged) < target:
                self._acknowledged_event.clear()
                await self._acknowledged_event.wait()

    async def _run(self, number: int) -> None:
        name = f"c{number}"
        uses_client = number % 2 == 1 and self._client is not None
        writes = 0
        while not self._stop:
            async with self._locks[number]:
                machine = self._machine_of(number // 2)
                key = self.epoch.key(self._random)
                if self._random.random() < 0.4:
                    if machine.running:
                        await self._read(name, machine, key)
                elif uses_client or machine.running:
                    writes += 1
                    await self._write(name, writes, None if uses_client else machine, key)
            await asyncio.sleep(self._random.uniform(*_PAUSE_SECONDS))

    def _machine_of(self, pair: int) -> Machine:
        machines = list(self._cluster.machines.values())
        return machines[pair % len(machines)]

    async def _read(self, name: str, machine: Machine, key: str) -> None:
        call = self.epoch.recorder.call(name, KeyValue.get(key))
        try:
            value = await _send_command(machine, "get", key)
        except (OperationRejected, ChildFailed):
            # A failed read has no effect and returns no value, so the check can ignore it.
            call.failed()
            self.counts["failed reads"] += 1
        else:
            call.ok(value)
            self._last_read[name, key] = value
            self.counts["reads"] += 1

    async def _write(self, name: str, number: int, machine: Machine | None, key: str) -> None:
        """Write through the node on `machine`, or through the client if it is None."""
        value = f"{name}/{number}"
        if self._random.random() < 0.3:
            expected = self._last_read.get((name, key))
            entry = Write.cas(key, expected, value, client=name, number=number)
            call = self.epoch.recorder.call(name, KeyValue.cas(key, expected, value))
        else:
            entry = Write.put(key, value, client=name, number=number)
            call = self.epoch.recorder.call(name, KeyValue.put(key, value))
        response = (
            _send_command(machine, "propose", entry.decode()) if machine else self._propose(entry)
        )
        self.outcomes[name, number] = await self._record_outcome(call, response)

    async def _record_outcome(self, call: Call, response: Awaitable[str | None]) -> Outcome:
        try:
            result = await response
        except OperationRejected:
            call.failed()
            self.counts["writes rejected"] += 1
            return Outcome.FAILED
        except (ChildFailed, RaftifyError):
            call.unknown()
            self.counts["writes with unknown outcome"] += 1
            return Outcome.UNKNOWN
        call.ok(result == "true" if call.input[0] == "cas" else None)
        self.acknowledged.append(time.monotonic())
        self._acknowledged_event.set()
        self.counts["writes acknowledged"] += 1
        return Outcome.OK

    async def _propose(self, entry: bytes) -> str:
        assert self._client is not None
        try:
            return (await self._client.propose(entry, timeout=_TIMEOUT)).decode()
        except (Rejected, PeerUnreachable, NodeStopped) as error:
            raise OperationRejected(str(error)) from error


async def _send_command(machine: Machine, command: str, text: str) -> str | None:
    try:
        response: str | None = await machine.node.call(
            command, text, _TIMEOUT, timeout=_TIMEOUT + _RESPONSE_SECONDS
        )
    except ChildFailed as error:
        if error.rejected:
            raise OperationRejected(str(error)) from error
        raise
    return response
