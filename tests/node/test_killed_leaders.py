"""Leaders are killed under many writers: no call fails, and each one is applied once."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftify import RaftServiceClient, create_client
from tests.support.ports import free_address
from tests.support.processes import ProcessCluster

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(300)]

KILLS = 10
WRITERS = 256
CLIENTS = 4


class Writers:
    """Each writer proposes its name again and again. `Tally` returns how often it has got it."""

    def __init__(self) -> None:
        self.acknowledged = Counter[str]()
        self.is_stopped = False

    async def write(self, client: RaftServiceClient, name: str) -> None:
        while not self.is_stopped:
            result = await client.propose(name.encode())
            self.acknowledged[name] += 1
            assert result.decode() == f"{name}:{self.acknowledged[name]}"

    async def wait_for_progress(self) -> None:
        """Wait until each writer has twenty more results."""
        before = self.acknowledged.copy()
        async with asyncio.timeout(60):
            while any(self.acknowledged[str(i)] < before[str(i)] + 20 for i in range(WRITERS)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)


async def test_ten_kills_of_the_leader_cost_no_call(tmp_path: Path) -> None:
    addresses = {i: free_address() for i in (1, 2, 3)}
    peers = f"--initial-peers={json.dumps(addresses)}"
    writers = Writers()
    async with ProcessCluster(tmp_path) as cluster, AsyncExitStack() as stack:
        await asyncio.gather(
            *(cluster.add(f"--node-id={i}", peers, address=each) for i, each in addresses.items())
        )
        await cluster.leader()
        clients = [
            await stack.enter_async_context(create_client(addresses.values()))
            for _ in range(CLIENTS)
        ]
        async with asyncio.TaskGroup() as tasks:
            for i in range(WRITERS):
                tasks.create_task(writers.write(clients[i % CLIENTS], str(i)))
            for _ in range(KILLS):
                await writers.wait_for_progress()
                leader = await cluster.leader()
                await leader.kill()
                await writers.wait_for_progress()
                await leader.start()
            writers.is_stopped = True
        for dump in await cluster.dumps():
            assert dump["counts"] == writers.acknowledged
