"""Generates writes and reads at a fixed rate."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from time import perf_counter

from benchmarks.load import percentile
from examples.support.children import Child, ChildFailed
from raftify.api.client.client import RaftServiceClient
from raftify.errors import RaftifyError
from tests.robustness.load.register_checker import RegisterChecker
from tests.robustness.state_machine import Write

KEYS = 250
VALUE_CHARACTERS = (50, 800)
#: Maximum number of concurrent operations. Further ones are skipped and counted as errors.
_MAX_CONCURRENT = 2000
_READ_TIMEOUT = 10.0
_PAUSE_TIMEOUT = 5.0
#: Operations start in batches, because the test must fit on two slow cores.
_BATCH_INTERVAL = 0.25
#: Time limit for reading every key once at the end, including retries, in seconds.
_FINAL_READ_TIMEOUT = 120.0
_FINAL_READ_INTERVAL = 0.1


class Traffic:
    """An open-loop load generator: it starts operations at a fixed rate, however long each takes.

    Args:
        client: executes the writes.
        nodes: returns the nodes that currently serve reads.
        writes: number of writes per second.
        reads: number of reads per second.
        source: random source for keys and values.
    """

    def __init__(
        self,
        client: RaftServiceClient,
        nodes: Callable[[], list[Child]],
        *,
        writes: int,
        reads: int,
        source: random.Random,
    ) -> None:
        self.latencies: list[float] = []
        self.done: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.expected = RegisterChecker()
        #: Keys that could not be read at the end, so that their writes may be lost.
        self.unread: list[str] = []
        self._client = client
        self._nodes = nodes
        #: Operations per second of each kind.
        self.rates: dict[str, float] = {"write": writes, "read": reads}
        self._random = source
        self._running: set[asyncio.Task[None]] = set()
        self._started = 0
        self._is_paused = False

    async def run(self) -> None:
        """Generate load until cancelled, then wait for the operations in progress."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        started = dict.fromkeys(self.rates, 0)
        try:
            while True:
                elapsed = loop.time() - start
                for kind, rate in self.rates.items():
                    while started[kind] < rate * elapsed and not self._is_paused:
                        started[kind] += 1
                        self._start_operation(kind)
                await asyncio.sleep(_BATCH_INTERVAL)
        finally:
            await asyncio.gather(*self._running)

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Run the block while no operation is in progress. The omitted ones start after it."""
        self._is_paused = True
        try:
            if self._running:
                await asyncio.wait(self._running, timeout=_PAUSE_TIMEOUT)
            yield
        finally:
            self._is_paused = False

    def _start_operation(self, kind: str) -> None:
        if len(self._running) >= _MAX_CONCURRENT:
            self.errors["skipped: too many concurrent operations"] += 1
            return
        task = asyncio.create_task(self._write() if kind == "write" else self._read())
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    def _key(self) -> str:
        return f"key-{self._random.randrange(KEYS)}"

    async def _write(self) -> None:
        # The time of uvloop has a resolution of only one millisecond.
        start = perf_counter()
        self._started += 1
        key, length = self._key(), self._random.randint(*VALUE_CHARACTERS)
        value = f"{self._started}-".ljust(length, "v")
        self.expected.begin(key, value)
        try:
            await self._client.propose(Write.put(key, value))
        except RaftifyError as error:
            self.errors[f"write: {type(error).__name__}"] += 1
        else:
            end = perf_counter()
            self.expected.acknowledge(key, value, start, end)
            self.done["write"] += 1
            self.latencies.append(1000 * (end - start))

    async def _read(self) -> None:
        if await self._read_key(self._key()):
            self.done["read"] += 1

    async def _read_key(self, key: str) -> bool:
        """Read a key from a random node and check the value. Return True if the node responded."""
        node = self._random.choice(self._nodes())
        with self.expected.reading(key) as read:
            try:
                found = await node.call("get", key, _READ_TIMEOUT, timeout=2 * _READ_TIMEOUT)
            except ChildFailed as error:
                self.errors[f"read: {error.kind}"] += 1
                return False
            read.check(found)
            return True

    async def read_all(self, timeout: float = _FINAL_READ_TIMEOUT) -> None:
        """Read every key once after the load has ended, and check the values.

        Failed reads are repeated. Keys that cannot be read within `timeout` seconds remain in
        `unread`.
        """
        keys = self.expected.known()
        self.unread = list(keys)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                for key in keys:
                    while True:
                        if await self._read_key(key):
                            break
                        await asyncio.sleep(_FINAL_READ_INTERVAL)
                    self.unread.remove(key)

    def take_latencies(self) -> tuple[float, float]:
        """Return median and 99th percentile of the write latencies since the last call, in ms.

        Both are 0 if there were no writes.
        """
        latencies, self.latencies = sorted(self.latencies), []
        if not latencies:
            return 0.0, 0.0
        return percentile(latencies, 0.5), percentile(latencies, 0.99)
