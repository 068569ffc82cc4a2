"""Three processes get a release with an edited `apply`, and then the old one again."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify.client import create_client
from tests.support.ports import free_address
from tests.support.processes import NodeProcess, ProcessCluster

pytestmark = [pytest.mark.real, pytest.mark.slow]

OLD, NEW = "tests.support.machines:CheckedOrders", "tests.support.machines:EditedOrders"


async def start(node: NodeProcess, release: str) -> None:
    node.arguments[node.arguments.index("--machine") + 1] = release
    await node.start()


async def test_a_rolling_release_and_a_rollback(tmp_path: Path) -> None:
    addresses = [free_address() for _ in range(3)]
    async with ProcessCluster(tmp_path, state_check_interval=0.2) as cluster:
        arguments = "--machine", OLD, "--cluster", *addresses
        nodes = await asyncio.gather(*(cluster.add(*arguments, address=a) for a in addresses))
        ids = [node.node_id for node in nodes]
        async with create_client(addresses, timeout=30) as client:
            session = client.session()
            await session.propose(b"ann 50")
            for release in (NEW, OLD):
                for node in nodes:
                    assert await node.ask("query") == "ann"
                    assert await node.quit() == 0
                    await start(node, release)
                    assert await node.ask("query") == "ann"

            # An entry runs with both releases. The new one is the minority, and stops.
            first = nodes[0]
            await first.quit()
            await start(first, NEW)
            await session.propose(b"bob 50")
            assert await asyncio.wait_for(first.process.wait(), 30) == 1
            assert "differs from the one" in first.log_dir.with_suffix(".log").read_text()
            await start(first, OLD)
            assert [await node.ask("query") for node in nodes] == ["ann bob"] * 3
            assert [node.node_id for node in nodes] == ids
