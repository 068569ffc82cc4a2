"""Measure how many seconds the simulator simulates per second of processor time.

Processor time depends less on the load of the machine than real time.
"""

from __future__ import annotations

import asyncio
import sys
import time

from raftify.raft.state_machine import AbstractStateMachine
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, SimulationResult, simulate

#: Minimum for an idle cluster of three nodes. The program fails if it is slower.
MIN_IDLE_RATE = 100


class Counter(AbstractStateMachine):
    """Counts the received bytes."""

    total = 0

    async def apply(self, data: bytes) -> bytes:
        self.total += len(data)
        return b""

    async def snapshot(self) -> bytes:
        return str(self.total).encode()

    async def restore(self, data: bytes) -> None:
        self.total = int(data)


async def idle(cluster: SimulatedCluster) -> None:
    """Simulate five minutes without writes."""
    await cluster.start(3)
    await asyncio.sleep(300)


async def busy(cluster: SimulatedCluster) -> None:
    """Simulate a minute with four clients and 20 writes per second in total."""
    await cluster.start(3)

    async def write() -> None:
        async with cluster.client() as client:
            for _ in range(300):
                await client.propose(b"x")
                await asyncio.sleep(0.2)

    await asyncio.gather(*(write() for _ in range(4)))


def measure(name: str, run: SimulationResult, seconds: float) -> float:
    """Print and return the number of simulated seconds per second of processor time."""
    rate = run.seconds / seconds
    print(f"{name}: simulated {run.seconds:.0f} s in {seconds:.2f} s, {rate:.0f} times real time")
    return rate


def main() -> int:
    started = time.process_time()
    run = simulate(idle, machine=Counter)
    rate = measure("without writes", run, time.process_time() - started)
    started = time.process_time()
    run = simulate(busy, machine=Counter)
    measure("20 writes per second", run, time.process_time() - started)
    started = time.process_time()
    run = simulate(busy, machine=Counter, observers=[AllInvariants()])
    measure("20 writes per second, with all invariant checks", run, time.process_time() - started)
    if rate < MIN_IDLE_RATE:
        print(
            f"too slow: without writes, the rate must be at least {MIN_IDLE_RATE}", file=sys.stderr
        )
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
