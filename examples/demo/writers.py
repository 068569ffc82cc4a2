"""Clients that write continuously and record the result of each write."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass, field

from examples.demo.node import Write
from raftify import RaftServiceClient, create_client
from raftify.errors import OutcomeUnknown, RaftifyError


@dataclass(slots=True)
class History:
    """The results of all writes, as the clients received them."""

    #: Ids of the acknowledged writes, and the times of the acknowledgements on the event loop's
    #: clock.
    acknowledged: list[str] = field(default_factory=list)
    acknowledged_at: list[float] = field(default_factory=list)
    #: The exception of each call that has failed. A failover must not cause any.
    errors: list[RaftifyError] = field(default_factory=list)
    #: The failed writes that may have taken effect, for example because the deadline has passed.
    unknown: list[str] = field(default_factory=list)
    #: Writes whose acknowledgement shows that they were applied more than once.
    repeated: list[str] = field(default_factory=list)

    def acknowledge(self, write_id: str, count: int, now: float) -> None:
        """Record an acknowledged write. `count` is how often it has been applied."""
        self.acknowledged.append(write_id)
        self.acknowledged_at.append(now)
        if count != 1:
            self.repeated.append(write_id)

    def fail(self, write_id: str, error: RaftifyError) -> None:
        """Record a write whose call has raised `error`."""
        self.errors.append(error)
        if isinstance(error, OutcomeUnknown):
            self.unknown.append(write_id)

    def longest_gap_after(self, time: float) -> float:
        """Return the longest time between two acknowledgements, of which one is after `time`."""
        return max(
            (b - a for a, b in itertools.pairwise(self.acknowledged_at) if b > time), default=0.0
        )


class Writers:
    """Concurrent writers. Each one sends its next write after the result of the last one.

    They need no code for a failover, because `propose` repeats its entry at the next leader.
    """

    def __init__(self, addresses: list[str], history: History, *, count: int) -> None:
        self._addresses = addresses
        self._history = history
        self._count = count
        self._numbers = itertools.count(1)
        self._stopping = False
        self._acknowledged = asyncio.Condition()

    async def run(self) -> None:
        """Write until `stop` is called."""
        async with create_client(self._addresses) as client, asyncio.TaskGroup() as group:
            for _ in range(self._count):
                group.create_task(self._write_repeatedly(client))

    def stop(self) -> None:
        self._stopping = True

    async def wait_for_write_after(self, time: float, *, timeout: float) -> None:
        """Wait until a write is acknowledged after `time`. Raise TimeoutError after `timeout`."""
        times = self._history.acknowledged_at
        async with asyncio.timeout(timeout), self._acknowledged:
            await self._acknowledged.wait_for(lambda: times and times[-1] > time)

    async def _write_repeatedly(self, client: RaftServiceClient) -> None:
        while not self._stopping:
            await self._write(client, f"write-{next(self._numbers)}")

    async def _write(self, client: RaftServiceClient, write_id: str) -> None:
        """Call `propose` once, and record its outcome."""
        try:
            result = await client.propose(Write(write_id))
        except RaftifyError as error:
            self._history.fail(write_id, error)
            await asyncio.sleep(0.02)  # a permanent error must not block the event loop
            return
        self._history.acknowledge(write_id, result, asyncio.get_running_loop().time())
        async with self._acknowledged:
            self._acknowledged.notify_all()
