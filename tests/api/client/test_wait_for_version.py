"""`RaftServiceClient.wait_for_version` during a rollout."""

from __future__ import annotations

import asyncio

import pytest

from raftify import DeadlineExceeded
from raftify.testing.simulation import SimulatedCluster
from tests.support.machines import Tally
from tests.support.simulation import simulated, start_with

pytestmark = pytest.mark.slow


class NextTally(Tally):
    machine_version = 2


@simulated()
async def test_the_wait_ends_after_the_last_member(cluster: SimulatedCluster) -> None:
    client = cluster.client()
    assert await client.wait_for_version(1) == 1
    with pytest.raises(DeadlineExceeded):
        await client.wait_for_version(2, timeout=30)
    waiting = asyncio.create_task(client.wait_for_version(2))
    for node in cluster.running():
        await asyncio.sleep(30)
        assert not waiting.done()
        node.crash()
        await asyncio.sleep(3)
        start_with(node, NextTally)
    assert await asyncio.wait_for(waiting, 10) == 2
    assert await client.wait_for_version(1) == 2
