"""Measure how long writes pause while a new release converts each record and builds an index."""

from __future__ import annotations

import argparse
import asyncio
import sys
from pathlib import Path

from addons.objects.benchmarks.upgrades.node import TIMEOUT
from benchmarks.driver import RESULTS, Cluster, InvalidRun, Program

_OLD = Program((sys.executable, "-m", "addons.objects.benchmarks.upgrades.node", "old"))
_NEW = Program((sys.executable, "-m", "addons.objects.benchmarks.upgrades.node", "new"))


async def measure_pause(records: int, directory: Path) -> float:
    """Upgrade three members while a client writes. Return the seconds of the slowest write."""
    async with Cluster.open(_OLD, directory) as cluster:
        cluster.allows_elections = True
        client = await cluster.start_client()
        await client.call("fill", records, timeout=TIMEOUT)
        await cluster.find_leader()
        writing = asyncio.create_task(client.call("write_until_end", records, timeout=TIMEOUT))
        cluster.program = _NEW
        for index in sorted(cluster.nodes, key=lambda index: index == cluster.leader_index):
            await cluster.nodes.pop(index).quit(timeout=TIMEOUT)
            node = await cluster.start(index)
            if index != cluster.leader_index:
                await node.call("ready", timeout=TIMEOUT)
        # A read of the new release returns when the upgrade has ended.
        for node in cluster.nodes.values():
            if not await node.call("is_converted", records, timeout=TIMEOUT):
                raise InvalidRun("a member lacks converted records")
        await client.call("end")
        cluster.acknowledged, slowest = await writing
    return float(slowest)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m addons.objects.benchmarks.upgrades", description=__doc__
    )
    parser.add_argument("--records", type=int, default=100_000, help="default: %(default)s")
    parser.add_argument(
        "--dir", type=Path, default=RESULTS, help="for the data (default: bench-results)"
    )
    arguments = parser.parse_args()
    arguments.dir.mkdir(parents=True, exist_ok=True)
    seconds = asyncio.run(measure_pause(arguments.records, arguments.dir.resolve()))
    print(f"{arguments.records:,} records: writes paused for {seconds:.1f} s")


if __name__ == "__main__":
    main()
