"""Nodes are killed under load: no acknowledged write is lost, and none is applied twice."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from tests.support.ports import free_address
from tests.support.processes import ProcessCluster, Writer, check_writes, write_while

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


async def test_the_leader_and_then_all_nodes_are_killed(tmp_path: Path) -> None:
    addresses = {i: free_address() for i in range(1, 4)}
    initial = json.dumps(addresses)
    async with ProcessCluster(tmp_path) as cluster:
        await asyncio.gather(
            *(
                cluster.add("--node-id", str(i), "--initial-peers", initial, address=address)
                for i, address in addresses.items()
            )
        )

        async def act(writers: list[Writer]) -> None:
            leader = await cluster.leader()
            await leader.kill()
            await asyncio.gather(*(writer.until(20) for writer in writers))
            await leader.start()
            await asyncio.gather(*(writer.until(20) for writer in writers))
            await asyncio.gather(*(node.kill() for node in cluster.nodes))
            await asyncio.gather(*(node.start() for node in cluster.nodes))

        writers = await write_while(cluster, act)
        check_writes(await cluster.dumps(), writers)
