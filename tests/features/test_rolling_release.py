"""Three processes get a release with an edited `apply`, and then the old one again."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftify.api.client.client import create_client
from raftify.cli.main import main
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
            await client.propose(b"ann 50")
            for release in (NEW, OLD):
                for node in nodes:
                    assert await node.ask("query") == "ann"
                    assert await node.quit() == 0
                    await start(node, release)
                    assert await node.ask("query") == "ann"

            # An entry runs with both releases. The upgraded member reports it, and continues.
            first = nodes[0]
            await first.quit()
            await start(first, NEW)
            await client.propose(b"bob 50")
            async with create_client(first.address) as one, asyncio.timeout(30):
                while not (await one.admin.inspect()).is_diverged:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.05)
            await first.quit()
            await start(first, OLD)
            command = ["keep-state", addresses[1], str(ids[1]), "--yes"]
            assert await asyncio.to_thread(main, command) == 0
            assert [await node.ask("query") for node in nodes] == ["ann bob"] * 3
            assert [node.node_id for node in nodes] == ids
