"""Workers that are killed or frozen during a job, and holders between a read and a write.

Each fault waits until its case has happened, and counts it. So a run cannot pass by missing it.
Each one also exists in a form in which the leader is killed at the same time.
"""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from addons.objects.tests.robustness.chaos.leases.users import LeaseUsers
from addons.objects.tests.robustness.chaos.leases.workshop import FAILED, TTL, Workshop
from examples.support.children import Child
from tests.robustness.chaos.context import ELECTION_SECONDS, RunContext


@dataclass
class LeaseContext(RunContext):
    """With `has_failover`, the leader is killed and restarted directly after each signal."""

    users: LeaseUsers
    has_failover: bool = False

    async def halt(self, role: str) -> tuple[Child, int]:
        """Return a process that waits in its work, and the number of its job or its token."""
        child = self.random.choice(self.users.processes[role])
        return child, await child.call("halt")

    async def kill(self, role: str, child: Child) -> None:
        await self.users.kill(role, child)
        await self._fail_over()

    @asynccontextmanager
    async def frozen(self, child: Child) -> AsyncIterator[None]:
        """Freeze a halted process during the block, and then let it proceed."""
        os.kill(child.pid, signal.SIGSTOP)
        try:
            await self._fail_over()
            yield
        finally:
            os.kill(child.pid, signal.SIGCONT)
        await child.call("proceed")

    async def _fail_over(self) -> None:
        if self.has_failover:
            leader = await self.cluster.leader()
            await self.cluster.kill(leader)
            await self.wait(0, 1.5 * ELECTION_SECONDS)
            await self.cluster.start(leader)

    async def wait_for_job(self, number: int) -> int:
        """Return the outcome of a job, when its `then` has taken effect."""
        outcomes: list[int] = []

        async def has_ended() -> bool:
            outcomes.extend(await self.users.client.read(Workshop.outcomes_of, number))
            return bool(outcomes)

        await self.users.until(f"job {number} has ended", has_ended)
        return outcomes[0]

    async def wait_for_later_holder(self, token: int) -> None:
        async def has_written() -> bool:
            return (await self.users.client.read(Workshop.last_update)).token > token

        await self.users.until(f"a holder after token {token} has written", has_written)

    async def wait_for_write(self, token: int) -> str:
        """Return the name of the error of the write with this token, or "" after a success."""

        async def errors() -> list[str]:
            return [write.error for write in self.users.writes() if write.token == token]

        await self.users.until(f"the holder of token {token} has sent its write", errors)
        return (await errors())[0]


async def worker_killed(context: LeaseContext) -> None:
    """Kill a worker during a job. The other worker must finish it."""
    child, number = await context.halt("worker")
    await context.kill("worker", child)
    is_done = await context.wait_for_job(number) != FAILED
    context.users.counts["jobs finished after the kill of their worker"] += is_done


async def worker_frozen(context: LeaseContext) -> None:
    """Freeze a worker until the other one has finished its job. It then reports a second result."""
    child, number = await context.halt("worker")
    async with context.frozen(child):
        is_done = await context.wait_for_job(number) != FAILED
    context.users.counts["jobs finished during the freeze of their worker"] += is_done


async def worker_frozen_briefly(context: LeaseContext) -> None:
    """Freeze a worker for about the ttl, so that its result races with the next attempt."""
    child, number = await context.halt("worker")
    async with context.frozen(child):
        await context.wait(0.7 * TTL, 2 * TTL)
    has_won = await context.wait_for_job(number) == child.pid
    context.users.counts["jobs finished by their worker after its freeze"] += has_won


async def holder_killed(context: LeaseContext) -> None:
    """Kill a holder after its read. The other holder must get the lock."""
    child, token = await context.halt("holder")
    await context.kill("holder", child)
    await context.wait_for_later_holder(token)
    context.users.counts["locks taken from a killed holder"] += 1


async def holder_frozen(context: LeaseContext) -> None:
    """Freeze a holder after its read, until the other one has written. It then writes, too."""
    child, token = await context.halt("holder")
    async with context.frozen(child):
        await context.wait_for_later_holder(token)
    context.users.counts["locks taken from a frozen holder"] += 1
    error = await context.wait_for_write(token)
    context.users.counts["late writes of frozen holders refused"] += error == "LeaseLost"


async def holder_frozen_briefly(context: LeaseContext) -> None:
    """Freeze a holder for about the ttl, so that its write races with the next holder."""
    child, token = await context.halt("holder")
    async with context.frozen(child):
        await context.wait(0.6 * TTL, 1.1 * TTL)
    await context.wait_for_write(token)


LeaseFault = Callable[[LeaseContext], Awaitable[None]]


async def _with_failover(fault: LeaseFault, context: LeaseContext) -> None:
    context.has_failover = True
    await fault(context)


_FAULTS: dict[str, LeaseFault] = {
    "worker killed": worker_killed,
    "worker frozen": worker_frozen,
    "worker frozen briefly": worker_frozen_briefly,
    "holder killed": holder_killed,
    "holder frozen": holder_frozen,
    "holder frozen briefly": holder_frozen_briefly,
}
LEASE_FAULTS: dict[str, LeaseFault] = {
    **_FAULTS,
    **{f"{name} + failover": partial(_with_failover, fault) for name, fault in _FAULTS.items()},
}
