"""A scenario with many kinds of faults. As a program, it prints the trace digests of seeds."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress

from raftify.errors import RaftifyError
from raftify.settings.config import Config
from raftify.testing.simulation import (
    LinkConditions,
    SimulatedCluster,
    SimulationResult,
    Trace,
    simulate,
)
from tests.support.machines import Tally

BAD_NETWORK = LinkConditions(jitter=0.01, loss=0.03, duplicate=0.03, reorder=0.1, corrupt=0.02)


async def scenario(cluster: SimulatedCluster) -> None:
    """Write continuously during crashes, freezes, network faults and joins. Then converge."""
    await cluster.start(3)
    random, stopped = cluster.random, False

    async def write(name: str) -> None:
        number = 0
        async with cluster.client() as client:
            while not stopped:
                number += 1
                with suppress(RaftifyError):
                    await client.propose(f"{name}-{number}".encode(), timeout=2)
                await asyncio.sleep(random.expovariate(10))

    writers = [asyncio.create_task(write(name)) for name in ("a", "b")]
    first, second, third = cluster.nodes.values()
    cluster.network.set_conditions(BAD_NETWORK)
    await asyncio.sleep(1)
    first.crash_after(random.randrange(200))
    second.set_clock(rate=1.2, jump=3)
    await first.ended()
    first.start()
    third.freeze()
    await asyncio.sleep(2)
    third.resume()
    cluster.network.cut(first.name, second.name)
    await asyncio.sleep(2)
    third.crash_in_write(random.randrange(4))
    await third.ended()
    third.start()
    cluster.heal()
    joined = await cluster.join()
    await asyncio.sleep(2)
    await joined.leave()
    stopped = True
    await asyncio.gather(*writers)
    cluster.nodes.pop(joined.id)
    await cluster.converge()


def run_seed(seed: int, trace: Trace | None = None) -> SimulationResult:
    """Run the scenario."""
    config = Config(snapshot_entries=20, snapshot_keep_entries=3)
    return simulate(scenario, machine=Tally, seed=seed, config=config, trace=trace)


if __name__ == "__main__":
    for text in sys.argv[1:]:
        print(run_seed(int(text)).trace.digest())  # noqa: T201 - read by the test
