"""Send writes through processes, and record when they are acknowledged.

The driver sends each write as a command and reads the clock itself. So all systems are measured by
the same code, and each time includes a round trip through a pipe.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from time import perf_counter

from benchmarks.driver import Cluster, InvalidRun
from examples.support.children import Child, ChildFailed
from examples.support.process_cluster import STEP_TIMEOUT_SECONDS

#: Seconds between the end of a write and the next write through the same process.
_INTERVAL = 0.005


class Writer:
    """The writes through one process, or through several whose results count together."""

    def __init__(self, *processes: Child) -> None:
        self.processes = processes
        #: The time of each acknowledgement.
        self.times: list[float] = []
        #: The name of the error of each failed write.
        self.errors: list[str] = []
        self._acknowledged = asyncio.Event()

    async def write_through(self, process: Child) -> None:
        """Write until the task is cancelled or the process has exited."""
        with suppress(ChildFailed):
            while True:
                if error := await process.call("try_write"):
                    self.errors.append(error)
                else:
                    self.times.append(perf_counter())
                    self._acknowledged.set()
                await asyncio.sleep(_INTERVAL)

    async def next_write(self) -> None:
        """Wait for the next acknowledgement."""
        self._acknowledged.clear()
        try:
            await asyncio.wait_for(self._acknowledged.wait(), STEP_TIMEOUT_SECONDS)
        except TimeoutError:
            raise InvalidRun(f"no write was acknowledged: {set(self.errors)}") from None

    def longest_downtime(self, since: float) -> float:
        """Return the most seconds between two acknowledgements, the second one after `since`."""
        return max(end - begin for begin, end in pairwise(self.times) if end > since)


@asynccontextmanager
async def writing(cluster: Cluster, writers: Sequence[Writer]) -> AsyncIterator[None]:
    """Run the writers during the block, which begins when each has had a write acknowledged."""
    tasks = [
        asyncio.create_task(writer.write_through(process))
        for writer in writers
        for process in writer.processes
    ]
    try:
        await asyncio.gather(*(writer.next_write() for writer in writers))
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    cluster.acknowledged += sum(len(writer.times) for writer in writers)
